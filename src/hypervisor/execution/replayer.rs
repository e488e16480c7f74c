//! Replays a log: gives the machine all answers and events from the log, and checks all its outputs against the log.

use super::references::Resolver;
use super::{Backends, DiskReplayError, has_flush};
use lockstep_machine::log::describe::describe;
use lockstep_machine::log::entry::{Body, Entry, output_check};
use lockstep_machine::machine::blocks::{Completion, Completions, Outcome, Requests};
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::divergence::{Difference, Divergence};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{
    ConsoleInput, Control, EndReason, Event, Halt, Health, Inputs, KernelState, Outputs, Question, Readiness, Stream,
    Until,
};
use lockstep_machine::machine::memory;
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::preemption::Part;
use lockstep_machine::machine::safepoint::PAGE;
use lockstep_machine::machine::snapshot::MachineState;

/// What a source knows about the next entry.
#[derive(Debug)]
pub enum Next<'a> {
    /// This entry, with its number.
    Entry(u64, &'a Entry),
    /// No entry has arrived yet, and none will come at or before this execution point.
    ClearUpTo(ExecutionPoint),
}

/// Supplies the entries of a replay.
pub trait Source {
    /// What comes next, without taking it. Blocks until there is an entry, or until it is known that none comes up to
    /// some point after `at`. [`Halt::EndOfLog`] at the end.
    fn next(&mut self, at: ExecutionPoint) -> Result<Next<'_>, Halt>;
    /// The next entry, without taking it. Blocks until there is one.
    fn next_entry(&mut self, at: ExecutionPoint) -> Result<(u64, &Entry), Halt>;
    /// Takes the entry that one of the calls above has returned.
    fn take(&mut self) -> Option<Entry>;
    /// Some of the entries that have arrived, from the next one on.
    fn upcoming(&self) -> &[Entry] {
        &[]
    }
    /// The owner of the machine has requested a stop.
    fn abandoned(&self) -> bool;
    /// Whether the guest has run for much too long without reaching the next entry.
    fn is_stuck(&self) -> bool {
        false
    }
    /// What follows from a divergence in a pair. [`Halt::EndOfLog`]: the machine goes live from there.
    fn on_divergence(&mut self, divergence: Box<Divergence>) -> Halt {
        Halt::Diverged(divergence)
    }
    /// Whether to capture the machine's state before the next entry. The guest's clock shows `_clock_ns`, and its wall
    /// clock is `_wall_offset_ns` ahead of that.
    fn wants_state(&mut self, _clock_ns: u64, _wall_offset_ns: u64) -> bool {
        false
    }
    /// Receives the state at `_at`, after [`wants_state`](Self::wants_state) has asked for it. The guest does not run
    /// until this returns.
    fn captured(&mut self, _at: ExecutionPoint, _state: Box<MachineState>) -> Result<(), Halt> {
        Ok(())
    }
}

/// What a replay has processed so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Events delivered and answers given.
    pub events: u64,
    /// Outputs that matched the log.
    pub outputs: u64,
    /// Digests that matched the log.
    pub digests: u64,
    /// The latest clock value in the log, nanoseconds since boot.
    pub clock_ns: u64,
    /// The operator has paused the machine.
    pub paused: bool,
}

/// The machine's interface for a replay.
pub struct Replayer<S> {
    source: S,
    backends: Backends,
    resolver: Resolver,
    tally: Tally,
    /// The guest's ticks since the latest clock value in the log, as a time in nanoseconds.
    ticks_ns: u64,
    /// The machine was asked for its state here, and has not handed it out yet.
    capturing: Option<ExecutionPoint>,
    health: Option<Health>,
    /// The entry of the last part of a preemption.
    last_part: u64,
    /// The disk has failed in the middle of an entry, so the guest cannot go on from here.
    has_disk_failed: bool,
}

impl<S: Source> Replayer<S> {
    /// Replays `source`, and shows the guest's outputs to `backends`.
    pub fn new(source: S, backends: Backends) -> Self {
        Replayer {
            source,
            resolver: Resolver::new(backends.references.clone()),
            backends,
            tally: Tally::default(),
            ticks_ns: 0,
            capturing: None,
            health: None,
            last_part: 0,
            has_disk_failed: false,
        }
    }

    /// Sets the last clock value that the guest has read, for a machine that has run before.
    pub fn from_clock(mut self, clock_ns: u64) -> Self {
        self.tally.clock_ns = clock_ns;
        self
    }

    /// Sets whether the machine is paused, for a machine that has run before.
    pub(crate) fn starting_paused(mut self, paused: bool) -> Self {
        self.tally.paused = paused;
        self
    }

    /// What was processed so far.
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Sets what was processed so far, because machine and source go on from another place.
    pub(crate) fn set_tally(&mut self, tally: Tally) {
        self.tally = tally;
    }

    /// The source of the entries.
    pub fn source_mut(&mut self) -> &mut S {
        &mut self.source
    }

    /// See [`Source::on_divergence`].
    pub(super) fn on_divergence(&mut self, divergence: Box<Divergence>) -> Halt {
        if self.has_disk_failed { Halt::Diverged(divergence) } else { self.source.on_divergence(divergence) }
    }

    /// The log has this value of the guest's clock.
    fn clock(&mut self, clock_ns: u64) {
        (self.tally.clock_ns, self.ticks_ns) = (clock_ns, 0);
    }

    /// Asks the machine for its state.
    fn capture(&mut self, at: ExecutionPoint) -> Event {
        self.capturing = Some(at);
        Event::Capture
    }

    /// Delivers the packets that are the next entry, without copying them.
    fn packets(&mut self) -> Result<Option<Event>, Halt> {
        self.tally.events += 1;
        Ok(match self.source.take().map(|entry| entry.body) {
            Some(Body::Packets(packets)) => Some(Event::Packets(packets)),
            _ => None,
        })
    }

    /// Takes the parts of a preempted guest's state that come next. `None`: the last one is missing, because their host
    /// was lost while it logged them. The host that took over went on from `at`, and so does this replay.
    fn preemption(&mut self, at: ExecutionPoint) -> Result<Option<Vec<Part>>, Halt> {
        let mut parts: Vec<Part> = Vec::new();
        while parts.last().is_none_or(|part| !part.is_last) {
            let (number, entry) = self.source.next_entry(at)?;
            match &entry.body {
                Body::Preemption(part) if part.index as usize == parts.len() && entry.at == at => {}
                Body::Preemption(part) if part.index > 0 => {
                    return Err(diverged(number, at, entry, "it has not the parts before that one".into()));
                }
                _ => return Ok(None),
            }
            if parts.len() * Part::MAX_PAGES * PAGE as usize > memory::MAX as usize {
                return Err(diverged(number, at, entry, "no guest has so many pages".into()));
            }
            if let Some(Body::Preemption(part)) = self.source.take().map(|entry| entry.body) {
                parts.push(*part);
                self.last_part = number;
            }
        }
        self.tally.events += 1;
        Ok(Some(parts))
    }

    /// Delivers the disk completions that are the next entry. Reads data from the disk if the log does not have it.
    fn disk_completions(&mut self, at: ExecutionPoint, number: u64) -> Result<Option<Event>, Halt> {
        let elsewhere = |completion: &Completion| {
            matches!(completion.outcome, Outcome::ReadElsewhere { .. } | Outcome::ReadByReference(_))
        };
        let left_here = match &self.source.next_entry(at)?.1.body {
            Body::Disk(completions) => completions.iter().any(elsewhere).then(|| completions.clone()),
            _ => None,
        };
        // Read the data before taking the entry. An entry that was taken counts as executed, and then the primary may
        // overwrite this data.
        let filled = left_here.map(|completions| self.disk_completed(at, number, completions)).transpose()?;
        let taken = self.source.take().map(|entry| entry.body);
        self.tally.events += 1;
        Ok(match (filled, taken) {
            (Some(completions), _) => Some(Event::Disk(completions)),
            (None, Some(Body::Disk(completions))) => Some(Event::Disk(self.disk_completed(at, number, completions)?)),
            (None, _) => None,
        })
    }

    /// Reports the log's completions to the disk, which adds missing data.
    fn disk_completed(
        &mut self,
        at: ExecutionPoint,
        number: u64,
        mut completions: Completions,
    ) -> Result<Completions, Halt> {
        let resolved = self.resolver.resolve(&mut completions, self.source.upcoming(), &|| self.source.abandoned());
        let filled = resolved.and_then(|()| self.backends.disk.replayed_completed(number, &mut completions));
        filled.map_err(|error| match error {
            DiskReplayError::Read(_) if self.source.abandoned() => Halt::Requested(at),
            DiskReplayError::OtherBytes(_) | DiskReplayError::NoSuchRequest(_) => {
                self.has_disk_failed = true;
                let difference = Difference::Kind { logged: error.to_string(), found: "the disk's own answer".into() };
                Halt::Diverged(Box::new(Divergence { entry: number, at, difference }))
            }
            DiskReplayError::NoDisk
            | DiskReplayError::NotHere
            | DiskReplayError::NoVolume
            | DiskReplayError::Read(_) => Halt::Failed { what: "replay a disk read", source: Box::new(error) },
        })?;
        self.backends.console.wait_for_disk(&*self.backends.disk);
        Ok(completions)
    }

    /// Takes the next entry if it is at `at` and `pick` accepts it. Otherwise the machine has diverged, and `found`
    /// describes what it did.
    fn meet<T>(
        &mut self,
        at: ExecutionPoint,
        found: impl Fn() -> String,
        pick: impl Fn(&Body) -> Option<T>,
    ) -> Result<(u64, T), Halt> {
        let (number, entry) = self.source.next_entry(at)?;
        let picked = if entry.at == at { pick(&entry.body) } else { None };
        let Some(value) = picked else { return Err(diverged(number, at, entry, found())) };
        self.source.take();
        Ok((number, value))
    }
}

fn diverged(number: u64, at: ExecutionPoint, entry: &Entry, found: String) -> Halt {
    let logged = format!("{} at {}", describe(&entry.body), entry.at);
    Halt::Diverged(Box::new(Divergence { entry: number, at, difference: Difference::Kind { logged, found } }))
}

impl<S: Source> Inputs for Replayer<S> {
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt> {
        let found = || format!("the guest asks for {question:?}");
        let (_, value) = self.meet(at, found, |body| body.answer_to(question))?;
        self.tally.events += 1;
        if question == Question::Clock {
            self.clock(value);
        }
        Ok(value)
    }

    fn refuse_preemption(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        let found = "the pages that it does not carry differ".into();
        let difference = Difference::Kind { logged: "a preemption".into(), found };
        Err(Halt::Diverged(Box::new(Divergence { entry: self.last_part, at, difference })))
    }

    fn run_until(&mut self, at: ExecutionPoint) -> Result<Until, Halt> {
        let stop = match self.source.next(at)? {
            Next::Entry(_, entry) => entry.at,
            Next::ClearUpTo(instant) => instant,
        };
        Ok(if stop.exits == at.exits { Until::Poll(stop.polls) } else { Until::Exit })
    }

    fn observe(&mut self, kernel: KernelState) {
        // A successor inherits the result, so it waits for the disk like an output.
        if self.health != kernel.health && self.backends.disk.stable_below() == u64::MAX {
            self.health = kernel.health;
            self.backends.console.health(kernel.health);
        }
    }

    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        // The state is captured only where the execution has been compared with the log, so below.
        let clock_ns = self.tally.clock_ns + self.ticks_ns;
        let (number, entry, capture) = loop {
            let capture = self.capturing.is_none() && self.source.wants_state(clock_ns, ready.wall_offset_ns);
            let (number, entry) = match self.source.next(at)? {
                Next::Entry(number, entry) => (number, entry),
                Next::ClearUpTo(_) if ready.idle => self.source.next_entry(at)?,
                Next::ClearUpTo(_) => return Ok(None),
            };
            match entry.body {
                // The guest gets no event for it.
                Body::Dependency(position) if entry.at == at && !capture => {
                    self.backends.network.replayed_dependency(position);
                    self.source.take();
                }
                _ => break (number, entry, capture),
            }
        };
        if entry.at > at {
            return match (ready.idle, capture) {
                (true, _) => Err(diverged(number, at, entry, "the guest is idle".into())),
                (false, true) => Ok(Some(self.capture(at))),
                (false, false) => Ok(None),
            };
        }
        if entry.at < at {
            return Err(diverged(number, at, entry, "the guest went past it".into()));
        }
        let event = match &entry.body {
            Body::Answer(_)
            | Body::Output { .. }
            | Body::Sent { .. }
            | Body::DiskRequests { .. }
            | Body::End(
                EndReason::Exit(_)
                | EndReason::HaltedForever
                | EndReason::TripleFault
                | EndReason::SafepointsWentBack
                | EndReason::CannotExecute(_),
            ) => return Err(diverged(number, at, entry, "the guest did not do this".into())),
            _ if capture => return Ok(Some(self.capture(at))),
            Body::Tick => {
                self.ticks_ns += ready.timer_period_ns;
                Event::Tick
            }
            Body::Control(control) => {
                match control {
                    Control::Pause => self.tally.paused = true,
                    Control::Resume => self.tally.paused = false,
                    Control::Reset | Control::Switch | Control::PowerButton | Control::Attach(_) => {}
                }
                Event::Control(*control)
            }
            Body::Clock(ns) => {
                let ns = *ns;
                self.clock(ns);
                Event::Clock(ns)
            }
            Body::WallClock(offset_ns) => Event::WallClock(*offset_ns),
            Body::Disk(_) => return self.disk_completions(at, number),
            Body::Console(input) => Event::Console(input.clone()),
            Body::Packets(_) => return self.packets(),
            Body::Dependency(_) => unreachable!("it was passed above"),
            // Without all parts nothing happens, but the machine has to ask again how far it may run.
            Body::Preemption(_) => return Ok(Some(Event::Preemption(self.preemption(at)?.unwrap_or_default()))),
            // These two entries are taken later, when the machine reports the digest or its end.
            Body::Digest(_) => return Ok(Some(Event::Digest)),
            Body::End(EndReason::Stopped) => return Ok(Some(Event::Stop)),
        };
        self.source.take();
        self.tally.events += 1;
        if let Event::Console(input) = &event
            && input.session != ConsoleInput::EXEC
        {
            self.backends.console.replayed_input(input, number);
        }
        Ok(Some(event))
    }

    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        if self.source.is_stuck() {
            let (number, entry) = self.source.next_entry(at)?;
            return Err(diverged(number, at, entry, "the guest does not get there".into()));
        }
        if self.source.abandoned() { Err(Halt::Requested(at)) } else { Ok(()) }
    }
}

impl<S: Source> Outputs for Replayer<S> {
    fn console(&mut self, at: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        self.stream(at, Stream::Output, bytes)
    }

    fn stream(&mut self, at: ExecutionPoint, stream: Stream, bytes: &[u8]) -> Result<(), Halt> {
        let own = Body::Output { length: bytes.len() as u32, check: output_check(bytes) };
        let (number, ()) = self.meet(at, || describe(&own), |body| (*body == own).then_some(()))?;
        self.tally.outputs += 1;
        self.backends.console.replayed_stream(number, stream, bytes);
        Ok(())
    }

    /// They are dropped: the guest sends them again if a client asks this host.
    fn exec(&mut self, at: ExecutionPoint, messages: &[u8]) -> Result<(), Halt> {
        let own = Body::Output { length: messages.len() as u32, check: output_check(messages) };
        self.meet(at, || describe(&own), |body| (*body == own).then_some(()))?;
        self.tally.outputs += 1;
        Ok(())
    }

    fn network(&mut self, at: ExecutionPoint, packets: &mut Packets) -> Result<(), Halt> {
        let own = Body::sent(packets);
        let (number, ()) = self.meet(at, || describe(&own), |body| (*body == own).then_some(()))?;
        self.tally.outputs += 1;
        self.backends.network.replayed_sent(number, packets);
        Ok(())
    }

    fn disk(&mut self, at: ExecutionPoint, requests: &mut Requests) -> Result<(), Halt> {
        let own = Body::disk_requests(requests);
        let (number, ()) = self.meet(at, || describe(&own), |body| (*body == own).then_some(()))?;
        self.tally.outputs += 1;
        let flushes = has_flush(requests);
        self.backends.disk.replayed(number, requests);
        if flushes {
            // A backup stores the output for `logs`.
            self.backends.console.wait_for_disk(&*self.backends.disk);
        }
        Ok(())
    }

    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        if self.capturing.take() == Some(at) {
            return self.source.captured(at, state);
        }
        // The machine was in the middle of an instruction, and has gone on since. It is asked again here, after this
        // point was compared with the log.
        Ok(())
    }

    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt> {
        let pick = |body: &Body| if let Body::Digest(logged) = body { Some(logged.clone()) } else { None };
        let (number, logged) = self.meet(at, || "a digest".into(), pick)?;
        if !logged.same_state(&digest) {
            let difference = Difference::Digest { logged, found: Box::new(digest) };
            return Err(Halt::Diverged(Box::new(Divergence { entry: number, at, difference })));
        }
        self.tally.digests += 1;
        Ok(())
    }

    fn report(&mut self, text: &str) {
        if self.backends.system_calls.is_some() {
            crate::output::print_guest_report(text);
        }
    }

    fn ended(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt> {
        // The end has waited for the guest's early writes.
        while let (number, Entry { at: logged_at, body: Body::Disk(_) }) = self.source.next_entry(at)?
            && *logged_at == at
        {
            self.disk_completions(at, number)?;
        }
        let own = Body::End(reason.clone());
        self.meet(at, || describe(&own), |body| (*body == own).then_some(())).map(|_| ())
    }
}
