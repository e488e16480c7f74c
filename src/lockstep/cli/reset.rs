//! `lockstep reset`: reboots a guest.

use std::process::ExitCode;

use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::PATIENCE;

use super::args::hosts::{Hosts, operate};

/// Reboot a machine, on both hosts of a pair at the same execution point.
#[derive(Clone, Debug, clap::Args)]
pub struct ResetArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Runs `lockstep reset`.
pub fn run(args: ResetArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Reset, PATIENCE)
}
