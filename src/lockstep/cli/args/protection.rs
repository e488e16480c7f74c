//! The options of `primary`, `protect` and `restore` for how a VM is protected.

use lockstep_replication::{Method, ReleaseOn};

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
        self.release_on.unwrap_or(ReleaseOn::Both)
    }

    /// The same, if the option was given.
    pub fn given(&self) -> Option<ReleaseOn> {
        self.release_on
    }
}

/// Parses `--protect`, whose time may have a unit.
pub fn method(text: &str) -> Result<Method, &'static str> {
    let in_ms = text.strip_prefix("checkpoint=").and_then(|time| lockstep_hypervisor::units::milliseconds(time).ok());
    in_ms.map_or_else(|| text.parse(), |ms| format!("checkpoint={ms}").parse())
}
