//! Gets a root image that this computer lacks from the hosts of a cluster.

use anyhow::Context;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::cache;
use lockstep_image::roots::Roots;
use lockstep_machine::machine::root_image;
use lockstep_machine::machine::snapshot::RootImageId;

use crate::files::images;
use crate::local_system::supervisor::MANAGED_VARIABLE;
use crate::state::View;
use crate::state::reader::read_current;

/// The cluster at an arbiter. `None`: that kind of arbiter has no agents.
pub async fn cluster(arbiter: &ArbiterUri) -> anyhow::Result<Option<View>> {
    match arbiter {
        ArbiterUri::ZooKeeper(_) => read_current(arbiter).await.map(Some),
        ArbiterUri::File(_) | ArbiterUri::Etcd(_) => Ok(None),
    }
}

async fn is_here(id: RootImageId) -> anyhow::Result<bool> {
    Ok(tokio::task::spawn_blocking(move || root_image::find_here(id).map(root_image::keep).is_some()).await?)
}

/// Opens an image, so that machines of this process find it. If this computer has not used it, it is fetched into
/// `directory`, or else into the user's cache.
pub async fn open(arbiter: &ArbiterUri, id: RootImageId, directory: Option<Roots>) -> anyhow::Result<()> {
    if is_here(id).await? {
        return Ok(());
    }
    // Without agents, the machine says what it lacks.
    let Some(view) = cluster(arbiter).await? else { return Ok(()) };
    // An agent gives its storage node its own directory, in which other VMs' images must stay.
    let is_agents = directory.is_some() && std::env::var_os(MANAGED_VARIABLE).is_some();
    let roots = directory.or_else(|| Some(Roots::at(cache::directory()?.join("fetched"))));
    let roots = roots.context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?;
    let (id, bar) = (images::id_of(id), progress_bar(id.bytes));
    let fetched = images::fetch(&images::ports(&view), id, &roots, |at| bar.set_position(at)).await;
    bar.finish_and_clear();
    let path = fetched?;
    let open = move || {
        if !is_agents {
            roots.tidy(&[id].into());
        }
        root_image::open(&path)
    };
    tokio::task::spawn_blocking(open).await??;
    Ok(())
}

/// Opens the image of a VM, if the cluster's records name it.
pub async fn open_for(arbiter: &ArbiterUri, vm: &str) -> anyhow::Result<()> {
    match cluster(arbiter).await?.and_then(|view| images::of_vm(view.vms.get(vm)?)) {
        Some(id) => open(arbiter, RootImageId { bytes: id.bytes, digest: id.digest }, None).await,
        None => Ok(()),
    }
}
