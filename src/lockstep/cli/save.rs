//! `lockstep save`: saves the last stretch of a VM's run.

use std::process::ExitCode;
use std::time::Duration;

use lockstep_hypervisor::console_port::wire::Command;

use super::args::hosts::{Hosts, operate};

/// How long a host may take to write a recording, with all of the guest's memory.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Save what a VM has kept of its run (`--keep-last`) as a recording, for `lockstep debug`.
///
/// The recording stays on the host that has kept it, which in a pair is mostly the standby.
#[derive(Clone, Debug, clap::Args)]
pub struct SaveArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Runs `lockstep save`.
pub fn run(args: SaveArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Save, TIMEOUT)
}
