//! `lockstep place`: moves a VM to other hosts.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::records::placement::{Placement, Wish};
use lockstep_cluster::scheduling::filter::{Fitting, Wanted};
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::writer::{Placing, Written};
use lockstep_cluster::state::{View, Vm};
use lockstep_operations::orders::{Managed, Until, order};

use super::args::cluster::ClusterArgs;

/// Move a running VM to other hosts, for example before maintenance.
///
/// Its state is transferred while it runs, and the roles change by a planned switch, so clients see a pause of some
/// milliseconds. The old standby leaves as soon as the new one has started. From then until the state has been
/// transferred, the VM is not protected. So move a VM only while everything else works.
///
/// The VM is moved once. After a later failure, the agents choose the best hosts again.
#[derive(Clone, Debug, clap::Args)]
pub struct PlaceArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The host that is to run the VM; by default the one that runs it now
    #[arg(long, value_name = "HOST", required_unless_present = "backup")]
    primary: Option<String>,
    /// The host for its standby; by default any suitable one
    #[arg(long, value_name = "HOST")]
    backup: Option<String>,
    /// Do not wait until the VM has moved
    #[arg(long)]
    no_wait: bool,
}

/// Runs `lockstep place`.
pub fn run(args: PlaceArgs) -> anyhow::Result<ExitCode> {
    let until = (!args.no_wait).then_some(Until::Moved);
    order(&args.cluster.arbiter, &args.vm, until, async |managed| write(&args, managed).await)
}

async fn write(args: &PlaceArgs, managed: &Managed) -> anyhow::Result<Written> {
    let name = &args.vm;
    let (spec, placement) = managed.specified(name)?;
    let view = managed.view()?;
    let vm = &view.vms[name];
    let wish = check(args, &view, vm)?;
    let placement = placement.context("the agents have not placed it yet: try again in a moment")?;
    let wanted = Placement { wish: Some(wish), note: None, ..placement.is };
    let placing = Placing {
        vm: name,
        instead_of: Some(placement.version),
        spec_version: spec.version,
        placement: &wanted,
        added: BTreeMap::new(),
    };
    Ok(managed.writer.place(&placing).await?)
}

/// Checks whether the requested placement is possible.
fn check(args: &PlaceArgs, view: &View, vm: &Vm) -> anyhow::Result<Wish> {
    let name = &args.vm;
    let spec = &vm.spec.as_ref().context("it is not managed by the agents")?.is;
    let Some(runner) = vm.runner() else { bail!("no host runs `{name}` at the moment (lockstep vms)") };
    ensure!(spec.standbys > 0, "`{name}` has no standby, which a move needs: lockstep protect {name} --backups 1");
    let primary = args.primary.clone().unwrap_or_else(|| runner.host.clone());
    if args.backup.as_ref() == Some(&primary) {
        bail!("the primary and its standby cannot be on the same host, {primary}");
    }
    let times = Times::default();
    let fitting = Fitting { view, times: &times };
    for host in std::iter::once(&primary).chain(&args.backup) {
        let has_part = vm.replicas.iter().any(|replica| replica.host == *host);
        let known = view.hosts.get(host).is_some_and(|host| host.record.is_some());
        if !has_part || !known {
            let wanted = Wanted { vm: name, spec, other: None };
            fitting.fits(&wanted, host).with_context(|| format!("`{name}` cannot be moved to {host}"))?;
        }
    }
    Ok(Wish { primary, standby: args.backup.clone() })
}
