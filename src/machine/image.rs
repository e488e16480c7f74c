//! Opens root images for a machine.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use lockstep_image::host;
use lockstep_image::tree::Tree;

use crate::log::frame;
use crate::machine::root_image;
use crate::machine::snapshot::RootImageId;

const _: () = assert!(u32::from_le_bytes(host::LOG_MAGIC) == u32::from_le_bytes(frame::MAGIC));

/// Opens an image for a machine and reads its list of files.
pub fn open(path: &Path) -> anyhow::Result<(RootImageId, Tree)> {
    let id = root_image::open(path)?;
    let image = root_image::find(id)?;
    let file = Arc::new(File::open(path).with_context(|| format!("cannot read {}", path.display()))?);
    let tree = lockstep_image::erofs::read(image.contents(), &file).with_context(|| path.display().to_string())?;
    Ok((id, tree))
}
