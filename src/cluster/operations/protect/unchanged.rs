//! Tells a root image whose files have only new times from one that has changed. As in Docker, a fresh checkout must
//! not boot a service again. The times stay in the image, because web servers and caches go by them.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use lockstep_image::erofs::file_system;
use lockstep_image::tree::{Data, Kind, Tree};
use lockstep_machine::machine::root_image;

use super::bootable::root_here;
use crate::spec::{Image, Spec};
use crate::state::View;

/// Bytes of two files that are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

fn have_same_bytes(one: &Data, other: &Data) -> io::Result<bool> {
    if let (Data::Part { file, offset, length }, Data::Part { file: theirs, offset: at, length: bytes }) = (one, other)
        && std::sync::Arc::ptr_eq(file, theirs)
        && (offset, length) == (at, bytes)
    {
        return Ok(true);
    }
    let mut readers = [one.open()?.1, other.open()?.1];
    loop {
        let mut chunks = [Vec::new(), Vec::new()];
        for (reader, chunk) in readers.iter_mut().zip(&mut chunks) {
            reader.take(CHUNK_BYTES).read_to_end(chunk)?;
        }
        if chunks[0] != chunks[1] || chunks[0].is_empty() {
            return Ok(chunks[0] == chunks[1]);
        }
    }
}

/// The first path at which two trees differ in more than their times.
pub(crate) fn first_difference(one: &Tree, other: &Tree) -> io::Result<Option<PathBuf>> {
    let mut theirs = other.walk();
    for (path, id) in one.walk() {
        let Some((their_path, their_id)) = theirs.next() else { return Ok(Some(path)) };
        let (a, b) = (one.node(id), other.node(their_id));
        let is_same = path == their_path
            && (a.permissions, a.user, a.group) == (b.permissions, b.user, b.group)
            && one.extended(id) == other.extended(their_id)
            && match (&a.kind, &b.kind) {
                (Kind::File(a), Kind::File(b)) => have_same_bytes(a, b)?,
                (Kind::Directory(_), Kind::Directory(_)) => true,
                (Kind::Link(a), Kind::Link(b)) => a == b,
                (Kind::Special(a, one), Kind::Special(b, other)) => (a, one) == (b, other),
                _ => false,
            };
        if !is_same {
            return Ok(Some(path.min(their_path)));
        }
    }
    Ok(theirs.next().map(|(path, _)| path))
}

/// The image of an `earlier` specification, with its file, if the new one has the same files and is all that would boot
/// the VM. Outside Compose, only their rewritten programs may differ. An image that cannot be compared has changed.
pub(super) async fn earlier_image(
    view: &View,
    [earlier, wanted]: [&Spec; 2],
    new: &Image,
    file: &Path,
) -> Option<(Image, PathBuf)> {
    let (guest, mut kept) = (earlier.guest.as_ref()?, wanted.clone());
    let is_service = guest.program().ok()?.service.is_some();
    // This also lets the next comparison find the file on this computer.
    let open = |path: &Path| root_image::find(root_image::open(path).ok()?).ok();
    let opened = (is_service || !new.is_file).then(|| open(file))??;
    let new_files = file_system(opened.contents());
    if !is_service && new_files.len() as u64 == new.id.bytes {
        return None;
    }
    let old = guest.image.clone().filter(|old| old.id != new.id && old.origin == new.origin)?;
    kept.guest.as_mut()?.image = Some(old.clone());
    if earlier.until_boot_of(&kept).next_boot.is_some() {
        return None;
    }
    let old_file = root_here(view, guest, old.id).await.ok()?;
    let files = |path| Some(lockstep_machine::image::open(path).ok()?.1);
    let is_same = match is_service {
        true => first_difference(&files(&old_file)?, &files(file)?).ok()?.is_none(),
        false => file_system(open(&old_file)?.contents()) == new_files,
    };
    is_same.then_some((old, old_file))
}
