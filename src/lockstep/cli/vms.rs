//! `lockstep vms`: lists the VMs of a cluster.

use std::process::ExitCode;

use super::shared::cluster::{ClusterArgs, advices, look_and_ask, vm_json, vms_table};
use crate::process::runtime;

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
    let (view, figures) = runtime()?.block_on(look_and_ask(&args.cluster))?;
    if args.json {
        let lines = view.vms.iter().map(|(name, vm)| format!("{}\n", vm_json(&view, name, vm, &figures)));
        super::print(&lines.collect::<String>())?;
    } else if view.vms.is_empty() {
        note!("no VMs are known to {}", args.cluster.arbiter);
    } else {
        super::print(&format!("{}{}", vms_table(&view, &figures), advices(&view)))?;
    }
    Ok(ExitCode::SUCCESS)
}
