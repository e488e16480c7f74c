//! `lockstep resume`: resumes a paused guest.

use std::process::ExitCode;

use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::PATIENCE;

use super::args::hosts::{Hosts, operate};

/// Resume a paused guest.
#[derive(Clone, Debug, clap::Args)]
pub struct ResumeArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Runs `lockstep resume`.
pub fn run(args: ResumeArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Resume, PATIENCE)
}
