//! The interface between the machine and its host.
//!
//! Everything non-deterministic comes in through [`Inputs`]. Everything that is visible outside goes out through
//! [`Outputs`]. The implementation decides how the machine runs:
//!
//! | | inputs | outputs |
//! | --- | --- | --- |
//! | run | the host | the host |
//! | record, primary | the host, each appended to the log | appended to the log; held until released |
//! | replay, backup | the log | checked against the log |
//!
//! At go-live the implementation changes while the machine keeps running.

pub use lockstep_abi::streams::Health;

use super::blocks::{Completions, Requests};
use super::digest::Digest;
use super::execution_point::ExecutionPoint;
use super::incident::Incident;
use super::packets::{Offloads, Packets};
use super::preemption::Part;
use super::snapshot::{MachineState, RootImageId};
use super::vitals::Vitals;

/// What can stop a machine, reported by [`Inputs`] or [`Outputs`].
#[derive(Debug, thiserror::Error)]
pub enum Halt {
    /// The log has ended here: the replay of a recording is complete.
    #[error("the log ends at {0}")]
    EndOfLog(ExecutionPoint),
    /// The owner of the machine asked it to stop.
    #[error("stopped on request at {0}")]
    Requested(ExecutionPoint),
    /// The execution differs from the one in the log.
    #[error(transparent)]
    Diverged(#[from] Box<super::divergence::Divergence>),
    /// The host side failed: for example, the log cannot be read or written.
    #[error("{what}")]
    Failed {
        /// What could not be done.
        what: &'static str,
        /// Why.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// An event that the host delivers to the guest. The guest does not determine its execution point, so the log records
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The timer's output went up once.
    Tick,
    /// Input at the console, at most what it has room for.
    Console(ConsoleInput),
    /// Packets reached the network card, at most as many as it has buffers for.
    Packets(Packets),
    /// Requests to the disk have completed.
    Disk(Completions),
    /// The guest's clock shows this, in nanoseconds since boot. Goes to the guest's time record, after the other events
    /// at this execution point.
    Clock(u64),
    /// From here on, the wall clock is this far ahead of the guest's clock: nanoseconds since 1970 UTC.
    WallClock(u64),
    /// An operator's command.
    Control(Control),
    /// The recorded guest ran on from here, and was preempted in the state that these parts have. A replay takes it.
    /// Without parts, nothing happens.
    Preemption(Vec<Part>),
    /// Take a digest here (see [`Outputs::digest`]). The guest does not notice.
    Digest,
    /// Hand out the machine's state here (see [`Outputs::captured`]). The guest does not notice, and the log has no
    /// entry for it.
    Capture,
    /// Stop the machine here, on its owner's request.
    Stop,
}

/// An operator's command to a machine. Both hosts of a pair apply it at the same execution point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Control {
    /// The guest is paused from here on. No effect in the machine itself: it gets no event until [`Control::Resume`].
    Pause,
    /// The guest continues.
    Resume,
    /// The machine returns to its state at boot, and boots.
    Reset,
    /// The other host takes over from here. No effect in the machine itself.
    Switch,
    /// The power button is pressed. A guest that watches the button shuts down by itself; any other machine is stopped.
    PowerButton,
    /// The guest gets this root image in [a slot](lockstep_abi::attached_image). Nothing happens if it has the image
    /// already, or there is [no place](super::devices::images::Attachments::place) for it.
    Attach(RootImageId),
}

/// A part of one console client's keyboard stream. After a failover, `session` and `offset` tell the new primary how
/// much of that stream the guest has received, so that no input is lost or repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsoleInput {
    /// The client's session: a random number it keeps across reconnects.
    pub session: u64,
    /// Position of the first byte in the session's stream.
    pub offset: u64,
    /// The bytes: 1 to [`ConsoleInput::MAX`]. For a guest with streams up to [`ConsoleInput::STREAM_MAX`], and none
    /// at the end of the input.
    pub bytes: Vec<u8>,
}

impl ConsoleInput {
    /// The most bytes one event carries to the UART: its receive FIFO.
    pub const MAX: usize = 64;
    /// The most bytes one event carries to the console's streams.
    pub const STREAM_MAX: usize = 64 << 10;
    /// The session of input that consists of [messages of `exec`](lockstep_abi::exec). Its offset is always 0.
    pub const EXEC: u64 = u64::from_be_bytes(*b"\0\0\0\0exec");
}

/// The two outputs of the console.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stream {
    /// Standard output, and everything that goes through the UART.
    #[default]
    Output,
    /// Standard error.
    Error,
}

/// What the machine reports when it asks for events.
#[derive(Clone, Copy, Debug)]
pub struct Readiness {
    /// The guest waits (in `hlt`, or at the waiting port) and no interrupt is pending. Only an event can wake it, so
    /// [`Inputs::event`] may block until there is one.
    pub idle: bool,
    /// Bytes that the console has room for. More than [`ConsoleInput::MAX`] only if the guest uses streams.
    pub console_room: usize,
    /// Packets that the network card has buffers for.
    pub packet_room: usize,
    /// The offloads that the guest accepts on received packets.
    pub offloads: Offloads,
    /// Period of the guest's timer in nanoseconds; 0 while it is not programmed.
    pub timer_period_ns: u64,
    /// The guest has a time record: an [`Event::Clock`] must follow other events.
    pub time_record: bool,
    /// How far ahead of its own clock the guest believes the wall clock to be, in nanoseconds.
    pub wall_offset_ns: u64,
}

/// What the guest's kernel shows in its streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KernelState {
    /// Bytes of [`ConsoleInput::EXEC`] that it has room for.
    pub exec_room: usize,
    /// The result of its health check, if it has one.
    pub health: Option<Health>,
}

/// How far the guest may run before the machine asks [`Inputs`] again. An exit caused by the guest always ends the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// To its next exit, or to the safepoint where the host stops it (see
    /// [`ring`](super::safepoint::Safepoints::ring)).
    Exit,
    /// To the safepoint with this count, or to its next exit, whichever comes first.
    Poll(u64),
}

/// A request to end the guest, which has not reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndRequest {
    /// It waits for the next execution point.
    Orderly,
    /// It does not wait for a guest that is overdue.
    Forced,
}

/// What a guest can ask its host. Each answer is a 64-bit number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// Nanoseconds since boot; never decreases.
    Clock,
    /// Eight random bytes.
    Entropy,
    /// Eight bytes of the host's name, little endian; 0 after the end of the name.
    HostName {
        /// Offset of the first byte, a multiple of 8.
        from: usize,
    },
}

/// The source of everything non-deterministic.
///
/// At every execution point `at` where the machine stops, it calls [`run_until`](Self::run_until) and then
/// [`event`](Self::event). It repeats both calls until there is no more event, and then runs the guest.
pub trait Inputs {
    /// Answers the guest's question at `at`.
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt>;
    /// The value that all hosts use where this one has `_own`. The log has it as entropy, so a replay needs nothing else.
    fn agree(&mut self, at: ExecutionPoint, _own: u64) -> Result<u64, Halt> {
        self.answer(at, Question::Entropy)
    }

    /// The last event was a preemption of a guest with other memory, so nothing of it was loaded. `Ok`: the machine
    /// goes on from `at`.
    fn refuse_preemption(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        Err(Halt::Failed { what: "replay the log", source: format!("memory differs at {at}").into() })
    }

    /// How far the guest may run from `at`.
    fn run_until(&mut self, at: ExecutionPoint) -> Result<Until, Halt>;
    /// Called before each [`event`](Self::event).
    fn observe(&mut self, _kernel: KernelState) {}
    /// So is this. `_read` gives the [states of the containers](lockstep_abi::streams::CONTAINERS) with this version.
    fn observe_containers(&mut self, _version: u64, _read: &dyn Fn() -> String) {}
    /// The next event to be delivered at exactly `at`.
    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt>;
    /// A signal interrupted the guest between two execution points. `Err` stops the machine.
    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt>;
    /// After [`interrupted`](Self::interrupted): whether an event has waited so long that the guest must be preempted
    /// where it is. Never in a replay.
    fn is_overdue(&mut self) -> bool {
        false
    }
    /// Called at each tick of a guest that has vitals.
    fn observe_vitals(&mut self, _vitals: &Vitals) {}
    /// The vCPU's processor time, for the watchdog. `None` in a replay.
    fn used_ns(&self) -> Option<u64> {
        None
    }
    /// Whether the guest is to end. Never in a replay.
    fn end_request(&self) -> Option<EndRequest> {
        None
    }
    /// Whether the inputs come from this host now, and not from a log.
    fn is_live(&self) -> bool {
        false
    }
    /// For a machine with several threads, while the inputs are live: causes an [`Event::Tick`].
    fn waker(&self) -> Option<std::task::Waker> {
        None
    }
    /// For a machine whose guest has ended in a way that no backup can replay. Blocks until its state is to be
    /// [handed out](Outputs::captured), or returns false when the backup needs no more.
    fn awaits_state(&mut self) -> bool {
        false
    }
}

/// The receiver of everything that goes out.
pub trait Outputs {
    /// The guest wrote `bytes` to its console at `at`; never empty.
    fn console(&mut self, at: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt>;
    /// The same for a guest with streams.
    fn stream(&mut self, at: ExecutionPoint, _stream: Stream, bytes: &[u8]) -> Result<(), Halt> {
        self.console(at, bytes)
    }
    /// The guest sent these [messages of `exec`](lockstep_abi::exec) at `at`; never none.
    fn exec(&mut self, _at: ExecutionPoint, _messages: &[u8]) -> Result<(), Halt> {
        Ok(())
    }
    /// The guest sent `packets` at `at`; never none. The implementation may take them out.
    fn network(&mut self, at: ExecutionPoint, packets: &mut Packets) -> Result<(), Halt>;
    /// The guest sent `requests` to its disk at `at`; never none. The implementation may take them out.
    fn disk(&mut self, at: ExecutionPoint, requests: &mut Requests) -> Result<(), Halt>;
    /// A reset has dropped the disk's requests in flight.
    fn disk_has_forgotten(&mut self) {}
    /// The state at `at`, requested by [`Event::Capture`]. Guest memory does not change until this returns, so it
    /// belongs to the same state.
    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt>;
    /// The digest of the state at `at`, requested by [`Event::Digest`].
    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt>;
    /// Whether [`preempted`](Self::preempted) needs the state of a preempted guest.
    fn logs_preemptions(&self) -> bool {
        false
    }
    /// The guest ran on from `_at` and was preempted. This is the next part of its state.
    fn preempted(&mut self, _at: ExecutionPoint, _part: Part) -> Result<(), Halt> {
        Ok(())
    }
    /// The guest's kernel reports `text` to the person who runs the machine. It does not affect the machine.
    fn report(&mut self, _text: &str) {}
    /// The guest's kernel tells of an incident at `_at`, live and in every replay. It does not affect the machine.
    fn incident(&mut self, _at: ExecutionPoint, _incident: &Incident) {}
    /// The guest has ended at `at` and will not run again.
    fn ended(&mut self, at: ExecutionPoint, reason: &EndReason) -> Result<(), Halt>;
}

/// Why a guest ended. Each of these happens at a known execution point, the same on every replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// The guest wrote this code to the debug-exit port.
    Exit(u8),
    /// [`Event::Stop`] was delivered.
    Stopped,
    /// `hlt` with interrupts off: nothing can wake the guest.
    HaltedForever,
    /// The guest's processor shut down (triple fault).
    TripleFault,
    /// The guest's safepoint count went backwards, against the rules of the safepoint page.
    SafepointsWentBack,
    /// The host's KVM could not run an instruction of the guest, at this instruction pointer.
    CannotExecute(u64),
}

impl std::fmt::Display for EndReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EndReason::Exit(code) => write!(f, "the guest ended with code {code}"),
            EndReason::Stopped => write!(f, "the machine was stopped"),
            EndReason::HaltedForever => write!(f, "the guest halted with interrupts off"),
            EndReason::TripleFault => write!(f, "the guest's processor shut down (triple fault)"),
            EndReason::SafepointsWentBack => write!(f, "the guest's safepoint count went backwards"),
            EndReason::CannotExecute(rip) => write!(f, "KVM cannot execute the guest's instruction at {rip:#x}"),
        }
    }
}
