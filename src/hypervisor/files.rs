//! Access to files that the user names. No file is replaced by half a result, or read without a size limit.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};

/// Makes a sparse file at least this long. Unlike a truncation, it cannot cut off what another process has just added.
pub fn extend(file: &File, length: u64) -> std::io::Result<()> {
    let last = i64::try_from(length.saturating_sub(1)).map_err(std::io::Error::other)?;
    let _ = nix::fcntl::fallocate(file, nix::fcntl::FallocateFlags::empty(), last, 1);
    // Not all file systems can do that, and it needs a free block.
    if file.metadata()?.len() < length {
        file.set_len(length)?;
    }
    file.sync_all()
}

/// Writes a file with `write`. An existing file is replaced only when that has succeeded.
pub fn replace<T>(path: &Path, write: impl FnOnce(&File) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut partial = path.to_owned().into_os_string();
    partial.push(".partial");
    let cannot = || format!("cannot write {}", path.display());
    let out = File::create(&partial).with_context(cannot)?;
    let written = write(&out).and_then(|written| {
        out.sync_all().and_then(|()| std::fs::rename(&partial, path)).with_context(cannot)?;
        Ok(written)
    });
    if written.is_err() {
        // If this fails, the file does not exist, or its name shows that it is incomplete.
        let _ = std::fs::remove_file(&partial);
    }
    written
}

/// Creates the directory of a daemon's data, unless it exists. Other users must not read VMs' disks and secrets there.
pub fn create_private_directory(path: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let above = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let created = above.and_then(|()| std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path));
    created.with_context(|| format!("cannot create {}", path.display()))
}

/// Reads a whole file, if it has at most `limit` bytes. The limit is checked while reading, because devices and pipes
/// do not report their size.
pub fn read(path: &Path, limit: u64) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(limit.saturating_add(1)).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(bytes.len() as u64 <= limit, "{} is too large (at most {limit} bytes)", path.display());
    Ok(bytes)
}
