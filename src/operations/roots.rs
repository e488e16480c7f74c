//! Gets the root images of VMs to this computer, and compares their files.

use std::io::{self, Read};
use std::path::PathBuf;

use anyhow::Context;
use lockstep_cluster::files::images;
use lockstep_cluster::state::View;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::cache;
use lockstep_image::roots::{RootId, Roots};
use lockstep_image::tree::{Data, Kind, Tree};
use lockstep_machine::machine::root_index;
use lockstep_spec::{Guest, VmSpec};

/// Bytes of two files that are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// The guest's image as a file of this computer, which gets it from the hosts if need be.
pub async fn root_here(view: &View, guest: &Guest, id: RootId) -> anyhow::Result<PathBuf> {
    match copy_here(guest, id) {
        Some(path) => Ok(path),
        None => fetch(view, id).await,
    }
}

/// A file of this computer with the guest's image.
pub(super) fn copy_here(guest: &Guest, id: RootId) -> Option<PathBuf> {
    let used = cache::directory().into_iter().flat_map(|cache| root_index::paths(&cache.join(cache::INDEX), id.digest));
    let named = guest.root.iter().map(PathBuf::from).filter(|path| path.is_absolute());
    named.chain(used).find(|path| RootId::of(path).is_ok_and(|found| found == id))?.canonicalize().ok()
}

/// Gets an image from the hosts.
pub async fn fetch(view: &View, id: RootId) -> anyhow::Result<PathBuf> {
    let cache = cache::directory().context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?;
    let (roots, bar) = (Roots::at(cache.join("fetched")), progress_bar(id.bytes));
    let fetched = images::fetch(&images::ports(view), id, &roots, |at| bar.set_position(at)).await;
    bar.finish_and_clear();
    roots.tidy(&[id].into());
    fetched
}

fn have_same_bytes(one: &Data, other: &Data) -> io::Result<bool> {
    if let (Data::Part { file, offset, length }, Data::Part { file: theirs, offset: at, length: bytes }) = (one, other)
        && length == bytes
        && file.shares(*offset..offset + length, theirs, *at)
    {
        return Ok(true);
    }
    let ((mut left, mut ours), (length, mut theirs)) = (one.open()?, other.open()?);
    if left != length {
        return Ok(false);
    }
    let [mut a, mut b] = [(); 2].map(|()| vec![0; left.min(CHUNK_BYTES) as usize]);
    while left > 0 {
        let chunk = left.min(CHUNK_BYTES) as usize;
        ours.read_exact(&mut a[..chunk])?;
        theirs.read_exact(&mut b[..chunk])?;
        if a[..chunk] != b[..chunk] {
            return Ok(false);
        }
        left -= chunk as u64;
    }
    Ok(true)
}

/// A path at which two trees differ in more than their times. Contents are read last, and the likeliest first: files
/// whose times differ, and small ones.
pub fn first_difference(one: &Tree, other: &Tree) -> io::Result<Option<PathBuf>> {
    let (mut theirs, mut files) = (other.walk(), Vec::new());
    for (path, id) in one.walk() {
        let Some((their_path, their_id)) = theirs.next() else { return Ok(Some(path)) };
        let (a, b) = (one.node(id), other.node(their_id));
        let is_same = path == their_path
            && (a.permissions, a.user, a.group) == (b.permissions, b.user, b.group)
            && one.extended(id) == other.extended(their_id)
            && match (&a.kind, &b.kind) {
                (Kind::File(ours), Kind::File(theirs)) => {
                    let length = ours.open()?.0;
                    files.push(((a.modified == b.modified, length), path.clone(), ours, theirs));
                    length == theirs.open()?.0
                }
                (Kind::Directory(_), Kind::Directory(_)) => true,
                (Kind::Link(a), Kind::Link(b)) => a == b,
                (Kind::Special(a, one), Kind::Special(b, other)) => (a, one) == (b, other),
                _ => false,
            };
        if !is_same {
            return Ok(Some(path.min(their_path)));
        }
    }
    if let Some((path, _)) = theirs.next() {
        return Ok(Some(path));
    }
    files.sort_by_key(|(rank, ..)| *rank);
    for (_, path, ours, theirs) in files {
        if !have_same_bytes(ours, theirs)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// The files of a VM's root image.
pub async fn files_of(view: &View, spec: &VmSpec) -> anyhow::Result<Tree> {
    let guest = spec.guest.as_ref().context("it has no guest")?;
    let file = root_here(view, guest, guest.image.as_ref().context("it has no image")?.id).await?;
    Ok(lockstep_machine::image::open(&file)?.1)
}
