//! Moves root images between hosts and operators, by their digests. No host needs a registry.

mod open;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::machine::snapshot::RootImageId;

pub use self::open::{Fetching, cluster, fetch_when_needed, open, open_for};
use super::{Directory, FilesError, Outgoing, image_name};
use crate::files;
use crate::state::{View, Vm};

/// The number of hosts that get a new image from its operator, so that it survives the loss of one. The others fetch it.
const FIRST_COPIES: usize = 2;

/// The label that an agent gives its host while an image there is damaged. Its value is that image's digest.
pub const DAMAGED_LABEL: &str = "damaged-image";

/// The label of an agent whose replicas run as another user, who cannot open the agent's images once the guest runs.
pub const RUN_AS_LABEL: &str = "lockstep-run-as";

/// The identity of a machine's root image, as records have it.
pub fn id_of(RootImageId { bytes, digest }: RootImageId) -> RootId {
    RootId { bytes, digest }
}

/// The image of the guest that a VM runs, or is to boot.
pub fn of_vm(vm: &Vm) -> Option<RootId> {
    let reported = vm.runner().and_then(|runner| runner.image);
    reported.or_else(|| Some(vm.spec.as_ref()?.is.guest.as_ref()?.image.as_ref()?.id))
}

/// The hosts whose agents have a port, with its address.
pub fn ports(view: &View) -> Vec<(String, String)> {
    let agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    agents.filter_map(|agent| Some((agent.name.clone(), agent.control.clone()?))).collect()
}

/// Gets an image from any of these [`ports`], unless `into` has it. `progress` gets the bytes that are here so far.
pub async fn fetch(
    ports: &[(String, String)],
    id: RootId,
    into: &Roots,
    progress: impl Fn(u64),
) -> anyhow::Result<PathBuf> {
    let roots = into.clone();
    if tokio::task::spawn_blocking(move || roots.is_intact(id)).await? {
        return Ok(into.path(id));
    }
    let mut reasons = String::new();
    for (host, address) in ports {
        match files::fetch_image(address, id, into, |done, all| progress(id.bytes.saturating_sub(all - done))).await {
            Ok(()) => return Ok(into.path(id)),
            Err(FilesError::Missing) => {}
            Err(error) => reasons += &format!("; {host}: {error}"),
        }
    }
    bail!("no host can send the root image {id}{reasons}")
}

/// Overwrites an image in `roots` with a copy from any of these ports, even if the page cache still has it intact.
pub async fn repair(ports: &[(String, String)], id: RootId, roots: &Roots) -> anyhow::Result<()> {
    let mut reasons = String::new();
    for (host, address) in ports {
        let (file, name, roots) = (roots.begin()?, image_name(id.digest), roots.clone());
        let fetched = files::fetch(address, (Directory::Images, &name), 0, file.as_file(), |_, _| ()).await;
        let keep = move || match RootId::of(file.path())? == id {
            true => roots.repair(id, file.path()),
            false => Err(io::Error::other("its copy is damaged")),
        };
        let error = match fetched {
            Ok(_) => match tokio::task::spawn_blocking(keep).await? {
                Ok(()) => return Ok(()),
                Err(error) => error.into(),
            },
            Err(FilesError::Missing) => continue,
            Err(error) => error,
        };
        reasons += &format!("; {host}: {error}");
    }
    bail!("no host can send the root image {id}{reasons}")
}

/// Gives the image in `file` to enough hosts, side by side. The hosts of the replicas of `vm` come first, since they need
/// it first. With `is_file`, those that have a file at the same path need none. `progress` gets the host, the bytes so
/// far, and how many that host lacks.
pub async fn send(
    view: &View,
    vm: Option<&str>,
    (file, id): (&Path, RootId),
    is_file: bool,
    progress: impl Fn(&str, u64, u64),
) -> anyhow::Result<()> {
    let mut ports = ports(view);
    ensure!(is_file || !ports.is_empty(), "no agent takes images: upgrade them (lockstep versions)");
    let replicas = vm.and_then(|vm| view.vms.get(vm)).map_or(&[][..], |vm| &vm.replicas);
    ports.sort_by_key(|(host, _)| !replicas.iter().any(|replica| replica.host == *host));
    let (image, progress) = (&Outgoing::new(file, id), &progress);
    let put = |(host, address): (String, String)| async move {
        let put = async {
            if is_file && files::has_file(&address, file).await? {
                return Ok(0);
            }
            files::put_image(&address, image, |done, all| progress(&host, done, all)).await.map(|()| 1)
        };
        put.await.map_err(|error| format!("{host}: {error}"))
    };
    let (mut ports, mut running, mut copies, mut reasons) = (ports.into_iter(), FuturesUnordered::new(), 0, Vec::new());
    loop {
        running.extend(ports.by_ref().take(FIRST_COPIES - copies - running.len()).map(put));
        match running.next().await {
            Some(Ok(more)) => copies += more,
            Some(Err(reason)) => reasons.push(reason),
            None => break,
        }
    }
    if copies < FIRST_COPIES {
        reasons.sort();
        // The hosts may have a file although this computer does not reach them.
        ensure!(copies > 0 || is_file, "no host takes the image: {}", reasons.join("; "));
        reasons.iter().for_each(|reason| note!("warning: the image was not sent to {reason}"));
    }
    Ok(())
}
