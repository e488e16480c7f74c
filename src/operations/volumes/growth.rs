//! Tells the volumes that grow by themselves from those that were given a size.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::reader;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::spec::{DiskSpec, Format};
use lockstep_hypervisor::process::runtime;
use lockstep_spec::mounts::NamedVolume;

use super::Local;

/// Whether each volume in a VM's record has a size. `None`: this release cannot read its mounts.
async fn sizes_in_record(arbiter: &ArbiterUri, vm: &str) -> anyhow::Result<Option<BTreeMap<String, bool>>> {
    let (view, mut sizes) = (reader::read_current(arbiter).await?, BTreeMap::new());
    if view.check_spec(vm).is_err() {
        return Ok(None);
    }
    let specs = view.vms.get(vm).and_then(|vm| vm.spec.as_ref()).map(|spec| [spec.is.clone(), spec.is.at_next_boot()]);
    for guest in specs.into_iter().flatten().filter_map(|spec| spec.guest) {
        let Ok(mounts) = guest.program().mounts() else { return Ok(None) };
        sizes.extend(mounts.named.into_iter().map(|volume| (volume.name, volume.size.is_some())));
    }
    Ok(Some(sizes))
}

/// The names of a disk's volumes that may grow by themselves. `mounts`: those that this process knows of.
///
/// Storage nodes' volumes also need the consent of the catalogue. But release 0.7 has recorded a size only in the VM's
/// mounts, which a standby does not get.
pub fn growing(disk: &DiskSpec, owner: Owner, mounts: &[NamedVolume]) -> anyhow::Result<BTreeSet<String>> {
    if disk.format != Some(Format::Volumes) {
        return Ok(BTreeSet::new());
    }
    let images = [&disk.file].into_iter().chain(&disk.also);
    let mut names: BTreeSet<String> = match disk.remote {
        Some(_) => images.filter_map(|image| Some(image.to_str()?.strip_prefix("chain://")?.into())).collect(),
        None => images.filter_map(|image| Local::open().ok()?.growing_at(image)).collect(),
    };
    names.retain(|name| !mounts.iter().any(|mount| mount.name == *name && mount.size.is_some()));
    if let (Some(arbiter @ ArbiterUri::ZooKeeper(_)), Owner::Pair(vm)) = (&disk.arbiter, owner) {
        // The caller may be in a runtime.
        let read = || runtime()?.block_on(sizes_in_record(arbiter, vm));
        let sizes = std::thread::scope(|scope| scope.spawn(read).join().expect("reading does not panic"))?;
        names.retain(|name| sizes.as_ref().is_some_and(|sizes| sizes.get(name) != Some(&true)));
    }
    Ok(names)
}
