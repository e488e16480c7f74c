//! `lockstep stats`: shows what VMs use, live.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use lockstep_admin::lookup::{Access, Listing};
use lockstep_hypervisor::process::runtime;

use super::args::hosts::LookupArgs;
use super::tables::usage::{stats_row, stats_table};

/// Watch the processor time, memory, network and disk that VMs use.
#[derive(Clone, Debug, clap::Args)]
pub struct StatsArgs {
    /// Only these VMs
    #[arg(value_name = "VM")]
    pub(super) names: Vec<String>,
    /// Also those that have ended
    #[arg(long, short)]
    pub(super) all: bool,
    /// Print the table once, and exit
    #[arg(long)]
    pub(super) no_stream: bool,
    #[arg(skip = Duration::from_secs(1))]
    pub(super) interval: Duration,
    #[command(flatten)]
    pub(super) lookup: LookupArgs,
}

/// Runs `lockstep stats`.
pub fn run(args: StatsArgs) -> anyhow::Result<ExitCode> {
    let clear_screen = if !args.no_stream && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
    runtime()?.block_on(async {
        loop {
            let table = table(&args).await?;
            super::print(&format!("{clear_screen}{table}"))?;
            if args.no_stream {
                return Ok(ExitCode::SUCCESS);
            }
            tokio::time::sleep(args.interval).await;
        }
    })
}

async fn table(args: &StatsArgs) -> anyhow::Result<String> {
    let (scope, mut table) = (args.lookup.scope(), stats_table());
    for name in &args.names {
        let found = scope.find(name, Access::Read).await?.observe().await?;
        let (listing, name) = found.with_context(|| format!("there is no VM `{name}` (lockstep vms)"))?;
        table.row(stats_row(&listing.seen, &name));
    }
    if args.names.is_empty() {
        let listings = match &scope.cluster {
            Some(arbiter) => vec![Listing::of_arbiter(arbiter).await?],
            None => scope.list_here(args.all).await?,
        };
        for listing in &listings {
            listing.names(args.all).for_each(|name| table.row(stats_row(&listing.seen, name)));
        }
    }
    Ok(table.to_string())
}
