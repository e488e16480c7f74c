//! The errors of a store.

use std::io;
use std::path::PathBuf;

use super::repair::DamagedBlock;
use crate::chain::storage::Version;

/// An error of a store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file of the store failed.
    #[error("cannot {what}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The database of the store failed.
    #[error("the database of the store")]
    Index(#[source] Box<redb::Error>),
    /// A block does not have the content that was written. Another node has it.
    #[error("{0}")]
    Corrupt(DamagedBlock),
    /// No space is left for data.
    #[error("the disk of the store is full")]
    Full,
    /// An earlier error leaves open what is on the disk.
    #[error("the store has failed, and must be opened again")]
    Failed,
    /// There is no such volume.
    #[error("there is no volume {0}")]
    NoVolume(String),
    /// There is a volume of this name.
    #[error("there is a volume {0} already")]
    VolumeExists(String),
    /// There is no such snapshot.
    #[error("volume {volume} has no snapshot of record {}.{}", .version.epoch, .version.number)]
    NoSnapshot {
        /// The name of the volume.
        volume: String,
        /// The record that would have made it.
        version: Version,
    },
    /// A range ends behind the end of the volume, or is longer than one request may be.
    #[error("{length} bytes at {at} are not in the volume, or too many for one request")]
    Range {
        /// The offset, bytes.
        at: u64,
        /// The length, bytes.
        length: u64,
    },
    /// An operation does not fit into the journal.
    #[error("an operation of {0} bytes is too large for the journal")]
    TooLarge(usize),
    /// A size is no multiple of the block size, or 0.
    #[error("{0} bytes are no size for a volume")]
    Size(u64),
    /// A record does not follow the newest one.
    #[error("record {}.{} does not come after {}.{}", .given.epoch, .given.number, .last.epoch, .last.number)]
    Order {
        /// The version of the record.
        given: Version,
        /// The newest one.
        last: Version,
    },
    /// The volume has records that are not committed.
    #[error("volume {0} has uncommitted records")]
    Uncommitted(String),
    /// Another process uses the directory.
    #[error("another process uses the store in {0}")]
    InUse(PathBuf),
    /// The directory has files of something else.
    #[error("{0} does not belong to a store")]
    Foreign(PathBuf),
    /// The store was written by a newer program.
    #[error("the store has format {found}, and this program knows formats up to {known}")]
    Newer {
        /// The format of the store.
        found: u32,
        /// The newest format that is known here.
        known: u32,
    },
    /// The store belongs to another node.
    #[error("the store is that of node {found}, not of {wanted}")]
    OtherNode {
        /// The node that it belongs to.
        found: u32,
        /// The node that it should belong to.
        wanted: u32,
    },
    /// Something that was stable cannot be read.
    #[error("{0} is damaged")]
    Damaged(&'static str),
}

/// The parts of the file of blocks that [`StoreError::Damaged`] names. All others are in the database.
pub(super) const HEADER_OF_BLOCKS: &str = "the header of the file of blocks";
pub(super) const END_OF_BLOCKS: &str = "the end of the file of blocks";
pub(super) const JOURNAL: &str = "the journal";

/// Converts the various errors of redb.
pub(super) fn index(error: impl Into<redb::Error>) -> StoreError {
    StoreError::Index(Box::new(error.into()))
}

/// Adds to an error what was tried.
pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { what, source }
}
