//! `lockstep switch`: exchanges the roles of a pair.

use std::process::ExitCode;

use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::SWITCH_PATIENCE;

use super::args::hosts::{Hosts, operate};

/// Swap the roles of a pair: the standby becomes the primary, and the primary its standby.
///
/// The guest's connections stay open, and clients see a pause of some milliseconds. Before maintenance of a host,
/// switch, and then stop the standby there.
#[derive(Clone, Debug, clap::Args)]
pub struct SwitchArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Runs `lockstep switch`.
pub fn run(args: SwitchArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Switch, SWITCH_PATIENCE)
}
