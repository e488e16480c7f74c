//! `lockstep hosts`: lists the hosts of a cluster.

use std::process::ExitCode;

use super::shared::cluster::{ClusterArgs, host_json, hosts_table, look};
use crate::process::runtime;

/// List the hosts of a cluster: those with a running agent, and those with a primary or backup of a VM.
#[derive(Clone, Debug, clap::Args)]
pub struct HostsArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    json: bool,
}

/// Runs `lockstep hosts`.
pub fn run(args: HostsArgs) -> anyhow::Result<ExitCode> {
    let view = runtime()?.block_on(look(&args.cluster))?;
    if args.json {
        let lines = view.hosts.iter().map(|(name, host)| format!("{}\n", host_json(name, host)));
        super::print(&lines.collect::<String>())?;
    } else if view.hosts.is_empty() {
        note!("no hosts are known to {}", args.cluster.arbiter);
    } else {
        super::print(&hosts_table(&view).to_string())?;
    }
    Ok(ExitCode::SUCCESS)
}
