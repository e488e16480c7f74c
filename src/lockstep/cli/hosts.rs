//! `lockstep hosts`: lists the hosts of a cluster.

use std::process::ExitCode;

use lockstep_cluster::state::reader::read_current;
use lockstep_health::json::host_json;
use lockstep_hypervisor::process::runtime;

use super::args::cluster::ClusterArgs;
use super::tables::cluster::hosts_table;

/// List the hosts of a cluster: those with an agent, a primary or a standby.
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
    let view = runtime()?.block_on(read_current(&args.cluster.arbiter))?;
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
