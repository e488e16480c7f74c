//! Searches and measures the files of an ext4 file system. A guest has written it, so it may be damaged.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use lockstep_ext4::{self as ext4, Device, Entry, FileSystem, FileType, ROOT};

use crate::node::{Entries, damaged_directory, resolve};

/// A search ends after so many entries. They are the ones next to the root.
const MAX_SEARCHED: usize = 10_000;
/// After so many entries, the metadata that they have not needed leave the cache.
const SWEEP_EVERY: usize = 4096;

/// Visits the entries below a directory, the upper ones first. `visit` gets each with the path of its directory.
fn walk<D: Device>(
    system: &mut FileSystem<D>,
    top: u32,
    mut visit: impl FnMut(&mut FileSystem<D>, &Path, &Entry) -> ext4::Result<ControlFlow<()>>,
) -> ext4::Result<()> {
    let (mut ahead, mut seen, mut count) = (VecDeque::from([(PathBuf::new(), top)]), BTreeSet::from([top]), 0);
    while let Some((path, directory)) = ahead.pop_front() {
        let mut entries = Entries::of(directory);
        while let Some(entry) = entries.next(system)? {
            if visit(system, &path, &entry)?.is_break() {
                return Ok(());
            }
            if entry.file_type == FileType::Directory {
                if !seen.insert(entry.inode) {
                    return Err(damaged_directory(entry.inode));
                }
                ahead.push_back((path.join(OsStr::from_bytes(&entry.name)), entry.inode));
            }
            count += 1;
            if count % SWEEP_EVERY == 0 {
                system.shrink_cache();
            }
        }
    }
    Ok(())
}

/// The paths near the root whose last names are wanted.
pub fn find(system: &mut FileSystem<impl Device>, is_wanted: impl Fn(&[u8]) -> bool) -> ext4::Result<Vec<PathBuf>> {
    let (mut found, mut count) = (Vec::new(), 0);
    walk(system, ROOT, |_, directory, Entry { name, .. }| {
        found.extend(is_wanted(name).then(|| directory.join(OsStr::from_bytes(name))));
        count += 1;
        Ok(if count < MAX_SEARCHED { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// The bytes that the files below a directory take, without holes. 0 if there is no such directory.
pub fn stored_bytes(system: &mut FileSystem<impl Device>, directory: &Path) -> ext4::Result<u64> {
    let top = match resolve(system, directory.as_os_str().as_bytes()) {
        Ok(top) if system.attributes(top)?.file_type == FileType::Directory => top,
        Ok(_) | Err(ext4::Error::NotFound | ext4::Error::NotDirectory) => return Ok(0),
        Err(error) => return Err(error),
    };
    let (mut sum, mut linked) = (0u64, BTreeSet::new());
    walk(system, top, |system, _, entry| {
        let found = system.attributes(entry.inode)?;
        if found.links == 1 || linked.insert(entry.inode) {
            sum = sum.saturating_add(found.sectors.saturating_mul(512));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(sum)
}
