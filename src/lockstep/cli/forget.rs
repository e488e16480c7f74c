//! `lockstep forget`: removes a VM from the cluster's records.

use std::process::ExitCode;

use anyhow::ensure;
use lockstep_admin::lookup::Access;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::orders::Managed;
use lockstep_store::catalogue::Known;
use lockstep_store::layers;

use super::args::hosts::LookupArgs;

/// Remove a VM from the cluster's records, so that the agents no longer manage it.
///
/// A VM that runs continues to run, with its standby, and is listed until it ends. If the VM is down, its records are
/// deleted, and a host that comes back with it ends it. Its volumes and its machine log are kept, until `lockstep volume
/// delete` and `lockstep history VM --delete`.
#[derive(Clone, Debug, clap::Args)]
pub struct ForgetArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    lookup: LookupArgs,
}

/// Runs `lockstep forget`.
pub fn run(args: ForgetArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let managed = Managed::open(&args.lookup.scope().arbiter_of(&args.vm, Access::Manage).await?).await?;
        let (mut runs, mut spec) = (false, None);
        let remains = |vm: &Vm| vm.spec.is_some() || vm.replicas.is_empty();
        managed
            .remove(&args.vm, remains, async |managed| {
                let view = managed.view()?;
                let vm = managed.vm(&view, &args.vm)?;
                (runs, spec) = (!vm.replicas.is_empty(), vm.spec.clone());
                ensure!(vm.spec.is_some() || !runs, "`{}` runs and is not managed by an agent: stop it first", args.vm);
                Ok(managed.writer.forget(&view, &args.vm, vm).await?)
            })
            .await?;
        let rest = if runs { "; its processes keep running, without management" } else { "" };
        super::print(&format!("{}: forgotten{rest}\n", args.vm))?;
        if let Some(spec) = spec.map(|spec| spec.is).filter(|_| !runs) {
            let known = Known::read(lockstep_arbiter::catalogue::open(&managed.arbiter)?).await?;
            layers::delete(&known, &args.vm).await?;
            for volume in spec.volumes() {
                note!("its volume stays, until: lockstep volume delete {volume}");
            }
            if spec.log.is_some() {
                note!("its machine log stays, until: lockstep history {} --delete", args.vm);
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}
