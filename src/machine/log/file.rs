//! The log file: what the log starts from (a boot or a snapshot), frames of entries, and a close frame.
//!
//! Between the entries there may be more snapshots, from which a replay can start.
//!
//! A file without a close frame is called incomplete. It can be read up to its last whole frame. A killed recorder
//! leaves such a file behind.

use std::io;
use std::path::PathBuf;

use super::boot::BootError;
use super::codec::CodecError;
use super::frame::{FrameError, FrameKind};
use super::stream::StreamError;

mod read;
mod write;

pub use read::{Bookmark, Ending, LogReader, StateFrame};
pub use write::LogWriter;

/// The most bytes of entries in one frame.
const BATCH_BYTES: usize = 64 << 10;

/// Why a log cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The file cannot be opened for reading.
    #[error("cannot open the log {}", .path.display())]
    Open {
        /// Its path.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The file cannot be created.
    #[error("cannot create the log {}", .path.display())]
    Create {
        /// Its path.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Reading failed.
    #[error("cannot read the log")]
    Read(#[source] io::Error),
    /// Writing failed.
    #[error("cannot write the log")]
    Write(#[source] io::Error),
    /// An earlier write failed; the file ends with what was written before that.
    #[error("the log ends here, because an earlier write failed")]
    Broken,
    /// The writer has closed the log.
    #[error("the log is closed")]
    Closed,
    /// An entry cannot follow the ones before.
    #[error("entry {number} cannot be logged")]
    Encode {
        /// The number it would have had.
        number: u64,
        /// What is wrong with it.
        #[source]
        source: CodecError,
    },
    /// There is no valid frame of this version at this offset.
    #[error("at byte {offset} of the log")]
    Frame {
        /// Where the frame begins.
        offset: u64,
        /// What is wrong with it.
        #[source]
        source: FrameError,
    },
    /// The log ends inside its boot frame, after this many bytes.
    #[error("the log ends after {0} bytes, inside its boot record")]
    CutBoot(u64),
    /// The boot record cannot be read or written.
    #[error("what the log starts from")]
    Boot(#[from] BootError),
    /// A frame of a kind that is not allowed there.
    #[error("unexpected {kind:?} frame at byte {offset} of the log")]
    Unexpected {
        /// Where the frame begins.
        offset: u64,
        /// Its kind.
        kind: FrameKind,
    },
    /// A frame of another version of the format than the first one.
    #[error("the frame at byte {offset} has another format version than the start of the log")]
    OtherVersion {
        /// Where the frame begins.
        offset: u64,
    },
    /// The frames do not describe their entries correctly.
    #[error("in the log's entries")]
    Stream(#[from] StreamError),
    /// The log starts from a snapshot, which must be read first.
    #[error("the log starts from a snapshot, which must be read first")]
    StateFirst,
    /// The log ends before the snapshot that it starts from is complete.
    #[error("the log ends inside the snapshot that it starts from")]
    CutState,
    /// A snapshot that belongs before a different entry.
    #[error("the snapshot at byte {offset} of the log claims entry {claimed}, but the next entry is {found}")]
    StatePlace {
        /// Where the frame begins.
        offset: u64,
        /// The entry that its frame names.
        claimed: u64,
        /// The entry that comes next.
        found: u64,
    },
    /// The close frame has a wrong number of entries.
    #[error("the log was closed after {claimed} entries, but has {found}")]
    WrongTotal {
        /// The number in the close frame.
        claimed: u64,
        /// The number of entries in the log.
        found: u64,
    },
}
