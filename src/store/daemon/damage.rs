//! Opens a node's data, and puts damaged files aside if the other nodes have all that was in them. The node then gets
//! new copies, as after the loss of its disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::statvfs::statvfs;
use tokio::task::spawn_blocking;

use super::DaemonError;
use super::number::{Needed, needed, states};
use crate::blocks::error::StoreError;
use crate::blocks::open::{BLOCKS, DAMAGED, INDEX, LOGS, damaged_file};
use crate::blocks::store::{Options, Store};
use crate::catalogue::{Known, NodeRecord, Numbered, VolumeRecord};
use crate::chain::config::NodeId;
use crate::machine_log;
use crate::machine_log::files::{self, FilesError};

/// The remedy for damaged data that the catalogue does not list.
pub const UNLISTED: &str =
    "the arbiter does not list this node. Check --arbiter, or start the node with an empty directory";

/// What the logs of virtual machines know the node at `address` by. If that file is damaged, nothing shows that this
/// is the node's present disk, so all its data are replaced.
pub async fn identity(known: &Known, data: &Path, address: &str) -> Result<machine_log::NodeId, DaemonError> {
    match files::identity(&data.join(LOGS)) {
        Err(FilesError::Damaged { path, .. }) if !Store::is_in_use(data) => {
            replace(known, data, &path, &[BLOCKS, INDEX, LOGS], |node| node.address == address).await?;
            Ok(files::identity(&data.join(LOGS))?)
        }
        found => Ok(found?),
    }
}

/// Opens the blocks of the node at `address`.
pub async fn open_store(
    known: &Known,
    data: &Path,
    address: &str,
    options: Options,
) -> Result<Arc<Store>, DaemonError> {
    // A directory of something else gets no files.
    let identity = if data.join(LOGS).exists() { Some(identity(known, data, address).await?) } else { None };
    let open = || {
        let (data, options) = (data.to_owned(), options.clone());
        async { spawn_blocking(move || Store::open(&data, options)).await.expect("opening does not panic") }
    };
    let error = match open().await {
        Ok(store) => return Ok(store),
        Err(error) => error,
    };
    let Some(file) = damaged_file(&error) else { return Err(error.into()) };
    tracing::warn!(error = &error as &dyn std::error::Error, "the node's blocks cannot be opened");
    replace(known, data, &data.join(file), &[BLOCKS, INDEX], |node| Some(node.log_node) == identity).await?;
    Ok(open().await?)
}

/// The error of a node that does not start because of this file.
pub fn refusal(file: &Path, remedy: &str) -> StoreError {
    let source = io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged, and {remedy}", file.display()));
    StoreError::Io { what: "start", source }
}

/// Puts these files of a listed node aside, unless they may still be needed.
async fn replace(
    known: &Known,
    data: &Path,
    damaged: &Path,
    names: &'static [&str],
    is_own: impl Fn(&NodeRecord) -> bool,
) -> Result<(), DaemonError> {
    known.renew().await?;
    let newest = known.newest();
    let Some((me, record)) = newest.catalogue.nodes.iter().find(|(_, node)| is_own(node)) else {
        return Err(refusal(damaged, UNLISTED).into());
    };
    let remedy = match needed(&newest.catalogue, &states(&newest.catalogue, &record.address).await, *me) {
        Some(ref needed @ Needed::Volume(ref name)) => format!(
            "{needed}. Start one that has it, and then this one. If there is none, {}",
            newest.catalogue.volumes[name].last_resort(name, lockstep_transport::roster::known().is_some())
        ),
        Some(ref needed @ Needed::Log(_)) if names.contains(&LOGS) => {
            format!("{needed}. Start them, and then this one")
        }
        Some(Needed::Log(_)) | None => {
            let directory = data.to_owned();
            let moved = spawn_blocking(move || put_aside(&directory, names)).await.expect("moving does not panic");
            moved.map_err(|source| StoreError::Io { what: "put the damaged files aside", source })?;
            let (damaged, aside) = (damaged.display(), data.join(DAMAGED));
            tracing::warn!("{damaged} is damaged: it is in {} now, and node {me} gets new copies", aside.display());
            return Ok(());
        }
    };
    Err(refusal(damaged, &remedy).into())
}

/// If this is interrupted, what remains is still damaged, and the next start continues.
fn put_aside(data: &Path, names: &[&str]) -> io::Result<()> {
    let aside = data.join(DAMAGED);
    fs::create_dir_all(&aside)?;
    for name in names.iter().filter(|name| data.join(name).exists()) {
        remove(&aside.join(name))?;
        fs::rename(data.join(name), aside.join(name))?;
        File::open(data)?.sync_all()?;
    }
    // The new copies need the room more than anybody needs blocks that other nodes have.
    let (space, blocks) = (statvfs(data)?, aside.join(BLOCKS));
    if fs::metadata(&blocks).is_ok_and(|file| space.blocks_available() * space.fragment_size() < 2 * file.len()) {
        remove(&blocks)?;
    }
    Ok(())
}

/// Removes a file or a directory, if it is there.
fn remove(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Gives back the space of what was put aside, once node `me` has all its volumes again. The small index stays.
pub async fn clean_up(known: Known, data: PathBuf, me: NodeId) {
    let has = |volume: &VolumeRecord| volume.chain.member(me).is_some_and(|member| member.complete);
    let is_rebuilt =
        |newest: &Arc<Numbered>| newest.catalogue.volumes.values().filter(|volume| volume.nodes.contains(&me)).all(has);
    if known.changes().wait_for(is_rebuilt).await.is_err() {
        return;
    }
    let removed = spawn_blocking(move || [BLOCKS, LOGS].iter().try_for_each(|it| remove(&data.join(DAMAGED).join(it))));
    if let Ok(Err(error)) = removed.await {
        tracing::warn!(%error, "the files that were put aside cannot be removed");
    }
}
