//! Makes and reads root images, which contain the files of unmodified Linux programs in a guest.
//!
//! An image is made from a [`tree`] of files and written as an [`erofs`] file system, which Linux can also mount and
//! check. The files come from a directory, an [`archive`], a [`container`] image, or a program on this [`host`].
//! `registry` pulls container images into the [`store`].

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

pub mod archive;
pub mod bind;
pub mod blocks;
pub mod cache;
mod compression;
pub mod container;
mod copy;
pub mod delta;
mod digest;
mod dpkg;
pub mod erofs;
pub mod extended;
pub mod file;
pub mod host;
mod in_use;
pub mod integrity;
pub mod layers;
pub mod oci;
pub mod program;
pub mod reference;
#[cfg(feature = "registry")]
pub mod registry;
pub mod rewritten;
pub mod roots;
mod scan;
pub mod scratch;
pub mod store;
pub mod tree;
pub mod unpack;

use std::path::Path;

use anyhow::Context;

use tree::{Data, Tree};

/// The files in `from`: a directory, a tar archive (optionally with gzip or zstd), or a container image in one of these.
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
