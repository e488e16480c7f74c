//! The hard links by which a delta keeps its bases: `.bases/TOKEN/NUMBER`, beside its file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, linkat};
use tempfile::TempDir;

use super::trailer::{TOKEN_BYTES, Trailer};
use crate::file::{create_private, is_image};

const DIRECTORY: &str = ".bases";

/// The links of the delta at this path, which may be a symbolic link.
pub(super) fn paths(image: &Path, trailer: &Trailer) -> io::Result<Vec<PathBuf>> {
    let directory = image.canonicalize()?.with_file_name(DIRECTORY).join(&trailer.token);
    Ok(Vec::from_iter((0..trailer.bases()).map(|number| directory.join(number.to_string()))))
}

/// The links of a delta that has no name yet. They are deleted when this is dropped.
pub(super) struct Links {
    directory: TempDir,
    /// That directory, locked against [`delete_unused`].
    held: File,
    count: usize,
}

impl Links {
    /// For a delta in this directory.
    pub fn create(images: &Path) -> io::Result<Self> {
        let parent = images.join(DIRECTORY);
        create_private(&parent)?;
        let directory = tempfile::Builder::new().prefix("").rand_bytes(TOKEN_BYTES).tempdir_in(parent)?;
        let held = File::open(&directory)?;
        held.lock().map(|()| Links { directory, held, count: 0 })
    }

    pub fn token(&self) -> String {
        self.directory.path().file_name().unwrap_or_default().to_string_lossy().into()
    }

    /// Links the next base. That fails on another file system, or if the base was deleted.
    pub fn add(&mut self, base: &File) -> io::Result<()> {
        let link = self.directory.path().join(self.count.to_string());
        linkat(CWD, format!("/proc/self/fd/{}", base.as_raw_fd()), CWD, link, AtFlags::SYMLINK_FOLLOW)?;
        self.count += 1;
        Ok(())
    }

    /// Waits until they are on the disk.
    pub fn sync(&self) -> io::Result<()> {
        self.held.sync_all()?;
        File::open(self.directory.path().join(".."))?.sync_all()
    }

    /// Call it once the delta has its name.
    pub fn keep(self) {
        let _ = self.directory.keep();
    }
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

/// The tokens of the deltas in a directory.
fn tokens(images: &Path) -> io::Result<BTreeSet<String>> {
    let token = |path: PathBuf| match File::open(path).and_then(|file| Trailer::read(&file)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => None,
        read => read.map(|trailer| Some(trailer?.token)).transpose(),
    };
    entries(images)?.into_iter().filter(|path| is_image(path)).filter_map(token).collect()
}

/// Deletes the links of the deltas that are no longer in this directory. Ignores errors.
pub fn delete_unused(images: &Path) {
    // The order matters: whoever has unlocked its links has named its delta before.
    let is_finished = |links: &PathBuf| File::open(links).is_ok_and(|links| links.try_lock().is_ok());
    let finished = Vec::from_iter(entries(&images.join(DIRECTORY)).into_iter().flatten().filter(is_finished));
    let Some(Ok(used)) = (!finished.is_empty()).then(|| tokens(images)) else { return };
    for links in finished.iter().filter(|links| !used.iter().any(|token| links.ends_with(token))) {
        let _ = fs::remove_dir_all(links);
    }
}

/// A file, and its bases if it is a delta.
fn with_bases(path: &Path) -> impl Iterator<Item = Metadata> {
    let trailer = is_image(path).then(|| Trailer::read(&File::open(path).ok()?).ok()?).flatten();
    let bases = trailer.and_then(|trailer| paths(path, &trailer).ok()).into_iter().flatten();
    bases.chain([path.into()]).filter_map(|path| path.metadata().ok())
}

/// The bytes that a file takes on its disk, without its holes.
pub(super) fn allocated(file: &Metadata) -> u64 {
    file.len().min(file.blocks() * 512)
}

/// An image's share of the disk. All users of a base share it equally.
pub fn share(image: &Path) -> u64 {
    with_bases(image).map(|file| allocated(&file) / file.nlink().max(1)).sum()
}

/// The bytes that the deletion of these files frees.
pub fn freed_by(paths: &[PathBuf]) -> u64 {
    let mut deleted = BTreeMap::<_, u64>::new();
    let is_last = |file: &Metadata| {
        let links = deleted.entry((file.dev(), file.ino())).or_default();
        *links += 1;
        *links == file.nlink()
    };
    paths.iter().flat_map(|path| with_bases(path)).filter(is_last).map(|file| allocated(&file)).sum()
}
