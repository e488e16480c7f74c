//! `lockstep pause`: pauses a guest.

use std::process::ExitCode;

use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::PATIENCE;

use super::args::hosts::{Hosts, operate};

/// Pause a guest, on both hosts of a pair at the same execution point. Its clock stops as well.
#[derive(Clone, Debug, clap::Args)]
pub struct PauseArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Runs `lockstep pause`.
pub fn run(args: PauseArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Pause, PATIENCE)
}
