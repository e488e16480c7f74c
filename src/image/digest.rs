//! Computes the digest of an image's file, and records it in an extended attribute of that file.

#![allow(clippy::disallowed_methods, reason = "the time only decides whether a file is read again")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use xxhash_rust::xxh3::Xxh3;

use super::delta::DeltaFile;
use super::scan::{Access, access, map_images, scan};
use super::tree::naming;

const ATTRIBUTE: &str = "user.lockstep.digest";

/// How long a digest is [remembered](tune_for_command). A disk can damage a file without changing its times.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// A smaller file is read so fast that it could change afterwards, within the same tick of its times.
const LEAST_REMEMBERED_BYTES: u64 = 1 << 20;

/// A file's device, inode and size, and the time of its last write. A new link to it changes none of them.
type Version = (u64, u64, u64, i64, i64);
/// Digests, with the times at which they were computed.
type Remembered = BTreeMap<Version, (u128, Instant)>;

static REMEMBERED: OnceLock<Mutex<Remembered>> = OnceLock::new();

/// Lets this process map images to read them, and compute the digest of an unchanged file only once in 30 seconds. A
/// command's steps open the same images many times. Agents and replicas must not call it: they read an image to find
/// damage.
pub fn tune_for_command() {
    REMEMBERED.get_or_init(Mutex::default);
    map_images();
}

fn remembered() -> Option<MutexGuard<'static, Remembered>> {
    let mut all = REMEMBERED.get()?.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, (_, computed)| computed.elapsed() < REMEMBERED_FOR);
    Some(all)
}

fn version(file: &File) -> Option<Version> {
    let found = file.metadata().ok().filter(|found| found.len() >= LEAST_REMEMBERED_BYTES)?;
    Some((found.dev(), found.ino(), found.len(), found.mtime(), found.mtime_nsec()))
}

/// The digest of a file, from `compute` unless it is [remembered](tune_for_command).
pub fn digest_of(file: &File, compute: impl FnOnce() -> io::Result<u128>) -> io::Result<u128> {
    let version = version(file);
    if let Some((digest, _)) = version.and_then(|version| remembered()?.get(&version).copied()) {
        return Ok(digest);
    }
    tracing::debug!(bytes = file.metadata()?.len(), "computes the digest of an image");
    let digest = compute()?;
    if let Some((version, mut all)) = version.zip(remembered()) {
        all.insert(version, (digest, Instant::now()));
    }
    Ok(digest)
}

/// Changes the times of a file, without forgetting its digest.
pub(crate) fn keeping<T>(path: &Path, change: impl FnOnce() -> T) -> T {
    let file = REMEMBERED.get().and_then(|_| File::open(path).ok());
    let current = || version(file.as_ref()?);
    let (before, result) = (current(), change());
    if let Some(((before, after), mut all)) = before.zip(current()).zip(remembered())
        && let Some(known) = all.remove(&before)
    {
        all.insert(after, known);
    }
    result
}

/// Reads a whole file. Returns its length and its digest.
pub(crate) fn compute(path: &Path) -> io::Result<(u64, u128)> {
    DeltaFile::open(path).and_then(|file| compute_with(&file, access())).map_err(|error| naming(path, error))
}

pub(crate) fn compute_with(file: &DeltaFile, access: Access) -> io::Result<(u64, u128)> {
    let (bytes, mut hash) = (file.length()?, Xxh3::new());
    let compute = || scan(file, 0..bytes, access, |piece| hash.update(piece)).map(|()| hash.digest128());
    Ok((bytes, digest_of(file.own(), compute)?))
}

pub(crate) fn recorded(path: &Path) -> Result<u128, Errno> {
    let mut digest = [0; 16];
    getxattr(path, ATTRIBUTE, &mut digest[..]).map(|_| u128::from_be_bytes(digest))
}

/// Records the digest, unless the file has one, or its file system has no extended attributes.
pub(crate) fn record(path: &Path) {
    if recorded(path) == Err(Errno::NODATA)
        && let Ok((_, digest)) = compute(path)
    {
        let _ = setxattr(path, ATTRIBUTE, &digest.to_be_bytes(), XattrFlags::CREATE);
    }
}

/// Fails if a file no longer has its recorded digest.
pub(crate) fn check(path: &Path) -> io::Result<()> {
    match recorded(path) {
        Ok(digest) if compute(path)?.1 != digest => Err(naming(path, damaged())),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// The error for a file with another digest than it should have.
pub fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged: it no longer has the digest with which it was stored")
}
