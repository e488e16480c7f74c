//! The options that limit a VM's process.

use clap::builder::FalseyValueParser;
use lockstep_hypervisor::host::limits::{Limits, Writes};

use super::own_cluster::volume_arbiter;

/// Options of all commands that run a VM.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct LimitArgs {
    /// Go on as this user of the host as soon as everything is open (as root). By default, a process that root starts
    /// takes a user ID of its own, but still reads files as root. A FUSE mount without `allow_other` needs
    /// `--run-as root`
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// Limit neither the system calls of this process nor where it writes, to find out whether the limits cause a
    /// problem. Someone who breaks out of the guest can then start programs on this host
    #[arg(long, env = "LOCKSTEP_NO_SECCOMP", value_parser = FalseyValueParser::new())]
    no_seccomp: bool,
}

impl LimitArgs {
    /// Call this before the process starts a thread.
    pub fn begin(&self, writes: Writes) -> anyhow::Result<()> {
        let of_volume = writes.disk.map(|disk| volume_arbiter(disk, writes.arbiter)).transpose()?.flatten();
        self.limits().begin(writes, of_volume.as_ref())
    }

    /// See [`Limits::user_id`].
    pub fn user_id(&self) -> Option<u32> {
        self.limits().user_id()
    }

    /// See [`Limits::confine`].
    pub fn confine(&self, has_tap: bool) -> anyhow::Result<()> {
        self.limits().confine(has_tap)
    }

    fn limits(&self) -> Limits {
        Limits::new(self.run_as.clone(), self.no_seccomp)
    }
}
