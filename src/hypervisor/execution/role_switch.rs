//! Switches one host of a pair between recording and replaying.
//!
//! A backup goes live when its log has ended and it has permission. A primary becomes a backup where it has logged that
//! the other host takes over.

use super::recorder::{Log, Recorder};
use super::replayer::{Replayer, Source};
use lockstep_machine::machine::blocks::Requests;
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{
    Control, EndReason, EndRequest, Event, Halt, Inputs, KernelState, Outputs, Question, Readiness, Stream, Until,
};
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::preemption::Part;
use lockstep_machine::machine::snapshot::MachineState;
use lockstep_machine::machine::vitals::Vitals;

/// The current role.
enum Mode<S, L> {
    Replaying(Replayer<S>),
    Recording(Recorder<L>),
    /// Only during a change of roles.
    Switching,
}

/// Creates the machine's interface for each new role.
pub trait RoleChange<S, L> {
    /// The log has ended, with permission to go live: creates the recorder.
    fn go_live(&mut self, replay: Replayer<S>, at: ExecutionPoint) -> Result<Recorder<L>, Halt>;
    /// The other host takes over from `at`: creates the replayer for its log.
    fn follow(&mut self, live: Recorder<L>, at: ExecutionPoint) -> Result<Replayer<S>, Halt>;
}

/// The machine's interface on one host of a pair. The machine keeps running when the role changes: the recorder answers
/// the same call that found the log at its end, and the replayer answers the first call after a switch.
pub struct RoleSwitch<S, L, T> {
    mode: Mode<S, L>,
    role_change: T,
    /// As of the last execution point.
    timer_period_ns: u64,
    circumstances: Circumstances,
}

/// What explains the end of a guest, besides its status. Both hosts of a pair know it.
#[derive(Debug, Default)]
pub struct Circumstances {
    /// Whether the guest's power button was pressed since its last reset.
    pub was_asked_to_end: bool,
    /// The newest output of its console and the newest reports of its kernel, in their order.
    pub output: Vec<u8>,
}

impl Circumstances {
    /// At least this much of the output is kept, in bytes.
    const KEPT: usize = 16 << 10;

    fn add(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(&bytes[bytes.len().saturating_sub(Self::KEPT)..]);
        if self.output.len() > 2 * Self::KEPT {
            self.output.drain(..self.output.len() - Self::KEPT);
        }
    }
}

impl<S: Source, L: Log, T: RoleChange<S, L>> RoleSwitch<S, L, T> {
    /// Starts as the backup.
    pub fn replaying(replay: Replayer<S>, role_change: T) -> Self {
        RoleSwitch {
            mode: Mode::Replaying(replay),
            role_change,
            timer_period_ns: 0,
            circumstances: Circumstances::default(),
        }
    }

    /// Starts as the primary.
    pub fn recording(live: Recorder<L>, role_change: T) -> Self {
        RoleSwitch {
            mode: Mode::Recording(live),
            role_change,
            timer_period_ns: 0,
            circumstances: Circumstances::default(),
        }
    }

    /// Takes the circumstances of the guest's end.
    pub fn take_circumstances(&mut self) -> Circumstances {
        std::mem::take(&mut self.circumstances)
    }

    /// From replaying to recording, at the end of the log.
    fn take_over(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        let Mode::Replaying(replay) = std::mem::replace(&mut self.mode, Mode::Switching) else {
            return Err(Halt::EndOfLog(at));
        };
        let paused = replay.tally().paused;
        let mut live = self.role_change.go_live(replay, at)?;
        live.set_paused(paused);
        // A guest in an endless loop asks for no event until a tick has preempted it.
        live.events().set_period(self.timer_period_ns);
        self.mode = Mode::Recording(live);
        Ok(())
    }

    /// From recording to replaying.
    fn follow(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        if let Mode::Recording(live) = std::mem::replace(&mut self.mode, Mode::Switching) {
            let paused = live.paused();
            self.mode = Mode::Replaying(self.role_change.follow(live, at)?.starting_paused(paused));
        }
        Ok(())
    }

    /// Like [`call`](Self::call), for an output that the implementation may take out.
    fn output<O, A>(
        &mut self,
        at: ExecutionPoint,
        output: &mut O,
        replaying: impl FnOnce(&mut Replayer<S>, ExecutionPoint, &mut O) -> Result<A, Halt>,
        recording: impl FnOnce(&mut Recorder<L>, ExecutionPoint, &mut O) -> Result<A, Halt>,
    ) -> Result<A, Halt> {
        if let Mode::Replaying(replay) = &mut self.mode {
            let halt = match replaying(replay, at, output) {
                Ok(answer) => return Ok(answer),
                Err(Halt::Diverged(divergence)) => replay.on_divergence(divergence),
                Err(halt) => halt,
            };
            let Halt::EndOfLog(_) = halt else { return Err(halt) };
            self.take_over(at)?;
        }
        match &mut self.mode {
            Mode::Recording(live) => recording(live, at, output),
            Mode::Replaying(_) | Mode::Switching => Err(Halt::EndOfLog(at)),
        }
    }

    fn call<A>(
        &mut self,
        at: ExecutionPoint,
        replaying: impl FnOnce(&mut Replayer<S>) -> Result<A, Halt>,
        recording: impl FnOnce(&mut Recorder<L>) -> Result<A, Halt>,
    ) -> Result<A, Halt> {
        self.output(at, &mut (), |replay, _, ()| replaying(replay), |live, _, ()| recording(live))
    }
}

impl<S: Source, L: Log, T: RoleChange<S, L>> Inputs for RoleSwitch<S, L, T> {
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt> {
        self.call(at, |replay| replay.answer(at, question), |live| live.answer(at, question))
    }

    fn agree(&mut self, at: ExecutionPoint, own: u64) -> Result<u64, Halt> {
        self.call(at, |replay| replay.agree(at, own), |live| live.agree(at, own))
    }

    fn refuse_preemption(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        self.call(at, |replay| replay.refuse_preemption(at), |_| Ok(()))
    }

    fn run_until(&mut self, at: ExecutionPoint) -> Result<Until, Halt> {
        self.call(at, |replay| replay.run_until(at), |live| live.run_until(at))
    }

    fn observe_containers(&mut self, version: u64, read: &dyn Fn() -> String) {
        if let Mode::Recording(live) = &mut self.mode {
            live.observe_containers(version, read);
        }
    }

    fn observe(&mut self, kernel: KernelState) {
        match &mut self.mode {
            Mode::Recording(live) => live.observe(kernel),
            Mode::Replaying(replay) => replay.observe(kernel),
            Mode::Switching => {}
        }
    }

    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        self.timer_period_ns = ready.timer_period_ns;
        let event = self.call(at, |replay| replay.event(at, ready), |live| live.event(at, ready))?;
        if let Some(Event::Control(control @ (Control::PowerButton | Control::Reset))) = &event {
            self.circumstances.was_asked_to_end = *control == Control::PowerButton;
        }
        if event == Some(Event::Control(Control::Switch)) && matches!(self.mode, Mode::Recording(_)) {
            self.follow(at)?;
        }
        Ok(event)
    }

    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        self.call(at, |replay| replay.interrupted(at), |live| live.interrupted(at))
    }

    fn is_overdue(&mut self) -> bool {
        if let Mode::Recording(live) = &mut self.mode { live.is_overdue() } else { false }
    }

    fn observe_vitals(&mut self, vitals: &Vitals) {
        if let Mode::Recording(live) = &mut self.mode {
            live.observe_vitals(vitals);
        }
    }

    fn used_ns(&self) -> Option<u64> {
        if let Mode::Recording(live) = &self.mode { live.used_ns() } else { None }
    }

    fn end_request(&self) -> Option<EndRequest> {
        if let Mode::Recording(live) = &self.mode { live.end_request() } else { None }
    }

    fn is_live(&self) -> bool {
        matches!(self.mode, Mode::Recording(_))
    }

    fn waker(&self) -> Option<std::task::Waker> {
        if let Mode::Recording(live) = &self.mode { live.waker() } else { None }
    }

    fn awaits_state(&mut self) -> bool {
        if let Mode::Recording(live) = &mut self.mode { live.awaits_state() } else { false }
    }
}

impl<S: Source, L: Log, T: RoleChange<S, L>> Outputs for RoleSwitch<S, L, T> {
    fn console(&mut self, at: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        self.circumstances.add(bytes);
        self.call(at, |replay| replay.console(at, bytes), |live| live.console(at, bytes))
    }

    fn stream(&mut self, at: ExecutionPoint, stream: Stream, bytes: &[u8]) -> Result<(), Halt> {
        self.circumstances.add(bytes);
        self.call(at, |replay| replay.stream(at, stream, bytes), |live| live.stream(at, stream, bytes))
    }

    fn exec(&mut self, at: ExecutionPoint, messages: &[u8]) -> Result<(), Halt> {
        self.call(at, |replay| replay.exec(at, messages), |live| live.exec(at, messages))
    }

    fn network(&mut self, at: ExecutionPoint, packets: &mut Packets) -> Result<(), Halt> {
        self.output(at, packets, Replayer::network, Recorder::network)
    }

    fn disk(&mut self, at: ExecutionPoint, requests: &mut Requests) -> Result<(), Halt> {
        self.output(at, requests, Replayer::disk, Recorder::disk)
    }

    fn disk_has_forgotten(&mut self) {
        // A host that goes live completes only its own guest's new writes early.
        if let Mode::Recording(live) = &mut self.mode {
            live.disk_has_forgotten();
        }
    }

    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        match &mut self.mode {
            Mode::Recording(live) => live.captured(at, state),
            Mode::Replaying(_) | Mode::Switching => Err(Halt::EndOfLog(at)),
        }
    }

    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt> {
        self.call(at, |replay| replay.digest(at, digest.clone()), |live| live.digest(at, digest.clone()))
    }

    fn logs_preemptions(&self) -> bool {
        L::DIGESTS
    }

    fn preempted(&mut self, at: ExecutionPoint, part: Part) -> Result<(), Halt> {
        match &mut self.mode {
            Mode::Recording(live) => live.preempted(at, part),
            Mode::Replaying(_) | Mode::Switching => Err(Halt::EndOfLog(at)),
        }
    }

    fn report(&mut self, text: &str) {
        self.circumstances.add(format!("\n{text}\n").as_bytes());
        // During a replay, the host that ran the guest live has already passed the report on.
        if let Mode::Recording(live) = &mut self.mode {
            live.report(text);
        }
    }

    fn ended(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt> {
        self.call(at, |replay| replay.ended(at, reason), |live| live.ended(at, reason))
    }
}
