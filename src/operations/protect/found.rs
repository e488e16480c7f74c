//! A VM as a request finds it.

use anyhow::ensure;
use lockstep_cluster::records::Host;
use lockstep_cluster::records::placement::{Placement, Why};
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::status::Role;
use lockstep_spec::VmSpec;

use super::by_hand::StartedByHand;

/// A VM, which may not exist yet.
pub(super) struct Found<'a> {
    pub view: &'a View,
    pub name: &'a str,
    pub vm: Vm,
    /// Whether a replica runs it, or waits to boot it.
    pub runs: bool,
    /// The VM's devices, if it runs without a specification.
    pub by_hand: Option<StartedByHand>,
    /// The VM's specification, or what that would be. `None`: it is new.
    pub running: Option<VmSpec>,
}

impl<'a> Found<'a> {
    pub async fn of(view: &'a View, name: &'a str) -> anyhow::Result<Self> {
        // Any VM may have the ports, the address or the volumes that this one is to get.
        view.check_specs(|vm, _| vm == name)?;
        ensure!(
            view.hosts.values().any(|host| host.record.is_some()),
            "no agent runs in this cluster: start one on each host (lockstep agent)"
        );
        let vm = view.vms.get(name).cloned().unwrap_or_default();
        let runs = vm.runner().is_some() || vm.replicas.iter().any(|replica| replica.role == Role::Waiting);
        let by_hand = if vm.spec.is_none() && runs { Some(StartedByHand::ask(&vm).await?) } else { None };
        let running = vm.spec.as_ref().map(|spec| spec.is.clone()).or(by_hand.as_ref().map(StartedByHand::spec));
        Ok(Found { view, name, vm, runs, by_hand, running })
    }

    pub fn placement(&self) -> Option<&Placement> {
        self.vm.placement.as_ref().map(|placement| &placement.is)
    }

    /// The generation in its register.
    pub fn held(&self) -> u64 {
        self.vm.register.as_ref().map_or(0, |claim| claim.generation)
    }

    /// Whether the agents have yet to boot it.
    pub fn is_to_boot(&self) -> bool {
        let held = self.held();
        let is_due = |placement: &Placement| placement.boot == Some(held) && placement.ended.is_none();
        self.vm.runner().is_none() && self.placement().map_or(!self.runs && held == 0, is_due)
    }

    /// Whether an agent may be starting its first primary, which is not listed yet. It would boot the old guest, so only
    /// the agents can put a new specification into effect.
    pub fn is_starting(&self) -> bool {
        let Some(placement) = self.placement() else { return false };
        let agent = placement.primary.as_ref().and_then(|primary| self.view.hosts.get(primary)?.record.as_ref());
        let has_failed =
            |agent: &Host| agent.failed.get(self.name).is_some_and(|failure| failure.number == placement.number);
        !placement.asked && agent.is_some_and(|agent| !has_failed(agent))
    }

    /// Whether a restore from its log has failed, and a host tries again.
    pub fn retries_restore(&self) -> bool {
        let is_restoring = |it: &&Placement| it.restore.is_some() && it.primary.is_some() && it.ended.is_none();
        let has_failed = |it: &Placement| it.out.iter().any(|out| out.why == Why::Failed);
        self.vm.runner().is_none() && self.placement().filter(is_restoring).is_some_and(has_failed)
    }

    /// Whether the VM exists, and gets these settings only by a boot.
    pub fn needs_boot_for(&self, wanted: &VmSpec) -> bool {
        self.running.as_ref().is_some_and(|now| now.until_boot_of(wanted).next_boot.is_some())
    }
}
