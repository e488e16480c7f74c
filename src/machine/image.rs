//! Opens root images for a machine.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use lockstep_image::tree::Tree;
use lockstep_image::{host, integrity};

use crate::log::frame;
use crate::machine::root_image;
use crate::machine::snapshot::RootImageId;

const _: () = assert!(u32::from_le_bytes(host::LOG_MAGIC) == u32::from_le_bytes(frame::MAGIC));

/// Opens an image for a machine and reads its list of files.
pub fn open(path: &Path) -> anyhow::Result<(RootImageId, Tree)> {
    let id = root_image::open(path)?;
    let image = root_image::find(id)?;
    let (file, is_own) = (image.file().clone(), integrity::expected_digest(path).is_some());
    let file = Arc::new(if is_own { file.with_digest(id.digest) } else { file });
    let tree = lockstep_image::erofs::read(image.contents(), &file).with_context(|| path.display().to_string())?;
    Ok((id, tree))
}
