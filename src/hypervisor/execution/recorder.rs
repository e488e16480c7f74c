//! Runs the machine live, and records it.
//!
//! All input from the host (clock, entropy, timer, console, network, disk) is logged before the guest gets it. All
//! output is logged before it is passed on.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::entry::{Body, Entry, output_check};
use lockstep_machine::machine::blocks::{Completion, Completions, Outcome, Requests};
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{
    ConsoleInput, Control, EndReason, EndRequest, Event, Halt, Inputs, KernelState, Outputs, Question, Readiness,
    Stream, Until,
};
use lockstep_machine::machine::packets::{Offloads, Packets};
use lockstep_machine::machine::preemption::Part;
use lockstep_machine::machine::snapshot::MachineState;
use lockstep_machine::machine::vitals::Vitals;
use lockstep_machine::os::clock::{boot_clock_ns, wall_offset_ns};
use lockstep_machine::os::host_events::{Captured, HostEvents};

use super::digest_times::DigestTimes;
use super::schedule::Schedule;
use super::{Backends, has_flush};
use crate::status::space::GuestMemory;
use crate::stop::DISK_TIMEOUT;

/// Receives the log entries of a live machine.
pub trait Log {
    /// Whether this log can be replayed, and so needs digests and the state of a preempted guest.
    const DIGESTS: bool;
    /// Appends an entry and returns its number. May block while the log is full.
    fn append(&mut self, entry: &Entry) -> Result<u64, Halt>;
    /// Appends an entry whose acknowledgement no output waits for. It may be sent later, with the next urgent entry.
    fn append_deferred(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.append(entry)
    }
    /// Appends an entry whose acknowledgement is awaited, whatever its kind.
    fn append_awaited(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.append(entry)
    }
    /// Appends the entry of early packets, which wait for the backup and not for the machine log.
    fn append_early(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.append(entry)
    }
    /// The last entry has a flush of early writes, for which later outputs wait.
    fn flushed(&mut self) {}
    /// Whether something waits for any next entry. Asked after [`HostEvents::interrupt`].
    fn wants_entry(&mut self) -> bool {
        false
    }
    /// The guest has ended. Only completions of its writes and the end itself follow.
    fn ends(&mut self) {}
    /// The guest waits, so no entry follows soon.
    fn idle(&mut self) {}
    /// The end of the log: an encoder that would write the next entry.
    fn position(&self) -> Encoder;
    /// The schedule of the checkpoints that a backup gets instead of this log.
    fn schedule(&self) -> Option<Arc<Schedule>> {
        None
    }
}

/// No log: an unprotected, unrecorded run.
pub struct NoLog;

impl Log for NoLog {
    const DIGESTS: bool = false;

    fn append(&mut self, _: &Entry) -> Result<u64, Halt> {
        Ok(0)
    }

    fn position(&self) -> Encoder {
        Encoder::new()
    }
}

/// No log, but digests for a [keeper](crate::keeper) that makes its own.
pub struct OnlyDigests;

impl Log for OnlyDigests {
    const DIGESTS: bool = true;

    fn append(&mut self, entry: &Entry) -> Result<u64, Halt> {
        NoLog.append(entry)
    }

    fn position(&self) -> Encoder {
        NoLog.position()
    }
}

/// The machine's interface for a live run.
pub struct Recorder<L> {
    events: Arc<HostEvents>,
    backends: Backends,
    log: L,
    digest_times: DigestTimes,
    digest_due: bool,
    /// The guest's offloads as last reported to the network.
    offloads: Option<Offloads>,
    /// There was an event since the guest last received the time.
    time_due: bool,
    /// The guest's clock at the last check of its wall clock; `None`: a check is due.
    wall_seen_ns: Option<u64>,
    /// The guest has not run here yet, so it may be a copy.
    is_new: bool,
    /// The console's readers may be too far behind the guest's output.
    has_written: bool,
    /// The guest is known to use the console's streams.
    has_streams: bool,
    kernel: KernelState,
    containers_version: Option<u64>,
    memory_version: Option<u64>,
    /// The next entry at the last change of the guest's health, while that change waits for the flushes before it.
    health_waits_at: Option<u64>,
    /// The room for console input and for messages of `exec` when no input was found last. More may have waited.
    searched_rooms: [usize; 2],
    /// The guest has ended after this many checkpoints, and has demanded one more.
    ended_after: Option<u64>,
}

/// How often a guest that waits for the console's readers looks for an operator's request.
const READERS_PATIENCE: Duration = Duration::from_millis(5);

/// How often a guest that waits for its last checkpoint looks whether the backup is still there.
const CHECKPOINT_PATIENCE: Duration = Duration::from_millis(5);

/// How often a guest that has ended and waits for its disk looks for an operator's request.
const DISK_PATIENCE: Duration = Duration::from_millis(5);

/// How often the guest's wall clock is checked, in nanoseconds.
const WALL_EVERY_NS: u64 = 10_000_000;

impl<L: Log> Recorder<L> {
    /// Takes input from `events` and `backends`, logs to `log`, and takes a digest about every `digest_every_ns`.
    pub fn new(events: Arc<HostEvents>, backends: Backends, log: L, digest_every_ns: u64) -> Self {
        let interval_ns = if L::DIGESTS { digest_every_ns } else { u64::MAX };
        let digest_times = DigestTimes::new(interval_ns, events.now_ns(), events.idle_ns());
        Recorder {
            events,
            backends,
            log,
            digest_times,
            digest_due: false,
            offloads: None,
            time_due: true,
            wall_seen_ns: None,
            is_new: true,
            has_written: false,
            has_streams: false,
            kernel: KernelState::default(),
            containers_version: None,
            memory_version: None,
            searched_rooms: [usize::MAX; 2],
            health_waits_at: None,
            ended_after: None,
        }
    }

    /// Whether the machine is paused.
    pub fn paused(&self) -> bool {
        self.events.paused()
    }

    /// Pauses or resumes the machine, when it continues from an earlier state.
    pub fn set_paused(&mut self, paused: bool) {
        self.events.set_paused(paused);
    }

    /// The host events of this machine.
    pub fn events(&self) -> &HostEvents {
        &self.events
    }

    /// The log, when the machine has ended or its interface changes.
    pub fn into_log(self) -> L {
        self.log
    }

    fn log(&mut self, at: ExecutionPoint, body: Body) -> Result<u64, Halt> {
        if matches!(body, Body::Output { .. } | Body::Sent { .. }) {
            self.note_io();
        }
        self.log.append(&Entry { at, body })
    }

    fn note_io(&mut self) {
        if self.digest_times.on_io() {
            self.want_tick();
        }
    }

    /// A tickless guest gets the ticks that this host needs.
    fn want_tick(&self) {
        self.events.want_tick(if self.health_waits_at.is_some() { 0 } else { self.digest_times.tick_wanted_ns() });
    }

    /// Takes and logs input for the console or for `exec`, as far as there is room. Neither waits for the other's room.
    fn input(&mut self, at: ExecutionPoint, rooms: [usize; 2]) -> Result<Option<ConsoleInput>, Halt> {
        self.events.looking_for_input();
        let console = &self.backends.console;
        let typed = (rooms[0] > 0).then(|| console.take(rooms[0])).flatten();
        let Some(input) = typed.or_else(|| console.take_exec(rooms[1])) else {
            self.searched_rooms = rooms;
            return Ok(None);
        };
        self.events.input_may_remain();
        let entry = self.log(at, Body::Console(input.clone()))?;
        if input.session != ConsoleInput::EXEC {
            self.backends.console.logged(&input, entry);
        }
        Ok(Some(input))
    }

    /// Takes and logs packets for the guest, at most `room`.
    fn packets(&mut self, at: ExecutionPoint, room: usize) -> Result<Option<Event>, Halt> {
        self.events.looking_for_packets();
        let Some(packets) = self.backends.network.take(room) else { return Ok(None) };
        self.events.packets_may_remain();
        for position in self.backends.network.take_dependencies() {
            self.log(at, Body::Dependency(position))?;
        }
        let entry = Entry { at, body: Body::Packets(packets) };
        self.log.append(&entry)?;
        let Body::Packets(packets) = entry.body else { unreachable!("made just above") };
        Ok(Some(Event::Packets(packets)))
    }

    /// Logs completed disk requests, and returns the event for them.
    fn disk_completions(&mut self, at: ExecutionPoint, completions: Completions) -> Result<Event, Halt> {
        let (logged, whole) = if self.backends.disk.backup_reads() {
            (completions.iter().map(without_data).collect(), Some(completions))
        } else if let Some(logged) = self.backends.disk.by_reference(&completions) {
            (logged, Some(completions))
        } else {
            (completions, None)
        };
        let entry = Entry { at, body: Body::Disk(logged) };
        let is_awaited = self.backends.disk.awaits_completions();
        let number = if is_awaited { self.log.append_awaited(&entry) } else { self.log.append(&entry) }?;
        let Body::Disk(logged) = entry.body else { unreachable!("made just above") };
        let completions = whole.unwrap_or(logged);
        self.backends.disk.completed(number, &completions);
        Ok(Event::Disk(completions))
    }

    /// The guest has ended. Waits until its early writes are stable, and logs that. A host that takes over meanwhile
    /// runs the guest to the same end, and waits there too.
    fn await_early_writes(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt> {
        let (mut is_stopped, mut deadline_ns) = (*reason == EndReason::Stopped, None);
        while self.backends.disk.has_early_writes() {
            if self.events.abandoned() {
                return Err(Halt::Requested(at));
            }
            is_stopped = is_stopped || self.events.take_due(0).stop;
            let now_ns = boot_clock_ns();
            if is_stopped && now_ns >= *deadline_ns.get_or_insert(now_ns + DISK_TIMEOUT.as_nanos() as u64) {
                tracing::warn!(
                    "the disk takes no writes: the guest ends as by a power failure, without its last outputs"
                );
                break;
            }
            if let Some(completions) = self.backends.disk.take_after_end(DISK_PATIENCE) {
                deadline_ns = None;
                self.disk_completions(at, completions)?;
            }
        }
        Ok(())
    }

    /// The next event for the guest, apart from the time. Waits for one if the guest is idle.
    fn next_event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        if self.offloads != Some(ready.offloads) {
            self.offloads = Some(ready.offloads);
            self.backends.network.set_offloads(ready.offloads);
        }
        if std::mem::take(&mut self.digest_due) {
            return Ok(Some(Event::Digest));
        }
        if ready.console_room > ConsoleInput::MAX && !std::mem::replace(&mut self.has_streams, true) {
            // The end of the input has waited for the streams.
            self.events.input_may_remain();
        }
        let rooms = [ready.console_room, self.kernel.exec_room];
        if rooms.iter().zip(self.searched_rooms).any(|(&room, searched)| room > searched) {
            self.searched_rooms = [usize::MAX; 2];
            self.events.input_may_remain();
        }
        let has_input_room = rooms != [0, 0];
        loop {
            self.has_written = self.has_written && !self.backends.console.wait_for_readers(READERS_PATIENCE);
            let due = self.events.take_due(ready.timer_period_ns);
            if due.stop {
                return Ok(Some(Event::Stop));
            }
            if due.capture {
                self.events.about_to_capture();
                return Ok(Some(Event::Capture));
            }
            // Deliver waiting packets before a switch of roles. Otherwise the guest would lose them, and their senders
            // would notice only by a time-out. This ends, because the guest has a limited number of buffers and does
            // not run meanwhile.
            if due.control
                && due.packets
                && !due.paused
                && ready.packet_room > 0
                && self.events.next_control() == Some(Control::Switch)
                && let Some(packets) = self.packets(at, ready.packet_room)?
            {
                return Ok(Some(packets));
            }
            if due.control
                && let Some(control) = self.events.take_control()
            {
                self.log(at, Body::Control(control))?;
                match control {
                    Control::Pause => self.events.set_paused(true),
                    Control::Resume => self.events.set_paused(false),
                    Control::Reset | Control::Switch | Control::PowerButton | Control::Attach(_) => {}
                }
                return Ok(Some(Event::Control(control)));
            }
            if due.control && self.log.wants_entry() {
                return Ok(Some(Event::Digest));
            }
            if due.paused {
                self.events.wait(false, false);
                continue;
            }
            if self.has_written {
                continue;
            }
            if due.tick {
                self.events.slow_down();
                self.log(at, Body::Tick)?;
                self.schedule_digest();
                return Ok(Some(Event::Tick));
            }
            if due.input && has_input_room {
                if let Some(input) = self.input(at, rooms)? {
                    return Ok(Some(Event::Console(input)));
                }
                continue;
            }
            if due.packets && ready.packet_room > 0 {
                if let Some(packets) = self.packets(at, ready.packet_room)? {
                    return Ok(Some(packets));
                }
                continue;
            }
            if due.disk {
                self.events.looking_for_disk();
                if let Some(completions) = self.backends.disk.take() {
                    self.events.disk_may_remain();
                    return self.disk_completions(at, completions).map(Some);
                }
                continue;
            }
            if !ready.idle {
                return Ok(None);
            }
            self.log.idle();
            match ready.packet_room {
                0 => self.events.wait(has_input_room, false),
                _ => self.backends.network.wait(&self.events, has_input_room),
            }
        }
    }

    /// The time for the guest after an event: the wall clock if it is wrong, then the clock if the guest has a time
    /// record.
    fn time(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        let is_asked = ready.time_record && self.events.wants_time(at);
        if !self.time_due && !is_asked {
            return Ok(None);
        }
        if let Some(offset_ns) = self.wall_clock(ready.wall_offset_ns) {
            self.log(at, Body::WallClock(offset_ns))?;
            return Ok(Some(Event::WallClock(offset_ns)));
        }
        self.time_due = false;
        if !ready.time_record {
            return Ok(None);
        }
        self.events.time_given(is_asked);
        let clock_ns = self.events.guest_ns();
        self.log(at, Body::Clock(clock_ns))?;
        Ok(Some(Event::Clock(clock_ns)))
    }

    /// The new offset of the wall clock from the guest's clock, if a check is due and `offset_ns` is wrong.
    fn wall_clock(&mut self, offset_ns: u64) -> Option<u64> {
        let seen_ns = self.wall_seen_ns;
        if seen_ns.is_some_and(|seen_ns| self.events.guest_ns() - seen_ns < WALL_EVERY_NS) {
            return None;
        }
        let (clock_ns, wall_ns) = self.events.clocks_ns();
        self.wall_seen_ns = Some(clock_ns);
        let new = wall_offset_ns(offset_ns, clock_ns, wall_ns, seen_ns.map_or(0, |seen_ns| clock_ns - seen_ns));
        // By a change, a guest knows that it must seed its random numbers anew.
        if std::mem::take(&mut self.is_new) { new.or(Some(offset_ns.wrapping_add(1))) } else { new }
    }

    /// Digests are taken at ticks: the timer thread has stopped the guest there anyway, so this costs the least.
    fn schedule_digest(&mut self) {
        let events = &self.events;
        self.digest_due = self.digest_times.is_due(events.now_ns(), events.idle_ns(), events.is_tickless());
        self.want_tick();
    }
}

/// The completion with the checksum of read data instead of the data.
fn without_data(completion: &Completion) -> Completion {
    let outcome = match &completion.outcome {
        Outcome::Read(bytes) => {
            Outcome::ReadElsewhere { bytes: bytes.len() as u32, check: xxhash_rust::xxh3::xxh3_64(bytes) }
        }
        other => other.clone(),
    };
    Completion { id: completion.id, outcome }
}

impl<L: Log> Inputs for Recorder<L> {
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt> {
        if question == Question::Clock {
            self.events.time_given(true);
        }
        let value = self.events.answer(question)?;
        self.log(at, Body::answer(question, value))?;
        Ok(value)
    }

    fn agree(&mut self, at: ExecutionPoint, own: u64) -> Result<u64, Halt> {
        self.log(at, Body::answer(Question::Entropy, own)).map(|_| own)
    }

    fn run_until(&mut self, _: ExecutionPoint) -> Result<Until, Halt> {
        Ok(Until::Exit)
    }

    fn observe_containers(&mut self, version: u64, read: &dyn Fn() -> String) {
        let before = self.containers_version.replace(version);
        if before != Some(version) {
            self.backends.console.containers(&read(), before.is_none());
        }
    }

    fn observe(&mut self, kernel: KernelState) {
        if std::mem::replace(&mut self.kernel, kernel).health != kernel.health {
            self.health_waits_at = Some(self.log.position().entries());
            self.want_tick();
        }
        if self.health_waits_at.take_if(|entry| *entry <= self.backends.disk.stable_below()).is_some() {
            self.backends.console.health(kernel.health);
        }
    }

    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        let event = self.next_event(at, ready)?;
        match &event {
            None => return self.time(at, ready),
            Some(Event::Tick) => self.time_due = true,
            Some(Event::Console(_) | Event::Packets(_) | Event::Disk(_)) => {
                self.time_due = true;
                self.note_io();
            }
            // A pause may have taken any length of time.
            Some(Event::Control(_)) => (self.time_due, self.wall_seen_ns) = (true, None),
            Some(Event::Clock(_) | Event::WallClock(_) | Event::Preemption(_)) => {}
            Some(Event::Digest | Event::Capture | Event::Stop) => {}
        }
        Ok(event)
    }

    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        if self.events.abandoned() { Err(Halt::Requested(at)) } else { Ok(()) }
    }

    fn is_overdue(&mut self) -> bool {
        self.events.is_overdue()
    }

    fn observe_vitals(&mut self, vitals: &Vitals) {
        let version = vitals.memory_version();
        if self.memory_version.replace(version) != Some(version) {
            self.backends.console.memory(GuestMemory::of(vitals));
        }
    }

    fn used_ns(&self) -> Option<u64> {
        self.events.used_ns()
    }

    fn end_request(&self) -> Option<EndRequest> {
        self.events.end_request()
    }

    fn is_live(&self) -> bool {
        true
    }

    fn waker(&self) -> Option<Waker> {
        Some(self.events.clone().into())
    }

    fn awaits_state(&mut self) -> bool {
        let Some(schedule) = self.log.schedule() else { return false };
        let taken = *self.ended_after.get_or_insert_with(|| schedule.demand());
        while schedule.is_owed(taken) && !self.events.abandoned() {
            if self.events.wait_for_capture(CHECKPOINT_PATIENCE) {
                return true;
            }
        }
        false
    }
}

impl<L: Log> Outputs for Recorder<L> {
    fn console(&mut self, at: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        let entry = self.log(at, Body::Output { length: bytes.len() as u32, check: output_check(bytes) })?;
        self.backends.console.output(entry, bytes);
        Ok(())
    }

    fn stream(&mut self, at: ExecutionPoint, stream: Stream, bytes: &[u8]) -> Result<(), Halt> {
        let entry = self.log(at, Body::Output { length: bytes.len() as u32, check: output_check(bytes) })?;
        self.backends.console.stream(entry, stream, bytes);
        self.has_written = true;
        Ok(())
    }

    fn exec(&mut self, at: ExecutionPoint, messages: &[u8]) -> Result<(), Halt> {
        let entry = self.log(at, Body::Output { length: messages.len() as u32, check: output_check(messages) })?;
        self.backends.console.exec(entry, messages);
        Ok(())
    }

    fn network(&mut self, at: ExecutionPoint, packets: &mut Packets) -> Result<(), Halt> {
        let body = Body::sent(packets);
        if let Some(recipient) = self.backends.network.early_recipient(packets) {
            self.note_io();
            let entry = self.log.append_early(&Entry { at, body })?;
            self.backends.network.sent_early(entry, std::mem::take(packets), recipient);
        } else {
            let entry = self.log(at, body)?;
            self.backends.network.sent(entry, std::mem::take(packets));
        }
        Ok(())
    }

    fn disk(&mut self, at: ExecutionPoint, requests: &mut Requests) -> Result<(), Halt> {
        let (waits, flushes) = (self.backends.disk.is_awaited(requests), has_flush(requests));
        let entry = Entry { at, body: Body::disk_requests(requests) };
        let number = if waits { self.log.append(&entry) } else { self.log.append_deferred(&entry) }?;
        self.backends.disk.submit(number, std::mem::take(requests));
        if flushes {
            self.backends.network.wait_for_disk(&*self.backends.disk);
            self.backends.console.wait_for_disk(&*self.backends.disk);
            if self.backends.disk.stable_below() <= number {
                self.log.flushed();
            }
        }
        Ok(())
    }

    fn disk_has_forgotten(&mut self) {
        self.backends.disk.complete_late();
    }

    fn captured(&mut self, _: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        let position = self.log.position();
        self.events.captured(Captured { state, position, guest_clock_ns: self.events.guest_ns() });
        Ok(())
    }

    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt> {
        // Measured from the end of the digest, so that the guest always runs in between.
        self.digest_times.on_digest(self.events.now_ns(), self.events.idle_ns());
        self.want_tick();
        self.log(at, Body::Digest(Box::new(digest))).map(|_| ())
    }

    fn logs_preemptions(&self) -> bool {
        L::DIGESTS
    }

    fn preempted(&mut self, at: ExecutionPoint, part: Part) -> Result<(), Halt> {
        self.log(at, Body::Preemption(Box::new(part))).map(drop)
    }

    fn report(&mut self, text: &str) {
        crate::output::print_guest_report(text);
    }

    fn ended(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt> {
        self.log.ends();
        self.await_early_writes(at, reason)?;
        let entry = self.log(at, Body::End(reason.clone()))?;
        self.backends.console.ended(entry, reason);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution::Console;
    use lockstep_machine::machine::memory;
    use lockstep_machine::machine::safepoint::Safepoints;
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

    /// A console whose first `take` finds nothing, and which gets input at that moment.
    struct TypedMeanwhile {
        events: Arc<HostEvents>,
        looks: AtomicU64,
    }

    impl Console for TypedMeanwhile {
        fn output(&self, _: u64, _: &[u8]) {}
        fn take(&self, _: usize) -> Option<ConsoleInput> {
            if self.looks.fetch_add(1, SeqCst) == 0 {
                self.events.input_waits();
                return None;
            }
            Some(ConsoleInput { session: 1, offset: 0, bytes: vec![b'x'] })
        }
        fn logged(&self, _: &ConsoleInput, _: u64) {}
        fn ended(&self, _: u64, _: &EndReason) {}
        fn replayed_output(&self, _: u64, _: &[u8]) {}
        fn replayed_input(&self, _: &ConsoleInput, _: u64) {}
    }

    #[test]
    fn what_is_typed_while_the_vcpu_looks_for_input_is_found() {
        let events = HostEvents::new(Safepoints::new(memory::map(memory::MIN).unwrap()), 0, 0);
        let console = Arc::new(TypedMeanwhile { events: events.clone(), looks: AtomicU64::new(0) });
        let mut recorder = Recorder::new(events.clone(), Backends::console(console), NoLog, u64::MAX);
        events.input_waits();
        let ready = Readiness {
            idle: false,
            console_room: 64,
            packet_room: 0,
            offloads: Offloads::default(),
            timer_period_ns: 0,
            time_record: false,
            wall_offset_ns: 0,
        };
        let event = recorder.event(ExecutionPoint::BOOT, ready).unwrap();
        assert!(matches!(event, Some(Event::Console(_))), "the guest would wait for the next key: {event:?}");
    }
}
