//! Gives a VM a whole specification that was saved earlier, image included.

use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::state::View;
use lockstep_cluster::state::writer::Written;
use lockstep_spec::VmSpec;

use super::{bootable, conflicts};
use crate::networks;
use crate::networks::Reading;
use crate::orders::Managed;

/// Without the VM's identity, and without the hosts that its first boot preferred, which may be gone.
pub fn portable(saved: &VmSpec) -> VmSpec {
    VmSpec { id: None, primary: None, standby: None, ..saved.clone() }
}

/// Fails if the VM could not boot with it, beside the VMs that `others` has.
pub async fn check(view: &View, others: &View, name: &str, saved: &VmSpec) -> anyhow::Result<()> {
    let (running, saved) = (view.vms.get(name).and_then(|vm| vm.spec.clone()), portable(saved));
    check_cluster(view, others, name, &saved)?;
    bootable::check_guest(view, &running.unwrap_or_default().is, &saved).await?;
    bootable::check_unreplaced(view, &saved).await
}

/// The part of that which needs no image.
pub fn check_cluster(view: &View, others: &View, name: &str, saved: &VmSpec) -> anyhow::Result<()> {
    conflicts::check_network(others, name, saved)?;
    conflicts::check_releases(view, saved)?;
    bootable::check_hosts(view, name, saved, true)
}

/// Writes it for a VM that has ended or does not exist. The VM does not boot yet.
pub async fn write(managed: &Managed, name: &str, saved: &VmSpec) -> anyhow::Result<Written> {
    let (mut spec, mut record) = (portable(saved), None);
    if let Some(membership) = saved.membership() {
        for network in membership.networks.keys() {
            networks::create(managed, network).await?;
        }
        record = Some(Reading::of(managed).await?.admit(name, &mut spec)?);
    }
    let view = managed.view()?;
    let vm = view.vms.get(name).cloned().unwrap_or_default();
    anyhow::ensure!(vm.runner().is_none(), "another command has started `{name}`");
    let spec = match &vm.spec {
        Some(old) => old.is.until_boot_of(&VmSpec { id: old.is.id, ..spec }).booted(),
        None => VmSpec { id: Some(getrandom::u32()?), ..spec },
    };
    let mut placement = vm.placement.clone().unwrap_or_default().is;
    placement.ended.get_or_insert_with(|| "created".into());
    // How the replaced version has ended says nothing about this one.
    if placement.has_crashed() || placement.is_to_restart(&spec) {
        placement = Placement { crashes: 0, exits: 0, ..placement };
    }
    let (spec, placement) = ((&spec, vm.spec.map(|it| it.version)), (&placement, vm.placement.map(|it| it.version)));
    Ok(managed.writer.specify_with(&view, name, spec, Some(placement), record).await?)
}
