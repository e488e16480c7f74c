//! Finds the damaged root images in an agent's directory, and repairs them from other copies.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use lockstep_cluster::files::images;
use lockstep_image::cache;
use lockstep_image::delta::DeltaFile;
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::machine::root_index;
use lockstep_store::uncached::UncachedFile;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// The scrub rests before each pass: for a quarter of the agent's age, within these limits.
const SHORTEST_REST: Duration = Duration::from_secs(2);
const LONGEST_REST: Duration = Duration::from_secs(6 * 3600);

/// The agent's directory of images, and which of them are damaged.
#[derive(Clone)]
pub(super) struct CheckedRoots {
    pub roots: Roots,
    damaged: Arc<Mutex<BTreeSet<RootId>>>,
}

impl CheckedRoots {
    pub fn new(roots: Roots) -> Self {
        CheckedRoots { roots, damaged: Arc::default() }
    }

    /// The images that await their repair.
    pub fn damaged(&self) -> MutexGuard<'_, BTreeSet<RootId>> {
        self.damaged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_damage(&self, id: RootId) {
        if self.damaged().insert(id) {
            note!("the root image {} is damaged", self.roots.path(id).display());
        }
    }

    /// The file of an intact image. It is fetched from these [ports](images::ports), or repaired, if need be.
    pub async fn get(&self, id: RootId, ports: &[(String, String)]) -> anyhow::Result<PathBuf> {
        let (roots, path) = (self.roots.clone(), self.roots.path(id));
        // The page cache may hide what the scrub has found.
        let is_damaged = self.damaged().contains(&id);
        match spawn_blocking(move || roots.path(id).exists().then(|| !is_damaged && roots.is_intact(id))).await? {
            Some(true) => return Ok(path),
            Some(false) => {
                self.note_damage(id);
                self.repair(id, ports).await.context("this host's copy of the root image is damaged")?;
                note!("the root image {} was repaired", path.display());
            }
            None => drop(images::fetch(ports, id, &self.roots, |_| ()).await?),
        }
        self.damaged().remove(&id);
        Ok(path)
    }

    async fn repair(&self, id: RootId, ports: &[(String, String)]) -> anyhow::Result<()> {
        let roots = self.roots.clone();
        // A lone host has no other copies than those from which its user has sent the image.
        let from_own_copy = move || {
            let (index, own) = (cache::directory()?.join(cache::INDEX), roots.path(id).canonicalize().ok()?);
            let is_copy = |path: &PathBuf| *path != own && RootId::of(path).is_ok_and(|found| found == id);
            roots.repair(id, &root_index::paths(&index, id.digest).into_iter().find(is_copy)?).ok()
        };
        match spawn_blocking(from_own_copy).await? {
            Some(()) => Ok(()),
            None => images::repair(ports, id, &self.roots).await,
        }
    }

    /// Reads the `needed` images from the disk, slowly and for ever, to find damage while other hosts have them.
    pub async fn scrub(self, needed: watch::Receiver<BTreeSet<RootId>>) {
        let started = Instant::now();
        loop {
            sleep((started.elapsed() / 4).clamp(SHORTEST_REST, LONGEST_REST)).await;
            let ids = &*needed.borrow() - &self.damaged();
            for id in ids {
                if matches!(has_digest_on_disk(self.roots.path(id), id).await, Ok(Some(false)) | Err(_)) {
                    self.note_damage(id);
                }
            }
        }
    }
}

/// Reads an image slowly. `None`: it has not arrived yet, was deleted, or is a file of `--root`.
async fn has_digest_on_disk(path: PathBuf, id: RootId) -> io::Result<Option<bool>> {
    let image = match spawn_blocking(move || DeltaFile::open(&path)).await {
        Ok(Ok(image)) => image,
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
        Ok(Err(_)) | Err(_) => return Ok(None),
    };
    let mut hash = Box::default();
    for piece in image.pieces(0..id.bytes) {
        let Ok(file) = piece.file.try_clone() else { return Ok(None) };
        let Some(longer) = UncachedFile::of(file).hash_slowly(piece.part, hash).await? else { return Ok(None) };
        hash = longer;
    }
    Ok(Some(hash.digest128() == id.digest))
}
