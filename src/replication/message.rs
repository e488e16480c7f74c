//! The messages between the two replicas, and their encoding.
//!
//! A message is sent in an [`Envelope`] together with the generation that its sender holds, its *fencing token* (see
//! [`super::fence`]). An envelope is one frame: kind, a number, a count, a payload (`log::frame` adds length, version
//! and checksum). Bulk data (the boot, the state, log entries, packets) stands at the end of the payload. The state
//! machines pass it on in [`Bytes`] without copying it: [`Envelope::encode`] writes only what precedes it. When a
//! machine's state is transferred to a new backup, the protocol handles the beginning ([`Message::Transfer`]) and the
//! end ([`Message::State`]); the driver sends the rest. The frequent messages (entries, ack, horizon, heartbeat) are
//! fixed little-endian words; the others are bincode with a size limit. Trailing bytes are refused everywhere.
//!
//! Two incompatible versions can still refuse each other: `Hello` has the version in the frame's number, and the layout
//! of `Refuse` never changes. So `Refuse` is the one message without a token.

use super::{Identity, Method, ReleaseOn, Settings};
use bytes::Bytes;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::Control;
use std::fmt;

mod codec;
mod fault;

pub(super) use codec::clip;
pub use codec::{ENTRIES_HEAD, Head, MessageError, TOKEN_BYTES};
pub use fault::BackupFault;

/// The version of this protocol that a replica sends.
pub const VERSION: u32 = 9;

/// The versions that a replica accepts. A new one is accepted one release before it is sent, so each release pairs with
/// the one before it, in either role.
pub const ACCEPTED: std::ops::RangeInclusive<u32> = 9..=9;

/// The maximum size of a divergence report, in bytes.
pub(crate) const MAX_TEXT: usize = 4096;

/// The kinds of messages, each with a frame kind of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "documented at the variants of Message")]
pub enum Kind {
    Hello,
    Welcome,
    Refuse,
    Boot,
    Transfer,
    Chunk,
    State,
    Entries,
    Horizon,
    Ack,
    Heartbeat,
    Diverged,
    Goodbye,
    Handover,
    Took,
    Forwarded,
    Operate,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 17] = [
        Kind::Hello,
        Kind::Welcome,
        Kind::Refuse,
        Kind::Boot,
        Kind::Transfer,
        Kind::Chunk,
        Kind::State,
        Kind::Entries,
        Kind::Horizon,
        Kind::Ack,
        Kind::Heartbeat,
        Kind::Diverged,
        Kind::Goodbye,
        Kind::Handover,
        Kind::Took,
        Kind::Forwarded,
        Kind::Operate,
    ];
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub enum Role {
    /// It runs the guest and writes the log.
    Primary,
    /// It replays the log.
    Backup,
}

/// A message with its fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The fencing token: the generation that the sender holds or shares. 0: it does not know one yet.
    pub generation: u64,
    /// The message itself.
    pub message: Message,
}

impl Envelope {
    /// A refusal. It has no token.
    pub fn refuse(refusal: Refusal) -> Self {
        Envelope { generation: 0, message: Message::Refuse(Box::new(refusal)) }
    }
}

/// A message of the logging channel.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Both ways, first message: the sender introduces itself. The backup sends its hello first. It has no generation
    /// yet, and takes the one in the primary's hello.
    Hello(Box<Hello>),
    /// A hello of a version that is not [accepted](ACCEPTED). Only the version can be read.
    OtherVersion {
        /// The sender's version.
        version: u32,
    },
    /// Backup to primary: the machine is ready at the beginning of the log. Primary to backup, in answer: the guest
    /// runs, and from now on this backup may take over.
    Welcome,
    /// Both ways: a refusal with its reason. The connection ends here.
    Refuse(Box<Refusal>),
    /// Primary to backup: the boot data, from which the log starts.
    Boot(Bytes),
    /// Primary to backup: the boot data of a guest that already runs. Its state follows.
    Transfer(Bytes),
    /// Primary to backup: a piece of the state. The driver sends it before `State`, and the protocol does not handle
    /// it.
    Chunk(Bytes),
    /// Primary to backup: the last piece of the state, or of a checkpoint. The complete state is the one before entry
    /// `entries`, and the log continues from there.
    State {
        /// Entries that led to the state.
        entries: u64,
        /// The last piece.
        rest: Bytes,
    },
    /// Primary to backup: entries of the log.
    Entries {
        /// Number of the first one.
        first: u64,
        /// How many; never 0.
        count: u32,
        /// The entries.
        log: Bytes,
        /// When they were sent, ns of the primary's clock; strictly increasing over entries and horizons.
        sent_at: u64,
        /// Outputs of entries below this number have left the primary: its network has taken them.
        released: u64,
        /// Something waits for the acknowledgement. Otherwise it may come with a later one.
        is_awaited: bool,
    },
    /// Primary to backup: after the first `entries` entries there is no other entry up to and including `at`.
    Horizon {
        /// Entries in the log.
        entries: u64,
        /// The guest may run up to this point.
        at: ExecutionPoint,
        /// As in `Entries`.
        sent_at: u64,
        /// As in `Entries`.
        released: u64,
    },
    /// Backup to primary: what it has received and what it has executed.
    Ack {
        /// Entries that the backup has in memory. It replays them all before it goes live. In a verified pair:
        /// only those that it has executed.
        received: u64,
        /// Entries its vCPU has passed.
        executed: u64,
        /// `sent_at` of the newest frame whose entries or horizon its vCPU has passed; 0 before the first.
        executed_sent_at: u64,
        /// `sent_at` of the newest entries, horizon or heartbeat received. The backup has not given up the primary, and
        /// will not do so for its silence until a time-out after it received that message.
        received_sent_at: u64,
    },
    /// Both ways: the sender is alive. The backup answers the primary's heartbeat with an `Ack`.
    Heartbeat {
        /// When it was sent, ns of the sender's clock.
        sent_at: u64,
        /// The guest's clock as the sender knows it, ns.
        guest_clock_ns: u64,
        /// As in `Entries`; a backup repeats the primary's value.
        released: u64,
    },
    /// Backup to primary: its execution differs from the log, and it stops.
    Diverged {
        /// The entry at which it differs.
        entry: u64,
        /// The first difference, at most `MAX_TEXT` bytes.
        text: Box<str>,
    },
    /// Both ways: the end of an orderly session.
    Goodbye(Goodbye),
    /// Primary to backup: the log ends here, no more outputs leave this host, take over.
    Handover {
        /// Entries of the log; the backup has acknowledged all of them.
        entries: u64,
        /// As in `Entries`.
        released: u64,
    },
    /// Backup to primary, in answer: the guest continues here, in the generation of the token, and the receiver is now
    /// the backup. The sender acts as the primary in all later messages.
    Took {
        /// When it was sent, ns of the new primary's clock. Later `sent_at` values are larger.
        sent_at: u64,
    },
    /// From a primary that has become the backup: packets for the guest that still arrived at its host. The driver
    /// sends it, and the protocol does not handle it.
    Forwarded(Bytes),
    /// From a primary that has become the backup: an operator's request that it received while the roles changed. The
    /// driver sends it, and the protocol does not handle it.
    Operate(Operation),
}

/// An operation that an operator requests for the machine, on whichever host it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Stop the machine.
    Stop = 1,
    /// Pause the guest.
    Pause = 2,
    /// Resume the guest.
    Resume = 3,
    /// Reboot the guest.
    Reset = 4,
    /// Ask the guest to shut down by itself.
    PowerButton = 5,
}

impl Operation {
    /// All operations.
    pub const ALL: [Operation; 5] =
        [Operation::Stop, Operation::Pause, Operation::Resume, Operation::Reset, Operation::PowerButton];

    /// The control event that the guest receives for this operation; `None`: the machine is stopped.
    pub fn control(self) -> Option<Control> {
        match self {
            Operation::Stop => None,
            Operation::Pause => Some(Control::Pause),
            Operation::Resume => Some(Control::Resume),
            Operation::Reset => Some(Control::Reset),
            Operation::PowerButton => Some(Control::PowerButton),
        }
    }
}

/// The sender's identity and settings.
#[derive(Clone, Debug, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub struct Hello {
    /// The sender's role.
    pub role: Role,
    /// Name of the virtual machine.
    pub vm: String,
    /// Random number of the process.
    pub host: u64,
    /// Name of the host, for people.
    pub host_name: String,
    /// Address of its console port, for people and clients.
    pub control: Option<String>,
    /// Kind of processor.
    pub cpu: String,
    /// Time between heartbeats, ns. Both replicas use the primary's.
    pub heartbeat_ns: u64,
    /// Time-out, ns. Both replicas use the primary's.
    pub timeout_ns: u64,
    /// How the backup gets the state of the guest. Both replicas use the primary's. That of a backup is a mark
    /// for release 0.8.
    pub method: Method,
    /// What outputs wait for, if storage nodes keep the machine's log. Both replicas use the primary's.
    pub machine_log: Option<ReleaseOn>,
}

impl Hello {
    /// The hello of a host.
    pub fn new(role: Role, me: &Identity, settings: &Settings) -> Self {
        Hello {
            role,
            vm: me.vm().into(),
            host: me.host(),
            host_name: me.host_name().into(),
            control: me.control().map(str::to_owned),
            cpu: me.cpu().into(),
            heartbeat_ns: settings.heartbeat_ns,
            timeout_ns: settings.timeout_ns,
            method: if role == Role::Backup { Self::NEW_CHECKPOINTS } else { settings.method },
            machine_log: settings.machine_log,
        }
    }

    /// Why `me`, which needs a peer in `role`, cannot work with the sender.
    pub(crate) fn mismatch(&self, me: &Identity, role: Role) -> Option<Refusal> {
        let pair = |ours: &str, theirs: &str| Wanted { ours: ours.into(), theirs: theirs.into() };
        if self.role != role {
            Some(Refusal::Role(self.role))
        } else if self.vm != me.vm() {
            Some(Refusal::Vm(pair(me.vm(), &self.vm)))
        } else if !crate::cpus_match(&self.cpu, me.cpu(), me.allows_other_cpu()) {
            Some(Refusal::Cpu(pair(me.cpu(), &self.cpu)))
        } else if !Settings::times_are_sane(self.heartbeat_ns, self.timeout_ns) {
            Some(Refusal::Times { heartbeat_ns: self.heartbeat_ns, timeout_ns: self.timeout_ns })
        } else {
            None
        }
    }
}

/// Two names that should be equal.
#[derive(Clone, Debug, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub struct Wanted {
    /// The name at the replica that refuses.
    pub ours: String,
    /// The name at the replica that is refused.
    pub theirs: String,
}

/// Why a replica refuses its peer. `ours` is the value of the replica that refuses, `theirs` that of the one that is
/// refused.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The protocol versions differ.
    Version {
        /// The version of the replica that refuses.
        ours: u32,
        /// The version of the replica that is refused.
        theirs: u32,
    },
    /// Both replicas have this role.
    Role(Role),
    /// The virtual machines differ.
    Vm(Wanted),
    /// The kinds of processor differ.
    Cpu(Wanted),
    /// The heartbeat and the time-out of the refused replica do not fit together.
    Times {
        /// Time between heartbeats, ns.
        heartbeat_ns: u64,
        /// Time-out, ns.
        timeout_ns: u64,
    },
    /// The primary has another backup, or is just giving one up.
    Busy,
    /// The replica on this host is of a release before 0.8. It is sent as [`Version`](Self::Version), which that
    /// replica can read.
    Outdated(String),
    /// A reason that this version does not know.
    Other {
        /// Its number.
        code: u32,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Version { ours, theirs } => {
                write!(f, "protocol version {theirs} meets version {ours}; upgrade one release at a time")
            }
            Refusal::Role(Role::Primary) => write!(f, "both sides are primaries; start one as `lockstep backup`"),
            Refusal::Role(Role::Backup) => write!(f, "both sides are standbys; start one as `lockstep primary`"),
            Refusal::Vm(Wanted { ours, theirs }) => write!(f, "VM `{theirs}` meets VM `{ours}`"),
            Refusal::Cpu(Wanted { ours, theirs }) => {
                write!(
                    f,
                    "CPU kind `{theirs}` meets `{ours}`; a pair must have one kind, unless the guest was booted with \
                     `primary --any-cpu` or by agents, and without --release-on quorum. --allow-other-cpu on both hosts \
                     takes any model of one vendor, at the risk of a divergence"
                )
            }
            Refusal::Times { heartbeat_ns, timeout_ns } => {
                write!(f, "the time-out of {timeout_ns} ns must be at least two heartbeats of {heartbeat_ns} ns")
            }
            Refusal::Busy => write!(f, "the primary is busy with another standby"),
            Refusal::Outdated(host) => {
                write!(f, "the replica of {host} runs a release before 0.8: install 0.8 there first")
            }
            Refusal::Other { code } => write!(f, "reason {code}, which this version does not know"),
        }
    }
}

/// Why an orderly session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Goodbye {
    /// The guest has ended and all its outputs have left.
    Ended {
        /// Entries of the whole log.
        entries: u64,
    },
    /// The operator stops the sender.
    Operator,
}

impl Kind {
    /// Whether a host may send this before it knows a generation.
    pub(crate) fn needs_no_generation(self) -> bool {
        matches!(self, Kind::Hello | Kind::Refuse | Kind::Heartbeat | Kind::Goodbye)
    }
}

impl Message {
    /// The message's kind.
    pub fn kind(&self) -> Kind {
        match self {
            Message::Hello(_) | Message::OtherVersion { .. } => Kind::Hello,
            Message::Welcome => Kind::Welcome,
            Message::Refuse(_) => Kind::Refuse,
            Message::Boot(_) => Kind::Boot,
            Message::Transfer(_) => Kind::Transfer,
            Message::Chunk(_) => Kind::Chunk,
            Message::State { .. } => Kind::State,
            Message::Entries { .. } => Kind::Entries,
            Message::Horizon { .. } => Kind::Horizon,
            Message::Ack { .. } => Kind::Ack,
            Message::Heartbeat { .. } => Kind::Heartbeat,
            Message::Diverged { .. } => Kind::Diverged,
            Message::Goodbye(_) => Kind::Goodbye,
            Message::Handover { .. } => Kind::Handover,
            Message::Took { .. } => Kind::Took,
            Message::Forwarded(_) => Kind::Forwarded,
            Message::Operate(_) => Kind::Operate,
        }
    }
}
