//! `lockstep unprotect`: has the agents remove the standby of a VM.

use std::process::ExitCode;

use lockstep_hypervisor::process::runtime;
use lockstep_operations::orders::{Managed, Until, order};
use lockstep_spec::VmSpec;

use super::args::cluster::ClusterArgs;

/// Remove the standby of a VM. The VM continues to run without protection.
///
/// `lockstep protect VM --backups 1` starts a standby again. To stop a VM, use `lockstep stop VM`. To stop only its
/// management by the agents, use `lockstep forget VM`.
#[derive(Clone, Debug, clap::Args)]
pub struct UnprotectArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Keep the standby, and only end the VM's management by the agents. Unlike `lockstep forget`, this also keeps the
    /// generation and the events of a VM that does not run
    #[arg(long)]
    forget: bool,
    /// Do not wait until the standby is gone
    #[arg(long)]
    no_wait: bool,
}

/// Runs `lockstep unprotect`.
pub fn run(args: UnprotectArgs) -> anyhow::Result<ExitCode> {
    if args.forget {
        let unspecify = async |managed: &Managed| {
            let (spec, placement) = managed.specified(&args.vm)?;
            Ok(managed.writer.unspecify(&args.vm, spec.version, placement.map(|placement| placement.version)).await?)
        };
        runtime()?.block_on(async {
            Managed::open(&args.cluster.arbiter).await?.remove(&args.vm, |vm| vm.spec.is_some(), unspecify).await
        })?;
        super::print(&format!("{}: forgotten; its processes keep running, without management\n", args.vm))?;
        return Ok(ExitCode::SUCCESS);
    }
    let until = (!args.no_wait).then_some(Until::AsSpecified);
    order(&args.cluster.arbiter, &args.vm, until, async |managed| {
        let (spec, _) = managed.specified(&args.vm)?;
        let alone = VmSpec { standbys: 0, ..spec.is };
        Ok(managed.writer.specify(&args.vm, (&alone, Some(spec.version)), None).await?)
    })
}
