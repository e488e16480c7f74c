//! Finds the VM that has a volume of storage nodes, by the cluster's records and the store's catalogue.

use std::collections::BTreeSet;

use lockstep_cluster::state::{View, Vm};
use lockstep_spec::VmSpec;
use lockstep_store::catalogue::VolumeRecord;

/// The volumes without which a VM does not boot if another one has them.
pub(crate) fn exclusive_volumes(spec: &VmSpec) -> BTreeSet<String> {
    if spec.disk_spec().is_some_and(|disk| disk.read_only || disk.force) { BTreeSet::new() } else { spec.volumes() }
}

/// The name of the VM that has taken a volume and not given it back. It may have been killed since. The name of a VM
/// without a partner ends with `/` and a random number.
pub fn holder(volume: &VolumeRecord) -> Option<&str> {
    let owner = volume.owner.as_ref().filter(|owner| owner.is_live)?;
    Some(owner.metadata["vm"].as_str().unwrap_or_default())
}

/// A VM other than `but` that writes to this volume, or that the agents are about to boot with it.
pub(crate) fn claimant<'a>(view: &'a View, volume: &str, but: &str) -> Option<&'a str> {
    let writes =
        |spec: &VmSpec| spec.volumes().contains(volume) && spec.disk_spec().is_some_and(|disk| !disk.read_only);
    let claims = |vm: &Vm| {
        let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) else { return false };
        (vm.runner().is_some() && writes(spec)) || (vm.is_to_boot() && writes(&spec.at_next_boot()))
    };
    view.vms.iter().find(|(name, vm)| *name != but && claims(vm)).map(|(name, _)| name.as_str())
}

/// A VM that runs or is about to boot, and whose specification has this volume.
pub(super) fn needed_by<'a>(view: &'a View, volume: &str) -> Option<&'a str> {
    let needs = |vm: &Vm| (vm.runner().is_some() || vm.is_to_boot()) && specifies(vm, volume);
    view.vms.iter().find(|(_, vm)| needs(vm)).map(|(name, _)| name.as_str())
}

fn specifies(vm: &Vm, volume: &str) -> bool {
    vm.spec.iter().flat_map(|spec| [spec.is.clone(), spec.is.at_next_boot()]).any(|it| it.volumes().contains(volume))
}

/// A VM whose records name this volume: its specification, or a replica that may still run.
pub fn named_by<'a>(view: &'a View, volume: &str) -> Option<&'a str> {
    let names = |vm: &Vm| {
        // The record of a killed primary names it for its standby, which is about to take over.
        let is_alive = vm.replicas.iter().any(|replica| !replica.process.is_gone());
        specifies(vm, volume)
            || (is_alive && vm.replicas.iter().flat_map(|replica| &replica.volume).any(|its| its.name == volume))
    };
    view.vms.iter().find(|(_, vm)| names(vm)).map(|(name, _)| name.as_str())
}
