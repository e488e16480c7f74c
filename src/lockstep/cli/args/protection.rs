//! The options of `primary`, `backup`, `protect` and `restore` for how a VM is protected.

use std::time::Duration;

use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::units;
use lockstep_replication::{Method, ReleaseOn};
use lockstep_spec::protection::MachineLog;

/// What the outputs of a VM wait for, if storage nodes keep its log.
#[derive(Clone, Debug, clap::Args)]
pub struct ReleaseArgs {
    /// What an output waits for if storage nodes keep the VM's log: `backup`, `quorum` (of the nodes) or, by default,
    /// `both`
    ///
    /// With `backup`, a VM that is restored from its log may lack its last moments. This is not possible with a disk,
    /// which could be newer than the VM.
    #[arg(long, value_name = "WHAT")]
    release_on: Option<ReleaseOn>,
}

impl ReleaseArgs {
    /// What an output waits for.
    pub fn release_on(&self) -> ReleaseOn {
        self.release_on.unwrap_or(MachineLog::RELEASE_ON)
    }

    /// The same, if the option was given.
    pub fn given(&self) -> Option<ReleaseOn> {
        self.release_on
    }
}

/// When a host makes the snapshots of a VM whose log storage nodes keep.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct SnapshotArgs {
    /// If storage nodes keep the VM's log: store a snapshot there whenever the guest has computed for this time; 0: leave
    /// that to the nodes
    ///
    /// A restore replays the log since the last snapshot, which takes about as long. An idle guest gets almost none.
    #[arg(long, value_name = "TIME", value_parser = units::duration, default_value = "20s")]
    snapshot_after: Duration,
}

impl SnapshotArgs {
    /// Tells the host.
    pub(in crate::cli) fn apply(&self, host: &HostControl) {
        if !self.snapshot_after.is_zero() {
            host.make_snapshots_after(self.snapshot_after);
        }
    }
}

/// Parses `--protect`, whose time may have a unit.
pub fn method(text: &str) -> Result<Method, &'static str> {
    let in_ms = text.strip_prefix("checkpoint=").and_then(|time| units::milliseconds(time).ok());
    in_ms.map_or_else(|| text.parse(), |ms| format!("checkpoint={ms}").parse())
}
