//! Gets a root image that this computer lacks from the hosts of a cluster.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use anyhow::Context;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::cache;
use lockstep_image::roots::Roots;
use lockstep_machine::machine::root_image::{self, RootImageError};
use lockstep_machine::machine::snapshot::RootImageId;

use crate::files::images;
use crate::local_system::supervisor::MANAGED_VARIABLE;
use crate::records::attached_images;
use crate::state::View;
use crate::state::reader::{self, read_current};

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
    let path = fetch(&view, id, directory).await?;
    tokio::task::spawn_blocking(move || root_image::open(&path)).await??;
    Ok(())
}

async fn fetch(view: &View, id: RootImageId, directory: Option<Roots>) -> anyhow::Result<PathBuf> {
    // An agent gives its storage node its own directory, in which other VMs' images must stay.
    let is_agents = directory.is_some() && std::env::var_os(MANAGED_VARIABLE).is_some();
    let roots = directory.or_else(|| Some(Roots::at(cache::directory()?.join("fetched"))));
    let roots = roots.context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?;
    let (id, bar) = (images::id_of(id), progress_bar(id.bytes));
    let fetched = images::fetch(&images::ports(view), id, &roots, |at| bar.set_position(at)).await;
    bar.finish_and_clear();
    let path = fetched?;
    if !is_agents {
        tokio::task::spawn_blocking(move || roots.tidy(&[id].into())).await?;
        root_image::remember(id.into(), &path);
    }
    Ok(path)
}

/// A request for an image, and where its file is to be named.
type Request = (RootImageId, mpsc::Sender<Result<PathBuf, String>>);

/// The thread of [`fetch_when_needed`]. It ends when this is dropped, so that a process which goes on to run a guest has no
/// thread without limits.
#[must_use]
pub struct Fetching {
    _requests: Arc<mpsc::Sender<Request>>,
}

/// Lets the replays of this process fetch an attached image when they come to it, into the same place as [`open`]. Only
/// the first call has an effect.
pub fn fetch_when_needed(arbiter: &ArbiterUri, directory: Option<Roots>) -> std::io::Result<Fetching> {
    let (arbiter, (requests, requested)) = (arbiter.clone(), mpsc::channel::<Request>());
    // A vCPU's thread may open no connection.
    std::thread::Builder::new().name("images".into()).spawn(move || {
        for (id, answer) in requested {
            let fetch = async {
                let view = cluster(&arbiter).await?.ok_or(RootImageError::Missing(id))?;
                fetch(&view, id, directory.clone()).await
            };
            // The threads of a VM's runtime may write only to that VM's directories.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let fetched = runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(fetch));
            let _ = answer.send(fetched.map_err(|error| format!("{error:#}")));
        }
    })?;
    let kept = Arc::new(requests);
    let requests = Arc::downgrade(&kept);
    let ask = move |id| {
        let (answer, answered) = mpsc::channel();
        requests.upgrade()?.send((id, answer)).ok()?;
        answered.recv().ok()
    };
    root_image::fetch_with(|| {
        Box::new(move |id| ask(id).unwrap_or_else(|| Err(RootImageError::Missing(id).to_string())))
    });
    Ok(Fetching { _requests: kept })
}

/// Opens the images that a restore of a VM may need, if the cluster's records name them.
pub async fn open_for(arbiter: &ArbiterUri, name: &str) -> anyhow::Result<()> {
    let Some(vm) = cluster(arbiter).await?.and_then(|mut view| view.vms.remove(name)) else { return Ok(()) };
    let rows = attached_images::table(&reader::open(arbiter)?).read().await?;
    let row = rows.get(name).filter(|row| row.guest == vm.guest_id());
    if let Some(root) = row.and_then(|row| row.root).or_else(|| images::of_vm(&vm)) {
        open(arbiter, root.into(), None).await?;
    }
    for image in row.iter().flat_map(|row| &row.images) {
        // The log may not name it.
        if let Err(error) = open(arbiter, image.id.into(), None).await {
            note!("warning: {error:#}");
        }
    }
    Ok(())
}
