//! Refuses a VM that could not boot once the earlier steps are done. The rules are those of the VM's own request, and
//! the hosts are chosen as the agents choose them.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::state::{Condition, Versioned, Vm};
use lockstep_operations::protect::{check_conflicts, check_holder, choose_hosts};
use lockstep_operations::volumes::owners;
use lockstep_spec::VmSpec;
use lockstep_spec::mounts::NamedVolume;
use lockstep_store::catalogue::CatalogueError;

use super::{Planner, Warning};
use crate::{is_job, services_of};

/// Whether a VM may boot although no host can be its standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standby {
    MayComeLater,
    /// The VM has one now, and an update must not cost it that.
    Kept,
    /// Docker's containers stop for the VM, which starts only with a standby.
    NeededAtOnce,
}

fn versioned<T>(is: T) -> Option<Versioned<T>> {
    Some(Versioned { is, version: 0 })
}

impl Planner<'_> {
    pub(super) fn state_of(&self, vm: &str) -> anyhow::Result<&Vm> {
        self.seen.view.vms.get(vm).with_context(|| format!("there is no VM `{vm}`"))
    }

    pub(super) fn spec_of(&self, vm: &str) -> anyhow::Result<&VmSpec> {
        Ok(&self.state_of(vm)?.spec.as_ref().with_context(|| format!("`{vm}` is not managed by the agents"))?.is)
    }

    /// The VM that has taken a volume, unless an earlier step has ended that.
    pub(super) fn holder_of(&self, volume: &str) -> Option<&str> {
        let holder = self.seen.catalogue.volumes.get(volume).and_then(owners::holder);
        holder.filter(|holder| !self.ended.contains(holder.split('/').next().unwrap_or_default()))
    }

    /// Refuses what another VM has, and volumes that cannot be made. Returns the volumes that are missing.
    pub(super) fn admit(&self, vm: &str, spec: &VmSpec, arriving: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
        check_conflicts(&self.seen.view, vm, spec)?;
        let mut missing = Vec::new();
        for NamedVolume { name, size, .. } in spec.program().mounts()?.named {
            if arriving.contains(&name) {
                continue;
            }
            ensure!(
                !self.seen.catalogue.nodes.is_empty(),
                "the volume `{name}` needs storage nodes, and there are none: start the agents with --store DIR, or run \
                 `lockstep store`"
            );
            check_holder(&self.seen.view, vm, &name, self.holder_of(&name))?;
            match (self.seen.catalogue.volumes.get(&name), size) {
                (None, _) => missing.push(name),
                (Some(volume), Some(size)) if size > volume.size => {
                    match self.seen.catalogue.clone().resize(&name, size) {
                        Err(CatalogueError::InUse(_)) if self.holder_of(&name).is_none() => {}
                        resized => resized?,
                    }
                }
                (Some(_), _) => {}
            }
        }
        Ok(missing)
    }

    /// Refuses a VM that only the user can declare dead.
    pub(super) fn check_not_lost(&self, vm: &str) -> anyhow::Result<()> {
        ensure!(
            self.seen.is_lone || !self.state_of(vm)?.is_lost_for_good(),
            "`{vm}` was lost with its hosts. If you are sure that none of them still runs it: lockstep restart {vm}"
        );
        Ok(())
    }

    /// What an update of this VM needs.
    pub(super) fn standby_for_update(&self, vm: &str) -> anyhow::Result<Standby> {
        let state = self.state_of(vm)?;
        let lacks_one = self.spec_of(vm)?.standbys > 0 && state.condition() == Condition::Unprotected;
        Ok(if state.runner().is_none() || lacks_one { Standby::MayComeLater } else { Standby::Kept })
    }

    /// Notes that a VM exists with this specification, and is down.
    pub(super) fn note_created(&mut self, vm: &str, spec: &VmSpec) {
        let placement = versioned(Placement { ended: Some("created".into()), ..Placement::default() });
        self.seen.view.vms.insert(vm.into(), Vm { spec: versioned(spec.clone()), placement, ..Vm::default() });
    }

    /// Notes that a VM is down.
    pub(super) fn note_stopped(&mut self, vm: &str) {
        if let Some(state) = self.seen.view.vms.get_mut(vm) {
            state.placement = versioned(Placement { ended: Some("stopped".into()), ..Placement::default() });
            state.replicas.clear();
        }
        self.seen.active.remove(vm);
        self.ended.insert(vm.into());
    }

    /// Finds hosts for a VM that boots with this specification, and takes their memory from the VMs that boot later.
    pub(super) fn place(&mut self, vm: &str, spec: &VmSpec, standby: Standby) -> anyhow::Result<()> {
        let spec = VmSpec { primary: None, standby: None, ..spec.clone() };
        let hosts = choose_hosts(&self.seen.view, vm, &spec, standby != Standby::Kept)?;
        let has_run = self.state_of(vm)?.last_winner().is_some();
        let second = match hosts.standby {
            Ok(host) => host,
            Err(reasons) if standby == Standby::NeededAtOnce => {
                bail!("no host can run the standby of `{vm}`: {reasons}. Add one, or set `x-lockstep: {{backups: 0}}`")
            }
            Err(_) if has_run => None,
            Err(reasons) => {
                self.plan.warnings.push(Warning::NoStandby { vm: vm.into(), spec: spec.clone().into(), reasons });
                None
            }
        };
        let (project, state) = (self.project, self.seen.view.vms.entry(vm.into()).or_default());
        state.spec = versioned(spec);
        state.replicas.clear();
        // A job has ended when the services boot that wait for it.
        let is_brief = services_of(project, state).iter().all(|service| is_job(project, service));
        let (primary, second) = if is_brief { (None, None) } else { (Some(hosts.primary), second) };
        state.placement = versioned(Placement { primary, standby: second, ..Placement::default() });
        Ok(())
    }
}
