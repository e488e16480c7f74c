//! The hidden volume on which a VM's guest keeps the layers of its containers: what they write outside of their volumes.
//!
//! No record names it, so snapshots, backups and moves pass it by. The VM's host creates it at the guest's first write.

use crate::catalogue::{CatalogueError, Known};

/// No volume of a Compose project or of a mount begins with a dot.
const PREFIX: &str = ".layers.";

/// The name of a VM's hidden volume.
pub fn volume_of(vm: &str) -> String {
    format!("{PREFIX}{vm}")
}

/// Whether this is the name of a hidden volume.
pub fn is_hidden(volume: &str) -> bool {
    volume.starts_with(PREFIX)
}

/// Deletes the hidden volume of a VM, if it has one.
pub async fn delete(known: &Known, vm: &str) -> Result<(), CatalogueError> {
    let name = volume_of(vm);
    if !known.newest().catalogue.volumes.contains_key(&name) {
        return Ok(());
    }
    match known.change(move |new| new.catalogue.delete(&name)).await {
        Err(CatalogueError::NoVolume(_)) => Ok(()),
        deleted => deleted,
    }
}
