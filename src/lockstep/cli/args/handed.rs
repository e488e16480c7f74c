//! The options by which an agent hands a launch to its replica.

use anyhow::Context;
use lockstep_hypervisor::host::control::ReplicaSettings;
use lockstep_hypervisor::host::pair_settings::PairSettings;
use lockstep_spec::launch::Launch;

/// See the module.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct HandedArgs {
    /// Standard input has the guest, its devices and its protection, in place of their options.
    #[arg(long, hide = true, conflicts_with_all = ["root", "disk", "net", "publish"])]
    launch_on_stdin: bool,
    /// The VM's possible hosts may have different processors.
    #[arg(long, hide = true)]
    mixed_hosts: bool,
    /// Some of them run the previous release.
    #[arg(long, hide = true)]
    older_hosts: bool,
    /// All of them can restore a VM that exchanges early packets.
    #[arg(long, hide = true)]
    early_packets: bool,
}

impl HandedArgs {
    pub fn settings(&self, pair: PairSettings) -> ReplicaSettings {
        ReplicaSettings {
            pair,
            has_mixed_hosts: self.mixed_hosts,
            has_older_restorer: self.older_hosts,
            allows_early_packets: self.early_packets,
        }
    }

    /// The launch of the agent, or else that of the options.
    pub fn launch_or(&self, of_options: impl FnOnce() -> anyhow::Result<Launch>) -> anyhow::Result<Launch> {
        if self.launch_on_stdin { Launch::read(std::io::stdin()).context("--launch-on-stdin") } else { of_options() }
    }
}
