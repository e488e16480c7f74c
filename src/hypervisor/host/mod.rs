//! Runs a machine on a host: connects the deterministic machine and the replication protocol to threads, files and
//! sockets.
//!
//! One thread (tokio) handles the logging channel, the console port and the protocol's timers; the vCPU thread runs the
//! guest. They exchange data through [`outgoing`] (primary), [`incoming`] (backup), the
//! [`HostEvents`](lockstep_machine::os::host_events::HostEvents) and the [`ConsoleBuffer`](crate::console::buffer::ConsoleBuffer).
#![allow(clippy::disallowed_methods, reason = "this module reads the host's clock")]

pub mod arbiter_client;
pub mod backends;
mod backup;
pub mod channel;
pub mod control;
mod driver;
pub mod events;
pub mod exit_report;
mod gathering;
pub mod guest;
pub mod images;
pub mod incoming;
pub mod limits;
pub mod log_copy;
pub mod machine_log;
pub mod name_in_use;
pub mod outgoing;
pub mod pair;
pub mod pair_settings;
mod primary;
mod relief;
pub mod replay;
mod report;
pub mod snapshot_maker;
pub mod solo;
mod state;
mod terms;
pub mod vcpu_thread;

use std::path::PathBuf;
use std::time::Duration;

use lockstep_machine::any::AnyError;
use lockstep_machine::machine::MachineError;
use lockstep_machine::machine::interface::{EndReason, Halt};
use lockstep_replication::StopReason;

use crate::disk::DiskError;

/// Time between two horizons. A backup computes as fast as its primary, so when it has reached one horizon it needs all
/// of this time for the way to the next. It therefore stays this far behind, unless the primary waits for it. Each
/// horizon wakes up both hosts.
pub const HORIZON_EVERY: Duration = Duration::from_micros(2500);

/// How a host of a pair ended.
#[derive(Debug)]
pub enum Outcome {
    /// The guest ended, live or in replay, and all its outputs have left.
    Ended(EndReason),
    /// The protocol stopped this host, for this reason.
    Stopped(StopReason),
}

/// The errors of a host.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// The machine cannot be created, or refuses a state.
    #[error(transparent)]
    Machine(#[from] AnyError),
    /// The running machine failed.
    #[error("the machine cannot go on")]
    Halt(#[from] Halt),
    /// The operating system refused something.
    #[error("cannot {what}")]
    System {
        /// What was attempted.
        what: &'static str,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// This host is not of the kind that booted the guest.
    #[error("{0}: a standby there may diverge (--allow-other-cpu accepts that, and `primary --any-cpu` makes it safe)")]
    OtherCpu(String),
    /// The guest has a network card, but this host has no network to connect it to.
    #[error("the guest has a network card: name this host's network device with --net, or use `--net user`")]
    NoNetwork,
    /// The guest leaves checksums and segmentation to its network card, but this host's network back end does not
    /// support that.
    #[error(
        "the guest's network card has offloads: use a TAP device here, too, or start the primary with --net \
             …,offload=off"
    )]
    NoOffloads,
    /// This host's network does not fit the guest.
    #[error(transparent)]
    Network(#[from] crate::net::NetError),
    /// The guest has a disk, but this host has no image for it.
    #[error("the guest has a disk: name this host's image with --disk")]
    NoDisk,
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The boot data exceeds its limits.
    #[error("the guest cannot be sent to a standby")]
    Boot(#[from] lockstep_machine::log::boot::BootError),
    /// The machine log cannot be used.
    #[error(transparent)]
    MachineLog(#[from] machine_log::MachineLogError),
    /// The last entries of a guest that was protected by checkpoints.
    #[error("the end of the log cannot be replayed")]
    Entries(#[from] lockstep_machine::log::stream::StreamError),
    /// The received state of a running guest cannot be restored.
    #[error(transparent)]
    Restore(#[from] crate::migration::target::RestoreError),
    /// An option needs the deterministic machine, but the guest has a stock kernel.
    #[error("cannot run a stock kernel (--kernel): {option} needs replay, and such a kernel cannot be replayed")]
    StockKernel {
        /// The option.
        option: &'static str,
    },
    /// No backup can verify this guest's outputs.
    #[error(
        "--verify-outputs needs a guest that was booted with it or with --any-cpu, and excludes --release-on quorum"
    )]
    CannotVerify,
}

impl From<MachineError> for HostError {
    fn from(error: MachineError) -> Self {
        HostError::Machine(error.into())
    }
}

/// How often to take a digest, and where to store a copy of the log.
#[derive(Clone, Debug)]
pub struct LogSettings {
    /// Time between digests, in nanoseconds.
    pub digest_every_ns: u64,
    /// File for a copy of the log; `None`: there is no copy.
    pub file: Option<PathBuf>,
    /// The copy is only needed if the execution diverges, and its file has no name until then. A backup that receives a
    /// running guest makes no such copy, because it would have to begin with all of the guest's memory.
    pub scratch: bool,
    /// Size at which the copy is given up, in bytes.
    pub limit_bytes: u64,
}

pub(crate) fn system(what: &'static str) -> impl FnOnce(std::io::Error) -> HostError {
    move |source| HostError::System { what, source }
}
