//! What takes the place of archives in a program that was built without storage nodes.

use super::Batch;
use super::client::LogAccess;
use super::snapshots::{ArchivedSnapshot, SnapshotRecord};
use crate::wire::FrameError;
use std::path::Path;

/// An archive cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("this program was built without the feature `store`, which archives need")]
pub struct ArchiveError;

/// There is none.
#[derive(Clone, Debug)]
pub enum Archive {}

/// Entries in an archive.
pub enum ArchivedEntries {}

impl Archive {
    /// Fails.
    pub fn open(_: &str) -> Result<Self, ArchiveError> {
        Err(ArchiveError)
    }

    /// Where it is.
    pub fn url(&self) -> &str {
        match *self {}
    }

    /// The snapshots of a machine.
    pub async fn list(&self, _: &str) -> Result<Vec<ArchivedSnapshot>, ArchiveError> {
        match *self {}
    }

    /// Archives a snapshot.
    pub async fn store(&self, _: &str, _: &LogAccess, _: SnapshotRecord, _: u64, _: &Path) -> Result<(), ArchiveError> {
        match *self {}
    }

    /// Copies a snapshot, and returns the entries after it.
    pub async fn fetch(&self, _: &str, _: &ArchivedSnapshot, _: &Path) -> Result<ArchivedEntries, ArchiveError> {
        match *self {}
    }
}

impl ArchivedEntries {
    /// The next batch.
    pub async fn next(&mut self) -> Result<Option<Batch>, FrameError> {
        match *self {}
    }
}
