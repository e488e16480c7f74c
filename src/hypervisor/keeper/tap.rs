//! Stands between a machine and its interface, and logs what passes in both directions.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lockstep_machine::log::entry::{Body, Entry, output_check};
use lockstep_machine::machine::blocks::Requests;
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::incident::{Incident, Kind};
use lockstep_machine::machine::interface::{
    EndReason, EndRequest, Event, Halt, Inputs, KernelState, Outputs, Question, Readiness, Stream, Until,
};
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::preemption::Part;
use lockstep_machine::machine::snapshot::MachineState;
use lockstep_machine::machine::vitals::Vitals;

use super::Shared;
use super::stretch::Clocks;

/// The vCPU thread's end of a stretch. Dropping it ends the stretch.
pub struct Tap {
    shared: Arc<Shared>,
    pages: Pages,
    /// The guest's clock: its latest value, plus the ticks since.
    clock_ns: u64,
    wall_offset_ns: u64,
    /// The stretch wants the machine's state.
    wants_state: bool,
    /// The machine was asked for it, and has not handed it out yet.
    awaits_state: bool,
    /// The end of a replayed preemption, which the machine may still refuse. A replay drops a state that lacks it.
    last_part: Option<(ExecutionPoint, Part)>,
}

impl Tap {
    pub(super) fn new(shared: Arc<Shared>, pages: Pages, clock_ns: u64, wall_offset_ns: u64) -> Self {
        Tap { shared, pages, clock_ns, wall_offset_ns, wants_state: false, awaits_state: false, last_part: None }
    }

    /// The machine has gone on, so it has taken the last preemption.
    fn log_last_part(&mut self) {
        if let Some((at, part)) = self.last_part.take() {
            self.log(at, Body::Preemption(Box::new(part)));
        }
    }

    fn is_on(&self) -> bool {
        !self.shared.rests.load(Relaxed)
    }

    /// Logs an entry, and returns its body.
    fn log(&mut self, at: ExecutionPoint, body: Body) -> Body {
        self.log_last_part();
        let entry = Entry { at, body };
        if self.is_on() {
            let mut stretch = self.shared.stretch();
            // The rest may have begun while this thread waited for the lock.
            if self.is_on() {
                let now = Clocks { clock_ns: self.clock_ns, wall_ns: self.clock_ns.wrapping_add(self.wall_offset_ns) };
                self.wants_state = stretch.append(&entry, now);
            }
        }
        entry.body
    }

    /// Logs an event, and returns it. Packets and the data of disk reads are not copied.
    fn log_event(&mut self, at: ExecutionPoint, ready: Readiness, event: Event) -> Event {
        self.wall_offset_ns = ready.wall_offset_ns;
        let body = match event {
            Event::Tick => {
                self.clock_ns = self.clock_ns.saturating_add(ready.timer_period_ns);
                Body::Tick
            }
            Event::Clock(ns) => {
                self.clock_ns = ns;
                Body::Clock(ns)
            }
            Event::WallClock(offset_ns) => Body::WallClock(offset_ns),
            Event::Control(control) => Body::Control(control),
            Event::Console(ref input) => Body::Console(input.clone()),
            Event::Packets(packets) => {
                let Body::Packets(packets) = self.log(at, Body::Packets(packets)) else { unreachable!("just made") };
                return Event::Packets(packets);
            }
            Event::Disk(completions) => {
                let Body::Disk(completions) = self.log(at, Body::Disk(completions)) else { unreachable!("just made") };
                return Event::Disk(completions);
            }
            Event::Preemption(ref parts) => {
                for part in parts {
                    self.log_last_part();
                    self.last_part = Some((at, part.clone()));
                }
                return event;
            }
            // A digest and the end are logged when the machine reports them.
            Event::Digest | Event::Stop | Event::Capture => return event,
        };
        self.log(at, body);
        event
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, Relaxed);
        self.shared.stretch().end();
    }
}

/// A machine's interface, with a tap if a stretch is kept.
pub struct Tapped<'a, I> {
    inner: &'a mut I,
    tap: Option<Tap>,
    /// `inner` has asked the machine for its state, and has not got it yet.
    inner_awaits_state: bool,
}

impl<'a, I> Tapped<'a, I> {
    /// Wraps `inner`.
    pub fn new(inner: &'a mut I, tap: Option<Tap>) -> Self {
        Tapped { inner, tap, inner_awaits_state: false }
    }

    /// Logs an output. Its check is computed only if it is needed.
    fn log(&mut self, at: ExecutionPoint, body: impl FnOnce() -> Body) {
        if let Some(tap) = self.tap.as_mut().filter(|tap| tap.is_on()) {
            tap.log(at, body());
        }
    }
}

fn output(bytes: &[u8]) -> Body {
    Body::Output { length: bytes.len() as u32, check: output_check(bytes) }
}

#[deny(clippy::missing_trait_methods, reason = "a default would not reach the inner interface")]
impl<I: Inputs> Inputs for Tapped<'_, I> {
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt> {
        let value = self.inner.answer(at, question)?;
        if let Some(tap) = &mut self.tap {
            if question == Question::Clock {
                tap.clock_ns = value;
            }
            tap.log(at, Body::answer(question, value));
        }
        Ok(value)
    }

    fn agree(&mut self, at: ExecutionPoint, own: u64) -> Result<u64, Halt> {
        let value = self.inner.agree(at, own)?;
        self.log(at, || Body::answer(Question::Entropy, value));
        Ok(value)
    }

    fn refuse_preemption(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        self.tap.iter_mut().for_each(|tap| tap.last_part = None);
        self.inner.refuse_preemption(at)
    }

    fn run_until(&mut self, at: ExecutionPoint) -> Result<Until, Halt> {
        self.tap.iter_mut().for_each(Tap::log_last_part);
        self.inner.run_until(at)
    }

    fn observe_containers(&mut self, version: u64, read: &dyn Fn() -> String) {
        self.inner.observe_containers(version, read);
    }

    fn observe(&mut self, kernel: KernelState) {
        self.inner.observe(kernel);
    }

    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        if let Some(tap) = self.tap.as_mut().filter(|tap| tap.wants_state && !tap.awaits_state) {
            tap.awaits_state = true;
            return Ok(Some(Event::Capture));
        }
        let event = self.inner.event(at, ready)?;
        self.inner_awaits_state |= matches!(event, Some(Event::Capture));
        Ok(match &mut self.tap {
            Some(tap) => event.map(|event| tap.log_event(at, ready, event)),
            None => event,
        })
    }

    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        self.inner.interrupted(at)
    }

    fn is_overdue(&mut self) -> bool {
        self.inner.is_overdue()
    }

    fn observe_vitals(&mut self, vitals: &Vitals) {
        self.inner.observe_vitals(vitals);
    }

    fn used_ns(&self) -> Option<u64> {
        self.inner.used_ns()
    }

    fn end_request(&self) -> Option<EndRequest> {
        self.inner.end_request()
    }

    fn is_live(&self) -> bool {
        self.inner.is_live()
    }

    fn waker(&self) -> Option<std::task::Waker> {
        self.inner.waker()
    }

    fn awaits_state(&mut self) -> bool {
        self.inner_awaits_state = self.inner.awaits_state();
        self.inner_awaits_state
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would not reach the inner interface")]
impl<I: Outputs> Outputs for Tapped<'_, I> {
    fn console(&mut self, at: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        self.log(at, || output(bytes));
        self.inner.console(at, bytes)
    }

    fn stream(&mut self, at: ExecutionPoint, stream: Stream, bytes: &[u8]) -> Result<(), Halt> {
        self.log(at, || output(bytes));
        self.inner.stream(at, stream, bytes)
    }

    fn exec(&mut self, at: ExecutionPoint, messages: &[u8]) -> Result<(), Halt> {
        self.log(at, || output(messages));
        self.inner.exec(at, messages)
    }

    fn network(&mut self, at: ExecutionPoint, packets: &mut Packets) -> Result<(), Halt> {
        self.log(at, || Body::sent(packets));
        self.inner.network(at, packets)
    }

    fn disk(&mut self, at: ExecutionPoint, requests: &mut Requests) -> Result<(), Halt> {
        self.log(at, || Body::disk_requests(requests));
        self.inner.disk(at, requests)
    }

    fn disk_has_forgotten(&mut self) {
        self.inner.disk_has_forgotten();
    }

    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        if let Some(tap) = self.tap.as_mut().filter(|tap| tap.awaits_state) {
            tap.log_last_part();
            (tap.wants_state, tap.awaits_state) = (false, false);
            tap.shared.stretch().captured(MachineState::clone(&state), |changes| changes.read(&tap.pages));
        }
        if std::mem::take(&mut self.inner_awaits_state) { self.inner.captured(at, state) } else { Ok(()) }
    }

    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt> {
        self.log(at, || Body::Digest(Box::new(digest.clone())));
        self.inner.digest(at, digest)
    }

    fn logs_preemptions(&self) -> bool {
        self.tap.is_some() || self.inner.logs_preemptions()
    }

    fn preempted(&mut self, at: ExecutionPoint, part: Part) -> Result<(), Halt> {
        self.log(at, || Body::Preemption(Box::new(part.clone())));
        self.inner.preempted(at, part)
    }

    fn report(&mut self, text: &str) {
        self.inner.report(text);
    }

    fn incident(&mut self, at: ExecutionPoint, incident: &Incident) {
        if let Some(tap) = self.tap.as_mut().filter(|tap| tap.is_on() && incident.kind != Kind::Healthy) {
            tap.log_last_part();
            tap.shared.stretch().incident(incident.clone());
        }
        self.inner.incident(at, incident);
    }

    fn ended(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt> {
        self.log(at, || Body::End(reason.clone()));
        self.inner.ended(at, reason)
    }
}
