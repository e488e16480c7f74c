//! `lockstep vms`: lists the VMs of a cluster.

use std::process::ExitCode;

use lockstep_cluster::health::json::assessed_vm_json;
use lockstep_cluster::health::look_and_assess;
use lockstep_hypervisor::process::runtime;

use super::args::cluster::ClusterArgs;
use super::tables::cluster::{assessed_vms_table, findings};

/// List the VMs of a cluster: their hosts, their protection, and the lag of their backups.
///
/// The list comes from the arbiter, the figures from the hosts themselves. A host that does not answer is shown as
/// unreachable.
#[derive(Clone, Debug, clap::Args)]
pub struct VmsArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    json: bool,
}

/// Runs `lockstep vms`.
pub fn run(args: VmsArgs) -> anyhow::Result<ExitCode> {
    let (seen, health) = runtime()?.block_on(look_and_assess(&args.cluster.arbiter))?;
    if args.json {
        let lines = health.vms.keys().map(|name| format!("{}\n", assessed_vm_json(&seen, &health, name)));
        super::print(&lines.collect::<String>())?;
    } else if health.vms.is_empty() {
        note!("no VMs are known to {}", args.cluster.arbiter);
    } else {
        let addresses = String::from_iter(seen.addresses.iter().map(|(name, ip)| format!("{name}: at {ip}\n")));
        let verified = seen.pairs.iter().filter(|(_, pair)| pair.verifies_outputs);
        let verified =
            String::from_iter(verified.map(|(name, _)| format!("{name}: its backup verifies its outputs\n")));
        super::print(&format!(
            "{}{addresses}{verified}{}",
            assessed_vms_table(&seen.view, &seen.figures, &health),
            findings(&health)
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}
