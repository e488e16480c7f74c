//! Caches images made from this host's files. It also records the path of each used image by its digest, so that a
//! replay finds it.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use xxhash_rust::xxh3::Xxh3;

use super::delta::{Draft, LEAST_LENT_BYTES, Sealed, links};
use super::file::{create_private, is_image, naming};
use super::tree::{Data, Kind, Tree};
use super::{digest, erofs, rewritten};

/// If the cache has more bytes than this, the images that were not used for the longest time are deleted.
const MOST_BYTES: u64 = 4 << 30;

/// Where the cache is in `$XDG_CACHE_HOME`.
pub const BELOW_CACHE_HOME: &str = "lockstep/images";
/// The directory in the cache with a link to each image that was used, named by its digest.
pub const INDEX: &str = "by-digest";

/// The cache directory: `$XDG_CACHE_HOME/lockstep/images`, or `~/.cache/lockstep/images`.
pub fn directory() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")))?;
    Some(cache.join(BELOW_CACHE_HOME))
}

/// The image of these files. Makes it if it is not in the cache or is damaged, and returns whether it did.
pub fn image(tree: &Tree) -> anyhow::Result<(PathBuf, bool)> {
    open(tree, |path| Ok(digest::check(path)?)).map(|(path, is_new, ())| (path, is_new))
}

/// The same for a caller that reads the whole image anyway. `open` must fail if the image is damaged.
pub fn open<T>(tree: &Tree, open: impl Fn(&Path) -> anyhow::Result<T>) -> anyhow::Result<(PathBuf, bool, T)> {
    let directory = directory().context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?;
    create_private(&directory)?;
    let rewrites = rewritten::is_worthwhile(tree);
    let rewriter = if rewrites { lockstep_rewriter::stored::VERSION } else { "" };
    let path = directory.join(format!("{:032x}.img", key(tree, rewriter)?));
    // The modification time is the time of the last use.
    let now = TimeSpec::UTIME_NOW;
    if digest::keeping(&path, || utimensat(AT_FDCWD, &path, &now, &now, UtimensatFlags::FollowSymlink)).is_ok() {
        // Releases up to 0.7 have recorded none.
        digest::record(&path);
        match open(&path) {
            Ok(opened) => return Ok((path, false, opened)),
            Err(error) => tracing::warn!("{error:#}. It is made again"),
        }
    }
    let file = write_beside(tree, &path, rewrites, Draft::seal_here)?;
    digest::record(file.path());
    file.persist(&path).with_context(|| cannot_write(&path))?;
    tidy(&directory, |other| other == path);
    open(&path).map(|opened| (path, true, opened))
}

/// Writes the whole image of `tree` atomically. `rewrites`: with its [`rewritten`] programs.
pub fn write(tree: &Tree, out: &Path, rewrites: bool) -> anyhow::Result<()> {
    write_beside(tree, out, rewrites, Draft::seal_whole)?.persist(out).with_context(|| cannot_write(out))
}

fn cannot_write(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

/// Writes an image to a temporary file that can be renamed to `out`.
fn write_beside(
    tree: &Tree,
    out: &Path,
    rewrites: bool,
    seal: fn(Draft) -> io::Result<Sealed>,
) -> anyhow::Result<Sealed> {
    let place = out.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let cannot = || cannot_write(out);
    // The umask limits the permissions, as for other files.
    let permissions = fs::Permissions::from_mode(0o666);
    let file = tempfile::Builder::new().permissions(permissions).tempfile_in(place).with_context(cannot)?;
    let mut draft = Draft::new(file).with_context(cannot)?;
    let places = erofs::write_draft(tree, &mut draft).with_context(cannot)?;
    if rewrites {
        let cached = directory().map(|cache| by_last_use(&cache)).unwrap_or_default();
        let earlier = Vec::from_iter(cached.into_iter().rev().map(|(path, _)| path));
        rewritten::append(&mut draft, places.files, &earlier).with_context(cannot)?;
    }
    seal(draft).with_context(cannot)
}

/// A hash of what the image is made from: names, owners and permissions; for the host's files also size, inode and time
/// of change. A file of a large image counts by its place there, so that it need not be read.
fn key(tree: &Tree, rewriter: &str) -> io::Result<u128> {
    let mut key = Xxh3::new();
    key.update(rewriter.as_bytes());
    for (path, id) in tree.walk() {
        let node = tree.node(id);
        key.update(path.as_os_str().as_bytes());
        key.update(b"\0");
        // Ignore a directory's time: it changes whenever a program creates and deletes a file there.
        let modified = if matches!(node.kind, Kind::Directory(_)) { 0 } else { node.modified };
        let mut numbers = vec![node.permissions.into(), node.user.into(), node.group.into(), modified];
        match &node.kind {
            Kind::File(Data::File(path)) => {
                let found = fs::metadata(path).map_err(|error| naming(path, error))?;
                numbers.extend([
                    1,
                    found.len(),
                    found.dev(),
                    found.ino(),
                    found.ctime() as u64,
                    found.ctime_nsec() as u64,
                ]);
            }
            Kind::File(Data::Part { file, offset, length })
                if let Some(digest) = file.digest()
                    && file.length()? >= LEAST_LENT_BYTES =>
            {
                numbers.extend([6, digest as u64, (digest >> 64) as u64, *offset, *length]);
            }
            Kind::File(data) => numbers.extend([2, data.scan(|piece| key.update(piece))?]),
            Kind::Link(target) => {
                numbers.push(3);
                key.update(target);
            }
            Kind::Directory(entries) => numbers.extend([4, entries.len() as u64]),
            Kind::Special(kind, device) => numbers.extend([5, (*kind).into(), (*device).into()]),
        }
        for (name, value) in tree.extended(id).into_iter().flatten() {
            numbers.extend([name.len() as u64, value.len() as u64]);
            key.update(&[&name[..], value].concat());
        }
        numbers.iter().for_each(|number: &u64| key.update(&number.to_le_bytes()));
    }
    Ok(key.digest128())
}

/// The images in a directory with their sizes. The one that was used last is last.
fn by_last_use(directory: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let images = entries.map(|entry| entry.path()).filter(|path| is_image(path));
    let with_time =
        |path: PathBuf| fs::metadata(&path).ok().map(|found| (found.mtime(), found.mtime_nsec(), path, found.len()));
    let mut images: Vec<_> = images.filter_map(with_time).collect();
    images.sort();
    images.into_iter().map(|(.., path, bytes)| (path, bytes)).collect()
}

/// Deletes the images that were not used for the longest time, if those that are not kept have too many bytes. Ignores
/// errors.
pub(crate) fn tidy(directory: &Path, is_kept: impl Fn(&Path) -> bool) {
    let mut images = by_last_use(directory);
    images.retain(|(path, _)| !is_kept(path));
    let mut total: u64 = images.iter().map(|(_, bytes)| bytes).sum();
    for (path, bytes) in images {
        if total > MOST_BYTES && fs::remove_file(&path).is_ok() {
            total -= bytes;
        }
    }
    links::delete_unused(directory);
}
