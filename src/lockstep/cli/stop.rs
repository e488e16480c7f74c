//! `lockstep stop`: ends guests, by themselves or by force.

use std::process::ExitCode;
use std::time::Duration;

use lockstep_hypervisor::process::{GRACE, runtime};
use lockstep_hypervisor::units;

use super::args::hosts::{LookupArgs, machine};
use super::several::{report, worse};

/// Stop VMs, each on both hosts of its pair.
///
/// A Linux program first gets SIGTERM, and some time to end by itself.
#[derive(Clone, Debug, clap::Args)]
pub struct StopArgs {
    /// Names of the VMs, or the console ports of their hosts
    #[arg(value_name = "VM|ADDR", required = true, value_parser = machine)]
    machines: Vec<String>,
    /// Seconds until a program that does not end by itself is stopped; 0: at once; -1: never
    #[arg(long, short = 't', aliases = ["time", "timeout"], value_name = "SECONDS", value_parser = grace)]
    #[arg(allow_negative_numbers = true, default_value = &*GRACE.as_secs().to_string().leak())]
    grace: Duration,
    #[command(flatten)]
    lookup: LookupArgs,
}

fn grace(text: &str) -> Result<Duration, String> {
    if text == "-1" { Ok(Duration::MAX) } else { units::duration(text) }
}

/// Runs `lockstep stop`.
pub fn run(args: StopArgs) -> anyhow::Result<ExitCode> {
    let mut results = runtime()?.block_on(args.lookup.scope().stop(&args.machines, args.grace));
    if results.len() == 1 {
        return results.remove(0);
    }
    Ok(results.into_iter().map(|result| result.unwrap_or_else(report)).fold(ExitCode::SUCCESS, worse))
}
