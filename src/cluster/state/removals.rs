//! Tells a VM from an earlier one of the same name, by the generations that [removed VMs](RemovedVms) have used up.

use lockstep_arbiter::Claim;
use lockstep_arbiter::names::vm_path;
use lockstep_arbiter::removed::RemovedVms;

use super::{Versioned, View, Vm};
use crate::records::Replica;
use crate::records::placement::Placement;

/// The first records of a VM whose name may have been used before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstRecords {
    /// The VM's register. Agents of every release boot the guest in the generation after this one.
    pub register: Claim,
    /// The VM's placement. Without one, agents boot only a VM that has no register.
    pub placement: Placement,
}

impl Vm {
    /// The claim of the process that has run it last. `None`: it has never run, or its register is lost.
    pub fn last_winner(&self) -> Option<&Claim> {
        self.register.as_ref().filter(|claim| !claim.is_placeholder())
    }

    /// Whether a replica belongs to an earlier VM of this name, which was removed below the generation `floor`.
    fn is_orphan(&self, replica: &Replica, floor: u64) -> bool {
        // Release 0.8 begins again at generation 1, and a winner's record lags behind the register.
        let has_lost = |claim: &Claim| claim.generation >= floor && replica.is_beaten_by(claim);
        (1..floor).contains(&replica.generation) && self.register.as_ref().is_none_or(has_lost)
    }
}

fn has_unreadable_node(unreadable: &[(String, String)], vm: &str) -> bool {
    unreadable.iter().any(|(path, _)| path.contains(&format!("{}/", vm_path("", vm))))
}

impl View {
    fn removed_vms(&self) -> Option<&RemovedVms> {
        self.removed.as_ref().map(|removed| &removed.is)
    }

    /// A generation above all of the last VM of this name, if that is known to have been removed.
    pub fn floor_of(&self, name: &str) -> Option<u64> {
        self.removed_vms()?.floor_of(name)
    }

    /// The generation after which a new VM of this name begins.
    pub(crate) fn start_of(&self, name: &str) -> u64 {
        self.removed_vms().map_or(0, |removed| removed.start_of(name))
    }

    /// Whether nothing but waiting standbys has this name.
    pub fn is_unused(&self, name: &str) -> bool {
        let is_unused = |vm: &Vm| vm.spec.is_none() && vm.register.is_none() && vm.generation() == 0;
        self.vms.get(name).is_none_or(is_unused) && !has_unreadable_node(&self.unreadable, name)
    }

    /// What is written with the first specification of a VM, in place of the `wanted` placement. `None`: the VM exists,
    /// or begins with generation 1.
    pub fn first_records(&self, name: &str, wanted: Option<&Placement>) -> Option<FirstRecords> {
        let start = Some(self.start_of(name)).filter(|start| *start > 0 && self.is_unused(name))?;
        let wanted = wanted.cloned().unwrap_or_default();
        let placement = Placement { boot: wanted.ended.is_none().then_some(start), created_after: start, ..wanted };
        Some(FirstRecords { register: Claim::placeholder(start), placement })
    }

    /// The record of the removed VMs after the removal of this one, whose newest generation was `newest`.
    pub fn removed_with(&self, name: &str, newest: u64) -> Versioned<RemovedVms> {
        let mut removed = self.removed.clone().unwrap_or_default();
        removed.is.add(name, newest);
        removed
    }

    /// Moves the replicas of removed VMs to [`orphans`](Self::orphans), and drops the VMs that only they have listed.
    pub fn separate_orphans(&mut self) {
        let Some(removed) = self.removed.as_ref().map(|removed| &removed.is) else { return };
        self.vms.retain(|name, vm| {
            let Some(floor) = removed.floor_of(name) else { return true };
            let (orphans, own): (Vec<_>, _) =
                std::mem::take(&mut vm.replicas).into_iter().partition(|replica| vm.is_orphan(replica, floor));
            self.orphans.extend(orphans);
            vm.replicas = own;
            *vm != Vm::default() || has_unreadable_node(&self.unreadable, name)
        });
    }

    /// The VMs that were removed since the view `before` without a record of that, as by a command of release 0.8. Each
    /// comes with its newest generation.
    pub fn unrecorded_removals<'a>(&'a self, before: &'a View) -> impl Iterator<Item = (&'a String, u64)> {
        // Arbiters that have lost their data lack VMs too, and those may run on.
        let is_continuous =
            before.reservations.iter().all(|(host, version)| self.reservations.get(host) >= Some(version));
        let was_down = |vm: &Vm| vm.placement.is_some() && (vm.has_ended() || vm.replicas.is_empty());
        before.vms.iter().filter(move |(_, vm)| is_continuous && was_down(vm)).filter_map(|(name, vm)| {
            let newest = vm.register.as_ref()?.generation;
            let is_gone = self.vms.get(name).is_none_or(|now| now.register.is_none() && now.spec.is_none());
            (is_gone && self.floor_of(name) <= Some(newest)).then_some((name, newest))
        })
    }
}
