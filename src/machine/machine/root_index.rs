//! The index of root images: where this host has seen the image with a digest.
//!
//! `DIGEST` is a symbolic link to the copy that was used last. `DIGEST.copies` has a link to every copy, because the
//! last one may be a temporary file.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_64;

fn last_link(index: &Path, digest: u128) -> PathBuf {
    index.join(format!("{digest:032x}"))
}

fn copy_links(index: &Path, digest: u128) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(last_link(index, digest).with_extension("copies"));
    entries.into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Adds a copy of an image, and forgets those that are gone.
pub(super) fn add(index: &Path, digest: u128, path: &Path) -> io::Result<()> {
    let (link, path) = (last_link(index, digest), fs::canonicalize(path)?);
    let previous = fs::read_link(&link).ok();
    if previous.as_ref() == Some(&path) {
        return Ok(());
    }
    let copies = link.with_extension("copies");
    fs::create_dir_all(&copies)?;
    // Releases up to 0.5 write only the first kind of link.
    for copy in previous.iter().chain([&path]) {
        match symlink(copy, copies.join(format!("{:016x}", xxh3_64(copy.as_os_str().as_bytes())))) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for dangling in copy_links(index, digest).filter(|copy| matches!(copy.try_exists(), Ok(false))) {
        // Another process may be faster.
        let _ = fs::remove_file(dangling);
    }
    // Replaced atomically, because other processes may read the index.
    let new = link.with_extension(std::process::id().to_string());
    symlink(path, &new)?;
    fs::rename(new, link)
}

/// The files that had this digest when they were used, the last one first. Their contents may have changed since.
pub fn paths(index: &Path, digest: u128) -> Vec<PathBuf> {
    let last = fs::read_link(last_link(index, digest)).ok();
    let copies = copy_links(index, digest).filter_map(|link| fs::read_link(link).ok());
    let others = copies.filter(|copy| Some(copy) != last.as_ref());
    last.iter().cloned().chain(others).filter(|path| path.is_file()).collect()
}
