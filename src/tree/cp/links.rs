//! Tells the symbolic links that a guest has sent from the user's own. `cp` follows only the latter.
//!
//! A link can have no extended attribute of a user, so the mark is the fraction of a second in its time of modification.
//! It stays with the link when that is moved, or copied with its times.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::bail;

/// The mark, in nanoseconds. File systems that count in units of 100 ns keep it too.
pub(crate) const MARK_NS: u32 = 424_242_400;

/// The most links that Linux follows in one path.
const FOLLOWED_MAX: usize = 40;

/// The time of modification for a guest's link.
pub fn marked(modified: Duration) -> Duration {
    Duration::new(modified.as_secs(), MARK_NS)
}

/// Whether this very file is a link that a guest has sent.
pub(crate) fn is_guests(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_symlink() && found.mtime_nsec() == i64::from(MARK_NS))
}

/// Fails if the way to a file leads through a guest's link.
pub fn check(path: &Path) -> anyhow::Result<()> {
    let Some(link) = find(path, &mut 0)? else { return Ok(()) };
    bail!("{} is a symbolic link that was copied out of a VM, so cp does not follow it", link.display())
}

fn find(path: &Path, followed: &mut usize) -> io::Result<Option<PathBuf>> {
    let mut walked = PathBuf::new();
    for part in path.components() {
        let directory = walked.clone();
        walked.push(part);
        if is_guests(&walked) {
            return Ok(Some(walked));
        }
        // The user's own link may lead to a guest's.
        let Ok(target) = fs::read_link(&walked) else { continue };
        *followed += 1;
        if *followed > FOLLOWED_MAX {
            return Err(nix::errno::Errno::ELOOP.into());
        }
        if let Some(link) = find(&directory.join(target), followed)? {
            return Ok(Some(link));
        }
    }
    Ok(None)
}
