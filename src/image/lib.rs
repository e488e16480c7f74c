//! Makes and opens root images, which contain the files of unmodified Linux programs in a guest.
//!
//! An image is made from a [`tree`] of files and written as an [`erofs`] file system, which Linux can also mount and
//! check. The files come from a directory, an [`archive`], a [`container`] image, or a program on this [`host`].

pub mod archive;
pub mod cache;
pub mod container;
pub mod erofs;
pub mod host;
pub mod program;
pub mod tree;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;

use crate::machine::root_image;
use crate::machine::snapshot::RootImageId;
use tree::{Data, Tree};

/// The files in `from`: a directory, a tar archive (optionally with gzip), or a container image in one of these.
/// Compressed archives are unpacked to unnamed files in `scratch`.
pub fn files(from: &Path, scratch: &Path) -> anyhow::Result<Tree> {
    let mut tree = Tree::default();
    let in_it = || from.display().to_string();
    if from.is_dir() {
        tree.insert_host(Path::new(""), from).context("cannot read the directory")?;
    } else {
        archive::unpack(&mut tree, &Data::File(from.into()), false, scratch).with_context(in_it)?;
    }
    Ok(container::unpack(&tree, scratch).with_context(in_it)?.unwrap_or(tree))
}

/// Opens an image for a machine and reads its list of files.
pub fn open(path: &Path) -> anyhow::Result<(RootImageId, Tree)> {
    let id = root_image::open(path)?;
    let image = root_image::find(id)?;
    let file = Arc::new(File::open(path).with_context(|| format!("cannot read {}", path.display()))?);
    let tree = erofs::read(image.contents(), &file).with_context(|| path.display().to_string())?;
    Ok((id, tree))
}
