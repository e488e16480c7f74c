//! The directory of a backup until it is complete. A locked file in it tells a running backup from a killed one.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

const PREFIX: &str = "incomplete-backup-";
/// The lock file has a newline once it is locked, and then the name of the backup's snapshot.
const LOCK: &str = "lock";
const MAX_LOCK_BYTES: u64 = 256;

/// The directory is removed when it is dropped.
pub(super) struct Partial {
    lock: File,
    directory: TempDir,
}

impl Partial {
    pub fn create(parent: &Path) -> io::Result<Self> {
        let private = fs::Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;
        let mut lock = File::create(directory.path().join(LOCK))?;
        // On a file system without locks, the next backup gets none either, and removes nothing.
        let _ = lock.lock();
        lock.write_all(b"\n")?;
        Ok(Partial { lock, directory })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn note_snapshot(&mut self, name: &str) -> io::Result<()> {
        self.lock.write_all(name.as_bytes())?;
        self.lock.sync_all()
    }

    pub fn keep(self) -> io::Result<PathBuf> {
        fs::remove_file(self.path().join(LOCK))?;
        Ok(self.directory.keep())
    }
}

/// The name of the snapshot, if this is the directory of a killed backup.
fn abandoned(entry: &fs::DirEntry) -> Option<String> {
    let path = entry.path().join(LOCK);
    let is_partial = entry.file_name().to_str()?.starts_with(PREFIX)
        && entry.file_type().ok()?.is_dir()
        && path.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() > 0);
    let (lock, mut text) =
        (is_partial.then(|| File::options().read(true).write(true).open(&path))?.ok()?, String::new());
    lock.try_lock().ok()?;
    lock.take(MAX_LOCK_BYTES).read_to_string(&mut text).ok()?;
    // The backup may have been completed since the file was opened.
    path.exists().then(|| text.trim().into())
}

/// Removes the directories of killed backups, and returns the names of their snapshots.
pub(super) fn remove_leftovers(parent: &Path) -> Vec<String> {
    let mut snapshots = Vec::new();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let Some(snapshot) = abandoned(&entry) else { continue };
        snapshots.push(snapshot);
        match fs::remove_dir_all(entry.path()) {
            Ok(()) => note!("removed {}, which a killed backup has left", entry.path().display()),
            Err(error) => note!("warning: cannot remove {}: {error}", entry.path().display()),
        }
    }
    snapshots
}
