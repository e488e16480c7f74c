//! The fault-tolerance protocol: it decides which outputs of the guest may leave, and which host continues the guest
//! when the other one fails.
//!
//! [`primary`] and [`backup`] are state machines without I/O: `on(now, input, &mut actions)` ([`common::Replica`]),
//! where `now` is the local monotonic clock in nanoseconds. They read no clock and open no socket. They pass on the
//! bulk data of a [`message::Message`] (the boot, log entries) without reading it. So the same code runs under the
//! tokio driver, under the seeded simulator (`tests/protocol/protocol_simulator.rs`) and under the model checker
//! (`tests/protocol/protocol_model.rs`). `docs/internals/protocol.md` describes the protocol.
//!
//! In these modules a *replica* is the primary or the backup, and its *peer* is the other one.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`message`] | the messages between the two replicas, and their encoding |
//! | [`primary`], [`backup`] | the two state machines |
//! | [`input`] | the events that they handle |
//! | [`coordinator`], [`cut`] | decide who waits for whom on a host: outputs, joins, snapshots, the machine log, the disk |
//! | [`dependencies`] | decides what follows from packets that have left a neighbour before they were durable |
//! | [`claim`] | claims a generation at the arbiter, with retries |
//! | [`output_gate`] | decides which outputs may leave this host |
//! | [`lease`] | limits how long released outputs may leave |
//! | [`flow`], `in_flight` | count the log data in flight, and stall the vCPU when there is too much of it |
//! | [`lag`] | slows the primary down when the backup falls behind |
//! | [`link`] | measures silence and schedules heartbeats |
//! | [`phase`] | names the states, for status reports |
//! | [`fence`] | refuses messages of a wrong generation |
//! | [`common`] | the data that a replica has in both roles, and keeps when the roles change |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

pub mod backup;
pub mod claim;
pub mod common;
pub mod coordinator;
pub mod cut;
pub mod dependencies;
pub mod fence;
pub mod flow;
mod in_flight;
pub mod input;
pub mod lag;
pub mod lease;
pub mod link;
mod marks;
pub mod message;
pub mod output_gate;
pub mod phase;
pub mod primary;

use lockstep_arbiter::{Claim, MAX_NAME, is_name};
use message::{Goodbye, Refusal};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

/// The identity of one replica's process, as it sends it to its peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    vm: String,
    host: u64,
    host_name: String,
    cpu: String,
    allows_other_cpu: bool,
    control: Option<String>,
}

/// Whether processors of these kinds (`VENDOR family F model M stepping S`) can be a pair. They need the same model,
/// because undefined flags and approximating instructions differ between models. With `any_model`, the vendor will do.
pub fn cpus_match(one: &str, other: &str, any_model: bool) -> bool {
    let ignored = if any_model { " family " } else { " stepping " };
    one.split(ignored).next() == other.split(ignored).next()
}

/// Why a pair can trust its backup to continue what the primary has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Pairing {
    /// The processors [match](cpus_match), so the backup will reproduce the log.
    Equal,
    /// The backup executes nothing, so any processor will do.
    Checkpoints,
    /// The backup acknowledges only what it has reproduced. After a divergence it can still take over from there.
    Verified,
}

/// A name in an [`Identity`] is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {which} must have 1 to {MAX_NAME} bytes, no control characters, and for a VM no `/`")]
pub struct IdentityError {
    /// Which of the names is not valid.
    pub which: &'static str,
}

impl Identity {
    /// The identity of the process with the random number `host`, on the machine `host_name`, for the virtual machine
    /// `vm` on processors of the kind `cpu`.
    pub fn new(vm: &str, host: u64, host_name: &str, cpu: &str) -> Result<Self, IdentityError> {
        for (which, name) in [("VM name", vm), ("host name", host_name), ("CPU kind", cpu)] {
            if !is_name(name) {
                return Err(IdentityError { which });
            }
        }
        if vm.contains('/') {
            return Err(IdentityError { which: "VM name" });
        }
        Ok(Identity {
            vm: vm.into(),
            host,
            host_name: host_name.into(),
            cpu: cpu.into(),
            allows_other_cpu: false,
            control: None,
        })
    }

    /// Adds the address of this process's console port, `HOST:PORT`.
    pub fn at(self, control: String) -> Self {
        Identity { control: Some(control), ..self }
    }

    /// Accepts a peer with any processor of the same vendor, or only one with the same model.
    pub fn allowing_other_cpu(self, allows_other_cpu: bool) -> Self {
        Identity { allows_other_cpu, ..self }
    }

    /// Whether a peer may have another model of processor.
    pub fn allows_other_cpu(&self) -> bool {
        self.allows_other_cpu
    }

    /// The name of the virtual machine. The arbiter's register has the same name.
    pub fn vm(&self) -> &str {
        &self.vm
    }

    /// The random number of this process. It identifies the process at the arbiter.
    pub fn host(&self) -> u64 {
        self.host
    }

    /// The host's name, for people.
    pub fn host_name(&self) -> &str {
        &self.host_name
    }

    /// The kind of processor. See [`cpus_match`].
    pub fn cpu(&self) -> &str {
        &self.cpu
    }

    /// The address of this process's console port, `HOST:PORT`, if it has told one.
    pub fn control(&self) -> Option<&str> {
        self.control.as_deref()
    }

    /// This host's claim on a generation that it does not share.
    pub fn claim(&self, generation: u64) -> Claim {
        let (host_name, control) = (self.host_name.clone(), self.control.clone());
        Claim { generation, host: self.host, host_name, shared_with: None, control }
    }
}

/// What an output of a machine waits for, if storage nodes keep its log (`docs/internals/machine-log.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub enum ReleaseOn {
    /// The backup has its entry. The storage nodes may lack it.
    Backup,
    /// A quorum of storage nodes has its entry. The backup may lack it, and gets it from them.
    Quorum,
    /// Both have it.
    Both,
}

impl fmt::Display for ReleaseOn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReleaseOn::Backup => "backup",
            ReleaseOn::Quorum => "quorum",
            ReleaseOn::Both => "both",
        })
    }
}

impl std::str::FromStr for ReleaseOn {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let all = [ReleaseOn::Backup, ReleaseOn::Quorum, ReleaseOn::Both];
        all.into_iter().find(|on| on.to_string() == text).ok_or("this must be `backup`, `quorum` or `both`")
    }
}

/// How a backup gets the state of the guest.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, bincode::Encode, bincode::Decode,
)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// It gets the log, and replays the guest's execution.
    #[default]
    Replay,
    /// It gets checkpoints, and does not run the guest.
    Checkpoint {
        /// The time from one checkpoint to the next, ms. 0: [`ON_DEMAND`](Method::ON_DEMAND).
        every_ms: u64,
    },
}

impl Method {
    /// A checkpoint as soon as an output waits, and seldom when none does.
    pub const ON_DEMAND: Method = Method::Checkpoint { every_ms: 0 };
    /// The usual time between two checkpoints, ms.
    pub(crate) const EVERY_MS: u64 = 50;
    /// The times that a user may choose, ms. A checkpoint itself takes a millisecond.
    const ALLOWED_MS: RangeInclusive<u64> = 5..=1000;
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Method::Replay => f.write_str("replay"),
            &Self::ON_DEMAND => f.write_str("checkpoint=on-demand"),
            Method::Checkpoint { every_ms } => write!(f, "checkpoint={every_ms}"),
        }
    }
}

impl std::str::FromStr for Method {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=').unwrap_or((text, "")) {
            ("replay", "") => Ok(Method::Replay),
            ("checkpoint", "") => Ok(Method::Checkpoint { every_ms: Self::EVERY_MS }),
            ("checkpoint", "on-demand") => Ok(Self::ON_DEMAND),
            ("checkpoint", every) => match every.parse() {
                Ok(every_ms) if Self::ALLOWED_MS.contains(&every_ms) => Ok(Method::Checkpoint { every_ms }),
                _ => Err("the time between two checkpoints must be 5 to 1000 ms, or `on-demand`"),
            },
            _ => Err("this must be `replay`, `checkpoint`, `checkpoint=MS` or `checkpoint=on-demand`"),
        }
    }
}

/// The protocol's parameters. The backup takes over the heartbeat, the time-out, the method and the machine log of its
/// primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Settings {
    /// Time between two heartbeats, ns. With a time-out of 1 s or more, it grows to 200 ms while the guest is idle.
    pub heartbeat_ns: u64,
    /// Silence after which the peer is suspected to have failed, ns.
    pub timeout_ns: u64,
    /// Pause before asking the arbiter again, and before the backup connects again, ns.
    pub retry_ns: u64,
    /// Bytes of log that may be unacknowledged before the primary's vCPU is stalled.
    pub window_bytes: u64,
    /// Bytes of log that may be unexecuted at the backup before the primary's vCPU is stalled. With checkpoints: bytes
    /// of log since the last one that the primary keeps.
    pub backlog_bytes: u64,
    /// Execution lag above which the primary is slowed down, ns.
    pub lag_limit_ns: u64,
    /// Primary: start the guest without waiting for a backup.
    pub start_alone: bool,
    /// Primary: claim the first generation only if the register holds this one (0: if it is empty), and stop otherwise.
    /// `None`: claim the generation after the one that the register holds.
    pub only_after: Option<u64>,
    /// Primary: if the register is empty, claim the generation after this one. Removed VMs have used up the others.
    pub starts_after: u64,
    /// How the backup gets the state of the guest. With checkpoints, the guest has to start alone.
    pub method: Method,
    /// Storage nodes keep the machine's log, and outputs wait for this. `None`: there is only the backup.
    pub machine_log: Option<ReleaseOn>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            heartbeat_ns: 20_000_000,
            timeout_ns: 200_000_000,
            retry_ns: 100_000_000,
            window_bytes: 4 << 20,
            backlog_bytes: 64 << 20,
            lag_limit_ns: 100_000_000,
            start_alone: false,
            only_after: None,
            starts_after: 0,
            method: Method::Replay,
            machine_log: None,
        }
    }
}

impl Settings {
    /// How long the peer may take for a step that can last longer than the time-out, ns: to build the machine when a
    /// backup joins, and to take over in a planned switch.
    pub(crate) fn patience_ns(&self) -> u64 {
        self.timeout_ns.saturating_mul(5)
    }

    /// How much further apart heartbeats are while the guest is idle, ns. Five of them still fit into the time-out.
    fn idle_slack_ns(&self) -> u64 {
        const IDLE_HEARTBEAT_NS: u64 = 200_000_000;
        if self.timeout_ns >= 5 * IDLE_HEARTBEAT_NS { IDLE_HEARTBEAT_NS.saturating_sub(self.heartbeat_ns) } else { 0 }
    }

    /// Whether a pair can work with these times: the heartbeat is above zero, and the time-out has room for two of
    /// them.
    pub fn times_are_sane(heartbeat_ns: u64, timeout_ns: u64) -> bool {
        heartbeat_ns > 0 && timeout_ns / 2 >= heartbeat_ns
    }
}

/// Why a replica gave up its peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Suspicion {
    /// Nothing was received for this long. Either the peer has failed, or this process was stopped.
    Silence {
        /// The silence by this host's clock, ns.
        silence_ns: u64,
    },
    /// The connection was closed.
    Closed,
    /// The backup's execution differs from the log.
    Diverged {
        /// The entry at which it differs.
        entry: u64,
        /// The first difference, for people.
        text: Box<str>,
    },
    /// The peer refused to continue.
    Refused(Refusal),
    /// The peer said goodbye.
    Left(Goodbye),
    /// The backup was asked to take over and did not do it in time.
    NotTaken,
    /// The guest has ended, and there was too much log since the last checkpoint to keep it for the backup.
    LogDropped,
    /// The peer broke the protocol.
    Violation(Violation),
}

impl Suspicion {
    /// The fault that the backup has reported, if any.
    pub fn backup_fault(&self) -> Option<message::BackupFault> {
        let Suspicion::Diverged { text, .. } = self else { return None };
        Some(message::BackupFault::decode(text))
    }
}

/// How the peer broke the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// A message that is not allowed in the current state.
    Unexpected(message::Kind),
    /// An acknowledgement of entries that were never sent, or of fewer entries than before.
    Acknowledged {
        /// Entries acknowledged.
        received: u64,
        /// Entries in the log.
        appended: u64,
    },
    /// Outputs were sent before their entries were acknowledged.
    Released {
        /// Entries whose outputs were sent.
        released: u64,
        /// Entries acknowledged.
        acknowledged: u64,
    },
    /// Entries that do not follow the previous ones.
    Gap {
        /// Number that the next entry must have.
        expected: u64,
        /// Number that it had.
        found: u64,
    },
    /// A message with a generation that is over or has not begun.
    Generation {
        /// The kind of message.
        kind: message::Kind,
        /// The generation that it should have carried; 0: none.
        expected: u64,
        /// The generation that it carried.
        found: u64,
    },
}

impl fmt::Display for Suspicion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Suspicion::Silence { silence_ns } => write!(f, "nothing received for {} ms", silence_ns / 1_000_000),
            Suspicion::Closed => write!(f, "the connection was closed"),
            Suspicion::Diverged { entry, text } => write!(f, "the standby diverged at entry {entry}: {text}"),
            Suspicion::Refused(refusal) => write!(f, "the other host refused: {refusal}"),
            Suspicion::Left(Goodbye::Ended { entries }) => write!(f, "the guest ended after {entries} entries"),
            Suspicion::Left(Goodbye::Operator) => write!(f, "the other host was stopped by its operator"),
            Suspicion::NotTaken => write!(f, "it did not take over in time"),
            Suspicion::LogDropped => write!(f, "the guest ended too long after its last checkpoint"),
            Suspicion::Violation(violation) => write!(f, "the other host violated the protocol: {violation}"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Unexpected(kind) => write!(f, "unexpected {kind:?}"),
            Violation::Acknowledged { received, appended } => {
                write!(f, "it acknowledged {received} entries of {appended}")
            }
            Violation::Released { released, acknowledged } => {
                write!(f, "it released the outputs of {released} entries, but only {acknowledged} were acknowledged")
            }
            Violation::Gap { expected, found } => write!(f, "received entry {found} instead of {expected}"),
            Violation::Generation { kind, expected, found } if found < expected => {
                write!(f, "{kind:?} of the old generation {found}: this is {expected}")
            }
            Violation::Generation { kind, expected, found } => {
                write!(f, "{kind:?} of the unknown generation {found}: this is {expected}")
            }
        }
    }
}

/// Why a replica has stopped for good.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StopReason {
    /// The guest ended, and all its outputs have left.
    Ended,
    /// Another host won the generation, so this one must not continue.
    Lost {
        /// The generation that this replica claimed.
        generation: u64,
        /// Who holds the register.
        holder: Claim,
    },
    /// A host with a later generation has taken over the shared storage, so this one must not continue.
    Fenced {
        /// The generation that this replica holds.
        generation: u64,
        /// The generation that has taken over the storage.
        newer: u64,
    },
    /// The peer refused this replica.
    Refused(Refusal),
    /// This replica refused its peer.
    Mismatch(Refusal),
    /// This backup's execution differs from the log.
    Diverged {
        /// The entry at which it differs.
        entry: u64,
        /// The first difference, for people.
        text: Box<str>,
    },
    /// The operator asked for it.
    Operator,
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StopReason::Ended => write!(f, "the guest has ended"),
            StopReason::Lost { generation, holder } if holder.is_placeholder() || holder.generation < *generation => {
                write!(f, "lost generation {generation} at the arbiter: its VM was removed")
            }
            StopReason::Lost { generation, holder } => write!(
                f,
                "lost generation {generation} at the arbiter: host {} ({:016x}) holds generation {}",
                holder.host_name, holder.host, holder.generation
            ),
            StopReason::Fenced { generation, newer } => write!(
                f,
                "lost the machine: another host has taken over its storage (this host has generation {generation}, and \
                 the newest is {newer}), and this one has changed nothing there since"
            ),
            StopReason::Refused(refusal) => write!(f, "the other host refused: {refusal}"),
            StopReason::Mismatch(refusal) => write!(f, "the two hosts do not match: {refusal}"),
            StopReason::Diverged { entry, text } => write!(f, "diverged at entry {entry}: {text}"),
            StopReason::Operator => write!(f, "stopped by the operator"),
        }
    }
}

#[cfg(test)]
mod unit_tests;
