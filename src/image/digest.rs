//! Computes the digest of an image's file, and records it in an extended attribute of that file.

#![allow(clippy::disallowed_methods, reason = "the time only decides whether a file is read again")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use xxhash_rust::xxh3::Xxh3;

use super::delta::DeltaFile;
use super::file::{damaged, naming};
use super::scan::{Access, access, map_images, scan};

const ATTRIBUTE: &str = "user.lockstep.digest";

/// How long a digest is [remembered](tune_for_command). A disk can damage a file without changing its times.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// A smaller file is read so fast that it could change afterwards, within the same tick of its times.
const LEAST_REMEMBERED_BYTES: u64 = 1 << 20;

/// The device, inode, size and time of the last write of an image's files. A new link to one changes none of them.
type Version = Vec<(u64, u64, u64, i64, i64)>;
/// Digests, with the times at which they were computed.
type Remembered = BTreeMap<Version, (u128, Instant)>;

static REMEMBERED: Mutex<Remembered> = Mutex::new(BTreeMap::new());
static IS_COMMAND: AtomicBool = AtomicBool::new(false);

/// Lets this process map images to read them, and compute the digest of an unchanged file only once in 30 seconds. A
/// command's steps open the same images many times. Agents and replicas must not call it: they read an image to find
/// damage, unless they have just written it.
pub fn tune_for_command() {
    IS_COMMAND.store(true, Relaxed);
    map_images();
}

fn remembered() -> MutexGuard<'static, Remembered> {
    let mut all = REMEMBERED.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, (_, computed)| computed.elapsed() < REMEMBERED_FOR);
    all
}

fn version(image: &DeltaFile) -> Option<Version> {
    let of_file =
        |file: &File| file.metadata().ok().map(|it| (it.dev(), it.ino(), it.len(), it.mtime(), it.mtime_nsec()));
    image.length().ok().filter(|bytes| *bytes >= LEAST_REMEMBERED_BYTES)?;
    image.files().map(of_file).collect()
}

/// The digest of an image, from `compute` unless it is [remembered](tune_for_command).
pub fn digest_of(image: &DeltaFile, compute: impl FnOnce() -> io::Result<u128>) -> io::Result<u128> {
    recall_or(image, IS_COMMAND.load(Relaxed), compute)
}

fn recall_or(image: &DeltaFile, remembers: bool, compute: impl FnOnce() -> io::Result<u128>) -> io::Result<u128> {
    let version = version(image);
    if let Some((digest, _)) = version.as_ref().and_then(|version| remembered().get(version).copied()) {
        return Ok(digest);
    }
    tracing::debug!(bytes = image.length()?, "computes the digest of an image");
    let digest = compute()?;
    remembered().extend(version.filter(|_| remembers).map(|version| (version, (digest, Instant::now()))));
    Ok(digest)
}

/// Changes the times of an image's file, without forgetting its digest.
pub(crate) fn keeping<T>(path: &Path, change: impl FnOnce() -> T) -> T {
    let image = DeltaFile::open(path).ok();
    let current = || version(image.as_ref()?);
    let (before, result, mut all) = (current(), change(), remembered());
    if let Some((known, after)) = before.and_then(|before| all.remove(&before)).zip(current()) {
        all.insert(after, known);
    }
    result
}

/// Reads a whole file. Returns its length and its digest.
pub(crate) fn compute(path: &Path) -> io::Result<(u64, u128)> {
    let compute = |image: DeltaFile| Ok((image.length()?, digest_of(&image, || hash(&image, access()))?));
    DeltaFile::open(path).and_then(compute).map_err(|error| naming(path, error))
}

/// The same for an image that this process has just written.
pub(crate) fn compute_for_new(image: &DeltaFile) -> io::Result<(u64, u128)> {
    Ok((image.length()?, recall_or(image, true, || hash(image, Access::Map))?))
}

fn hash(image: &DeltaFile, access: Access) -> io::Result<u128> {
    let mut hash = Xxh3::new();
    scan(image, 0..image.length()?, access, |piece| hash.update(piece)).map(|()| hash.digest128())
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
