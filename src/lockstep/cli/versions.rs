//! `lockstep versions`: lists the processes of a cluster with their versions.

use std::process::ExitCode;

use lockstep_cluster::state::View;
use lockstep_cluster::state::reader::read_current_over;
use lockstep_health::versions::{Kind, ProcessVersion};
use lockstep_health::{kernels, versions};
use lockstep_hypervisor::process::runtime;
use lockstep_transport::program_version;
use serde_json::json;

use super::args::cluster::ClusterArgs;
use super::tables::Table;
use super::volume::CatalogueArgs;

/// List the version of each arbiter, agent, storage node, primary and standby of a cluster.
///
/// A process keeps its version when the program's file is replaced. So this shows what an upgrade has left to do.
///
/// A Linux program keeps its kernel until its VM boots again. The VMs that an older release has booted are named below
/// the table, with the command that restarts them.
#[derive(Clone, Debug, clap::Args)]
pub struct VersionsArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    json: bool,
}

/// Runs `lockstep versions`.
pub fn run(args: VersionsArgs) -> anyhow::Result<ExitCode> {
    let (runtime, own) = (runtime()?, program_version());
    let (view, all) = runtime.block_on(ask(&args.cluster))?;
    let guests = runtime.block_on(kernels::ask(&view));
    if args.json {
        let line = |process: &ProcessVersion| {
            let mut object = json!(process);
            object["release"] = json!(process.release());
            let vm = process.name.as_ref().filter(|_| matches!(process.kind, Kind::Primary | Kind::Standby));
            let booted_by = vm.and_then(|vm| guests.get(vm));
            object["booted_by"] = json!(booted_by.and_then(|it| it.text()));
            object["needs_restart"] = json!(booted_by.and_then(|it| it.is_older_than(own)));
            format!("{object}\n")
        };
        super::print(&all.iter().map(line).collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut table = Table::new(["PROCESS", "NAME", "HOST", "VERSION", "RELEASE"]);
    for process in &all {
        let ProcessVersion { kind, name, host, version } = process.clone();
        let (name, version) = (name.unwrap_or_else(|| "-".into()), version.unwrap_or_else(|| "unreachable".into()));
        table.row([kind.as_str().into(), name, host, version, process.release().unwrap_or("-").into()]);
    }
    let same = all.iter().filter(|process| process.version.as_deref() == Some(own)).count();
    super::print(&format!("{table}{same} of {} run the version of this command, {own}\n", all.len()))?;
    let advice = guests.iter().filter_map(|(vm, booted_by)| kernels::advice(&view, vm, booted_by, own));
    let outdated = all.iter().filter_map(|process| Some(process.check_release().err()?.to_string()));
    super::print(&advice.chain(outdated).map(|line| line + "\n").collect::<String>())?;
    Ok(ExitCode::SUCCESS)
}

async fn ask(cluster: &ClusterArgs) -> anyhow::Result<(View, Vec<ProcessVersion>)> {
    let sessions = cluster.open()?;
    let view = read_current_over(&sessions).await?;
    let mut all = versions::of_records(&view);
    let catalogue = CatalogueArgs { arbiter: cluster.arbiter.clone() }.read().await?.newest();
    all.extend(versions::of_servers(cluster.arbiter.servers(), &catalogue.catalogue).await);
    all.sort();
    Ok((view, all))
}
