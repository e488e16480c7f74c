//! Adds up what uses the space of a host's file systems, for `lockstep df`.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{FileSystem, Kind};

/// How many levels of directories are counted. lockstep's own have fewer, but a VM's process can make more.
const LEVELS: u32 = 8;

/// What uses one file system. Agents send it as JSON, so fields with a default may be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystemUsage {
    /// Its mount point.
    pub path: String,
    /// See [`FileSystem::size`].
    pub size_bytes: u64,
    /// See [`FileSystem::free`].
    pub free_bytes: u64,
    /// See [`FileSystem::reserve`]. `None`: no process keeps one.
    pub keep_free_bytes: Option<u64>,
    /// Its users. The last one is [`Kind::Other`].
    pub usage: Vec<Usage>,
}

/// The space that one kind of data takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The kind.
    pub kind: Kind,
    /// Its bytes.
    pub used_bytes: u64,
    /// Those that would give way at once.
    pub reclaimable_bytes: u64,
    /// See `FileSystem::budget`.
    pub budget_bytes: Option<u64>,
}

/// Collects the usage of directories, by file system.
#[derive(Debug, Default)]
pub struct Tally(Vec<(FileSystem, FileSystemUsage)>);

impl Tally {
    /// Counts the data of one kind in `directory`.
    pub fn add(&mut self, directory: &Path, kind: Kind, used_bytes: u64, reclaimable_bytes: u64) -> io::Result<()> {
        let disk = FileSystem::of(directory)?;
        let index = self.0.iter().position(|(known, _)| known.device == disk.device).unwrap_or(self.0.len());
        if index == self.0.len() {
            let (path, keep_free_bytes) = (mount_point(directory, disk.device), Some(disk.reserve()));
            let (size_bytes, free_bytes, usage) = (disk.size, disk.free, Vec::new());
            self.0.push((disk, FileSystemUsage { path, size_bytes, free_bytes, keep_free_bytes, usage }));
        }
        let rows = &mut self.0[index].1.usage;
        match rows.iter_mut().find(|row| row.kind == kind) {
            Some(row) => {
                row.used_bytes += used_bytes;
                row.reclaimable_bytes += reclaimable_bytes;
            }
            None => rows.push(Usage { kind, used_bytes, reclaimable_bytes, budget_bytes: disk.budget(kind) }),
        }
        Ok(())
    }

    /// The result. Whatever was not counted is [`Kind::Other`].
    pub fn finish(self) -> Vec<FileSystemUsage> {
        let complete = |(disk, mut found): (FileSystem, FileSystemUsage)| {
            let counted: u64 = found.usage.iter().map(|row| row.used_bytes).sum();
            let used_bytes = disk.size.saturating_sub(disk.unused).saturating_sub(counted);
            found.usage.sort_by_key(|row| row.kind);
            found.usage.push(Usage { kind: Kind::Other, used_bytes, reclaimable_bytes: 0, budget_bytes: None });
            found
        };
        self.0.into_iter().map(complete).collect()
    }
}

/// The topmost directory above `path` that is on this device.
fn mount_point(path: &Path, device: u64) -> String {
    let path = path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_else(|| path.into());
    let on_device = path.ancestors().take_while(|path| path.metadata().is_ok_and(|found| found.dev() == device));
    on_device.last().unwrap_or(&path).display().to_string()
}

/// The bytes that a file takes on its disk. A sparse file takes fewer than it has.
pub fn allocated(file: &fs::Metadata) -> u64 {
    file.blocks() * 512
}

/// The bytes that the files at and below `path` take. Symbolic links are not followed, and the hard links of a file
/// share its bytes.
pub fn bytes_below(path: &Path) -> u64 {
    fn walk(path: &Path, levels: u32) -> u64 {
        match path.symlink_metadata() {
            Ok(found) if !found.is_dir() => allocated(&found) / found.nlink().max(1),
            Ok(_) if levels > 0 => {
                fs::read_dir(path).into_iter().flatten().flatten().map(|entry| walk(&entry.path(), levels - 1)).sum()
            }
            // Files come and go meanwhile.
            Ok(_) | Err(_) => 0,
        }
    }
    walk(path, LEVELS)
}
