//! `lockstep resume`: resumes a paused guest.

use std::process::ExitCode;

use lockstep_hypervisor::console_port::wire::Command;

use super::shared::operate::{PATIENCE, operate};
use super::shared::remote::Hosts;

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
