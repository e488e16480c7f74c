//! Tells a root image whose files have only new times from one that has changed. As in Docker, a fresh checkout must
//! not boot a service again. The times stay in the image, because web servers and caches go by them.

use std::path::{Path, PathBuf};

use lockstep_cluster::state::View;
use lockstep_image::erofs::file_system;
use lockstep_machine::machine::root_image;
use lockstep_spec::root_files::keep_sources;
use lockstep_spec::{Image, VmSpec};

use crate::roots::{first_difference, root_here};

/// The image of an `earlier` specification, with its file, if the new one has the same files and is all that would boot
/// the VM. Outside Compose, only their rewritten programs may differ. An image that cannot be compared has changed.
pub(super) async fn earlier_image(
    view: &View,
    [earlier, wanted]: [&VmSpec; 2],
    new: &Image,
    file: &Path,
) -> Option<(Image, PathBuf)> {
    let (guest, mut kept) = (earlier.guest.as_ref()?, wanted.clone());
    let is_service = guest.program().service.is_some();
    // This also lets the next comparison find the file on this computer.
    let open = |path: &Path| root_image::find(root_image::open(path).ok()?).ok();
    let opened = (is_service || !new.is_file).then(|| open(file))??;
    let new_files = file_system(opened.contents());
    if !is_service && new_files.len() as u64 == new.id.bytes {
        return None;
    }
    let old = guest.image.clone().filter(|old| old.id != new.id && old.origin == new.origin)?;
    kept.guest.as_mut()?.image = Some(old.clone());
    let here = kept.clone();
    keep_sources(&mut kept, earlier);
    // In another folder all times differ, and the change of one setting must not look like one of the files.
    if kept == here && earlier.until_boot_of(&kept).next_boot.is_some() {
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
