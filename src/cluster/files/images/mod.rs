//! Moves root images between hosts and operators, by their digests. No host needs a registry.

mod open;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::machine::snapshot::RootImageId;
use tempfile::NamedTempFile;

pub use self::open::{cluster, open, open_for};
use super::{Directory, FilesError, image_name};
use crate::files;
use crate::state::{View, Vm};

/// The number of hosts that get a new image from its operator, so that it survives the loss of one. The others fetch it.
const FIRST_COPIES: usize = 2;

/// The label that an agent gives its host while an image there is damaged. Its value is that image's digest.
pub const DAMAGED_LABEL: &str = "damaged-image";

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

/// Gets an image from any of these [`ports`], unless `into` has it. `progress` gets the bytes so far.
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
    download(ports, id, into, progress, |roots, id, file| roots.add(file, Some(id)).map(drop)).await?;
    Ok(into.path(id))
}

/// Overwrites an image in `roots` with a copy from any of these ports, even if the page cache still has it intact.
pub async fn repair(ports: &[(String, String)], id: RootId, roots: &Roots) -> anyhow::Result<()> {
    let keep = |roots: &Roots, id, file: NamedTempFile| match RootId::of(file.path())? == id {
        true => roots.repair(id, file.path()),
        false => Err(io::Error::other("its copy is damaged")),
    };
    download(ports, id, roots, |_| (), keep).await
}

/// Gets copies of an image from one port after the other, until `keep` accepts one.
async fn download(
    ports: &[(String, String)],
    id: RootId,
    into: &Roots,
    progress: impl Fn(u64),
    keep: fn(&Roots, RootId, NamedTempFile) -> io::Result<()>,
) -> anyhow::Result<()> {
    let mut reasons = String::new();
    for (host, address) in ports {
        let (file, name, roots) = (into.begin()?, image_name(id.digest), into.clone());
        let error =
            match files::fetch(address, (Directory::Images, &name), 0, file.as_file(), |at, _| progress(at)).await {
                Ok(_) => match tokio::task::spawn_blocking(move || keep(&roots, id, file)).await? {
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

/// Gives the image in `file` to enough hosts. With `is_file`, those that have a file at the same path need none.
/// `progress` gets the host, and the bytes so far.
pub async fn send(
    view: &View,
    file: &Path,
    id: RootId,
    is_file: bool,
    progress: impl Fn(&str, u64),
) -> anyhow::Result<()> {
    let (mut copies, mut reasons) = (0, Vec::new());
    let ports = ports(view);
    ensure!(is_file || !ports.is_empty(), "no agent takes images: upgrade them (lockstep versions)");
    for (host, address) in ports {
        let put = async {
            if is_file && files::has_file(&address, file).await? {
                return Ok(0);
            }
            let image = File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
            anyhow::Ok(files::put(&address, id.digest, image, |at, _| progress(&host, at)).await.map(|()| 1)?)
        };
        match put.await {
            Ok(more) => copies += more,
            Err(error) => reasons.push(format!("{host}: {error:#}")),
        }
        if copies == FIRST_COPIES {
            return Ok(());
        }
    }
    // The hosts may have a file although this computer does not reach them.
    ensure!(copies > 0 || is_file, "no host takes the image: {}", reasons.join("; "));
    reasons.iter().for_each(|reason| note!("warning: the image was not sent to {reason}"));
    Ok(())
}
