//! `lockstep vms`: lists the VMs of a cluster, or of this machine.

use std::process::ExitCode;

use lockstep_admin::lookup::Listing;
use lockstep_health::Subject;
use lockstep_hypervisor::output::visible;
use lockstep_hypervisor::process::runtime;

use super::args::hosts::LookupArgs;
use super::tables::cluster::{findings, vms_table};
use super::tables::{Table, summary};

/// List the VMs of a cluster, or else of this machine: their state, image, ports and uptime.
///
/// A cluster's list comes from the arbiter, the figures from the hosts themselves. A host that does not answer is shown
/// as unreachable.
#[derive(Clone, Debug, clap::Args)]
pub struct VmsArgs {
    /// Also this machine's VMs that have ended, or that are not the cluster's
    #[arg(long, short)]
    all: bool,
    /// Print only names: without --all, of the VMs that have not ended. In a cluster, only the cluster's
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    lookup: LookupArgs,
}

/// Runs `lockstep vms`.
pub fn run(args: VmsArgs) -> anyhow::Result<ExitCode> {
    let (scope, runtime) = (args.lookup.scope(), runtime()?);
    if let Some(arbiter) = &scope.cluster {
        let listing = runtime.block_on(Listing::of_arbiter(arbiter))?;
        let vms = Vec::from_iter(listing.names(args.all || !args.quiet).map(|name| (&listing, name)));
        match args.for_programs(&vms) {
            Some(lines) => super::print(&lines)?,
            None if vms.is_empty() => note!("no VMs are known to {arbiter}"),
            None => super::print(&of_cluster(&listing))?,
        }
        // Names are fed to `stop` and `rm`, for which they mean the cluster's VMs.
        if args.quiet || !args.all {
            return Ok(ExitCode::SUCCESS);
        }
    }
    let listings = runtime.block_on(scope.list_here(args.all))?;
    let vms = Vec::from_iter(listings.iter().flat_map(|it| it.names(args.all).map(move |name| (it, name))));
    match args.for_programs(&vms) {
        Some(lines) => super::print(&lines)?,
        None if scope.cluster.is_none() => super::print(&of_this_machine(&vms))?,
        None if vms.is_empty() => {}
        None => super::print(&format!("\nOn this machine (--local):\n{}", of_this_machine(&vms)))?,
    }
    Ok(ExitCode::SUCCESS)
}

impl VmsArgs {
    /// The lines of `--json` or `--quiet`.
    fn for_programs(&self, vms: &[(&Listing, &str)]) -> Option<String> {
        let lines = vms.iter().map(|(it, name)| if self.json { it.json(name).to_string() } else { visible(name) });
        (self.json || self.quiet).then(|| lines.map(|line| line + "\n").collect())
    }
}

fn of_cluster(listing: &Listing) -> String {
    let Listing { seen, health, .. } = listing;
    let summaries = summary::columns(listing.names(true).map(|name| (listing, name)));
    let table: Table<13> = vms_table(&seen.view, &seen.figures, health).beside(summaries);
    let addresses = String::from_iter(seen.addresses.iter().map(|(name, ip)| format!("{name}: at {ip}\n")));
    let verified = seen.pairs.iter().filter(|(_, pair)| pair.verifies_outputs);
    let verified = String::from_iter(verified.map(|(name, _)| format!("{name}: its standby verifies its outputs\n")));
    format!("{table}{addresses}{verified}{}", findings(health))
}

fn of_this_machine(vms: &[(&Listing, &str)]) -> String {
    let mut text = summary::table(vms).to_string();
    for &(Listing { seen, health, .. }, name) in vms {
        text.extend(seen.addresses.get(name).map(|ip| format!("{name}: at {ip}\n")));
        text.extend(health.about(Subject::Vm(name.into())).map(|finding| format!("{name}: {}\n", finding.problem)));
    }
    text
}
