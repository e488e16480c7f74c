//! Keeps the catalogue of the storage nodes and volumes where the registers of VMs are: as the files
//! `store/catalogue.<number>` in a directory, or as the node or key `ROOT/store` of an ensemble.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::{SharedValue, SharedValueError};

use super::uri::ArbiterUri;
use super::{ArbiterError, etcd, zookeeper};
use crate::versioned_file::{Folder, Published, Version, VersionedFile};

/// The most bytes of a value that are read from a file.
const MAX_BYTES: u64 = 64 << 20;
/// Older versions of a value that are kept.
const KEPT: u64 = 3;
/// Where a directory has the catalogue.
const FOLDER: &str = "store";

/// Opens the catalogue at an arbiter. For an ensemble, this returns before a server has answered.
pub fn open(uri: &ArbiterUri) -> Result<Arc<dyn SharedValue>, ArbiterError> {
    Ok(match uri {
        ArbiterUri::File(directory) => Arc::new(ValueFile::open(directory, FOLDER, "catalogue")?),
        ArbiterUri::ZooKeeper(ensemble) => over(zookeeper::Sessions::shared(ensemble)?),
        ArbiterUri::Etcd(ensemble) => Arc::new(etcd::Etcd::open(ensemble)?.catalogue()),
    })
}

/// Opens the catalogue in a directory, if anybody has done so before.
pub(super) fn in_directory(directory: &Path) -> Result<Option<Arc<dyn SharedValue>>, ArbiterError> {
    let path = directory.join(FOLDER);
    let exists = path.try_exists().map_err(|source| ArbiterError::Storage { what: "find", path, source })?;
    exists.then(|| open(&ArbiterUri::File(directory.into()))).transpose()
}

/// Opens the catalogue over existing sessions.
pub fn over(sessions: Arc<zookeeper::Sessions>) -> Arc<dyn SharedValue> {
    Arc::new(zookeeper::value::Value::at(format!("{}/store", sessions.root()), sessions))
}

/// A value in files.
pub(super) struct ValueFile(VersionedFile<Folder>);

impl ValueFile {
    /// The files `folder/name.<number>` in a directory.
    pub fn open(directory: &Path, folder: &str, name: &str) -> Result<Self, ArbiterError> {
        Ok(ValueFile(VersionedFile::new(Self::folder(directory, folder)?, name, MAX_BYTES)))
    }

    /// The same for a value that other users must not read.
    pub fn open_private(directory: &Path, folder: &str, name: &str) -> Result<Self, ArbiterError> {
        Ok(ValueFile(VersionedFile::new(Self::folder(directory, folder)?.private(), name, MAX_BYTES)))
    }

    fn folder(directory: &Path, folder: &str) -> Result<Folder, ArbiterError> {
        let path = directory.join(folder);
        // The directory above must exist: it could be a mount point whose storage is missing.
        match std::fs::create_dir(&path) {
            Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
                Err(ArbiterError::Storage { what: "make", path, source })
            }
            Ok(()) | Err(_) => Ok(Folder::new(&path)),
        }
    }
}

impl SharedValue for ValueFile {
    fn read(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
        Ok(self.0.top()?.map(|Version { number, bytes }| (number, bytes)))
    }

    fn sibling(&self, name: &str) -> Option<Arc<dyn SharedValue>> {
        Some(Arc::new(ValueFile(VersionedFile::new(self.0.directory().clone(), name, MAX_BYTES))))
    }

    fn set(&self, number: u64, value: &[u8]) -> Result<bool, SharedValueError> {
        let published = self.0.publish(&Version { number, bytes: value.into() })?;
        if published == Published::Top {
            self.0.clear_below(number.saturating_sub(KEPT))?;
        }
        Ok(published == Published::Top)
    }
}
