//! The copies of a log on one disk. A node that cannot trust its copy any more begins an empty one, which has
//! [another identity](crate::machine_log::NodeId::of_copy).
//!
//! Copy 0 is in the log's directory, and copy N in `copy-N` below it. The snapshots belong to all of them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::{FilesError, RESERVE, sync_directory};

/// A copy with this file is not opened again. That of copy 0 stays: release 0.4 knows no other copy, and would begin
/// an empty one under the old identity.
const LEFT: &str = "left";
const PREFIX: &str = "copy-";

/// The directory of a copy of the log in `log`.
pub fn directory(log: &Path, copy: u16) -> PathBuf {
    if copy == 0 { log.to_owned() } else { log.join(format!("{PREFIX}{copy}")) }
}

/// The number of the newest copy.
pub fn newest(log: &Path) -> Result<u16, FilesError> {
    if !is_left(log)? {
        return Ok(0);
    }
    Ok(entries(log)?.iter().filter_map(|path| number(path)).max().unwrap_or(0))
}

/// Whether the copy in this directory must not be used again.
pub fn is_left(copy: &Path) -> Result<bool, FilesError> {
    copy.join(LEFT).try_exists().map_err(FilesError::io("list", copy))
}

/// Marks the copy in this directory as one that must not be used again.
pub fn leave(copy: &Path) -> Result<(), FilesError> {
    File::create(copy.join(LEFT)).and_then(|mark| mark.sync_all()).map_err(FilesError::io("mark", copy))?;
    sync_directory(copy)
}

/// Removes the copies before this one, which is not copy 0.
pub fn remove_before(log: &Path, copy: u16) -> Result<(), FilesError> {
    for path in entries(log)? {
        if number(&path).is_some_and(|number| number < copy) {
            fs::remove_dir_all(&path).map_err(FilesError::io("remove", &path))?;
        } else if path.extension().is_some_and(|end| end == "log" || end == "new") || path.ends_with(RESERVE) {
            fs::remove_file(&path).map_err(FilesError::io("remove", &path))?;
        }
    }
    Ok(())
}

fn entries(log: &Path) -> Result<Vec<PathBuf>, FilesError> {
    let listed = fs::read_dir(log).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    listed.map_err(FilesError::io("list", log))
}

fn number(path: &Path) -> Option<u16> {
    path.file_name()?.to_str()?.strip_prefix(PREFIX)?.parse().ok()
}
