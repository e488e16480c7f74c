//! Snapshots of a virtual machine, on the nodes that keep its log. They are files that never change.
//!
//! Each request has a connection of its own, whose [`Caller`](crate::wire::Caller) says what it is. An answer is a
//! [`Result`] with a [`Refusal`]. The content of a file follows in pieces, each a frame.
//!
//! A snapshot that begins with the bytes of an earlier one, its *base*, may be sent and stored as an *increment*: only
//! the rest. Whoever reads it gets the whole snapshot.

mod client;
#[cfg(feature = "node")]
mod files;
#[cfg(feature = "node")]
mod inventory;
#[cfg(feature = "node")]
mod scrub;
mod series;
#[cfg(feature = "node")]
pub(super) mod server;

use super::NodeId;
use crate::wire::{FrameError, put, read};
use bytes::Bytes;
use lockstep_transport::accept::{TAKING_TIME, with_write_timeout};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Take};
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::Xxh3;

pub use client::{Coverage, NodeFault, SnapshotError};
#[cfg(feature = "node")]
pub(super) use files::{SnapshotFiles, bytes_of_entries, history_floor};
pub use series::Series;

/// A host that makes the snapshots of its machine [says so](super::client::LogAccess::announce_snapshots) this often.
pub const ANNOUNCEMENT_PAUSE: Duration = Duration::from_secs(60);

/// Bytes of a piece.
const PIECE_BYTES: u64 = 256 << 10;
/// A node makes stable what it has received after so many bytes. So a log on the same disk never waits long for its own
/// flush.
const UNSTABLE_BYTES: u64 = 16 << 20;

/// What is known about a snapshot without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotRecord {
    /// The number of the entry before which the machine had this state.
    pub entry: u64,
    /// The number of the first entry of the batch with this entry. The log is needed from there on.
    pub batch: u64,
    /// Bytes of the batch with this entry that lie before it. 0: the entry begins a batch, or is not there yet.
    pub skip_bytes: u32,
    /// The guest's wall clock at that moment, nanoseconds since 1970.
    pub wall_ns: u64,
    /// Bytes of the file.
    pub bytes: u64,
}

/// A snapshot with the XXH3 of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotFile {
    /// The snapshot.
    pub record: SnapshotRecord,
    /// The checksum.
    pub checksum: u64,
}

/// A snapshot in an [archive](super::archive).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchivedSnapshot {
    /// The number of the machine's log.
    pub log: u64,
    /// The snapshot.
    pub file: SnapshotFile,
}

#[cfg(feature = "node")]
impl SnapshotFile {
    /// A name that says all of this.
    pub(super) fn name(&self) -> String {
        let SnapshotRecord { entry, batch, skip_bytes, wall_ns, bytes } = self.record;
        format!("{entry}-{batch}-{skip_bytes}-{wall_ns}-{bytes}-{}", self.checksum)
    }

    /// What a [name](Self::name) says.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = name.split('-').map(|number| number.parse().ok()).collect();
        let [entry, batch, skip_bytes, wall_ns, bytes, checksum] = numbers?[..] else { return None };
        let record = SnapshotRecord { entry, batch, skip_bytes: skip_bytes.try_into().ok()?, wall_ns, bytes };
        Some(SnapshotFile { record, checksum })
    }
}

/// What a node is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Say which snapshots you have. Answer: a list of [`SnapshotRecord`]s.
    List,
    /// Store this one. The first answer says whether you lack it. Then its content follows, and the second answer says
    /// that it is stable.
    Store(SnapshotFile),
    /// Send the snapshot before this entry. Answer: a [`SnapshotFile`]. Then its content follows.
    Send {
        /// The entry.
        entry: u64,
    },
    /// Get the snapshot before this entry from another node. Answer: nothing, when it is stable.
    Copy {
        /// The entry.
        entry: u64,
        /// The other node.
        from: NodeId,
    },
    /// Delete the snapshot before this entry. Answer: nothing.
    Delete {
        /// The entry.
        entry: u64,
    },
}

/// The extension of a [`SnapshotRequest`]. The node's first answer has an extension too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Qualifier {
    /// Of `List`: the caller runs the machine, and makes its snapshots. The extension of every list says whether a host
    /// has said so lately.
    HostMakesThem,
    /// Of `Store`: the content is this increment. The extension of the answer is `true`.
    Increment(Increment),
    /// Of `List`: the node's [`Room`](super::room::Room) follows that extension.
    Room,
}

/// The part of a snapshot that follows the bytes which it shares with its base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Increment {
    /// The entry and the checksum of the base. Two snapshots before the same entry may have different bytes.
    base: (u64, u64),
    /// How many of the base's first bytes the snapshot begins with.
    shared_bytes: u64,
    /// The XXH3 of the rest.
    checksum: u64,
}

/// A snapshot as it is sent to a node, and stored there in one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    snapshot: SnapshotFile,
    /// `None`: the part is the whole snapshot.
    increment: Option<Increment>,
}

impl Part {
    fn whole(snapshot: SnapshotFile) -> Self {
        Part { snapshot, increment: None }
    }

    fn shared_bytes(&self) -> u64 {
        self.increment.map_or(0, |increment| increment.shared_bytes)
    }

    fn bytes(&self) -> u64 {
        self.snapshot.record.bytes.saturating_sub(self.shared_bytes())
    }

    fn checksum(&self) -> u64 {
        self.increment.map_or(self.snapshot.checksum, |increment| increment.checksum)
    }
}

/// Why a node does not do it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A snapshot would take space that the logs need.
    #[error("its disk is full")]
    Full,
    /// There are too many.
    #[error("it has too many snapshots of this virtual machine")]
    TooMany,
    /// It has no whole copy.
    #[error("it does not have the snapshot before entry {0}")]
    Missing(u64),
    /// What it has received is not what was announced.
    #[error("the snapshot was damaged on its way")]
    Damaged,
    /// It copies another snapshot.
    #[error("it copies another snapshot now")]
    Busy,
    /// Its disk has failed, or another node.
    #[error("{0}")]
    Failed(String),
}

/// Why a file was not transferred.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The connection has failed, or the peer is too slow.
    #[error(transparent)]
    Connection(#[from] FrameError),
    /// The file on this side cannot be read or written.
    #[error("cannot use the file of the snapshot")]
    File(#[source] io::Error),
    /// The content has another checksum or length than it should.
    #[error("the snapshot is damaged")]
    Damaged,
}

/// Reads the content of a snapshot or of a part, and checks it.
struct Content {
    files: VecDeque<Take<File>>,
    hash: Xxh3,
    checksum: u64,
}

impl Content {
    /// The content consists of so many of the first bytes of each file.
    fn new(files: impl IntoIterator<Item = (std::fs::File, u64)>, checksum: u64) -> Self {
        let files = files.into_iter().map(|(file, bytes)| File::from_std(file).take(bytes)).collect();
        Content { files, hash: Xxh3::new(), checksum }
    }

    /// The next piece. `None`: that was all, and its checksum is right.
    async fn next(&mut self) -> Result<Option<Bytes>, TransferError> {
        self.files.retain(|file| file.limit() > 0);
        let Some(file) = self.files.front_mut() else {
            return if self.hash.digest() == self.checksum { Ok(None) } else { Err(TransferError::Damaged) };
        };
        let mut piece = vec![0; file.limit().min(PIECE_BYTES) as usize];
        file.read_exact(&mut piece).await.map_err(TransferError::File)?;
        self.hash.update(&piece);
        Ok(Some(piece.into()))
    }
}

/// Sends the content of a snapshot.
async fn send(mut content: Content, writer: impl AsyncWrite) -> Result<(), TransferError> {
    let (mut writer, mut frame) = (with_write_timeout(writer), Vec::new());
    while let Some(piece) = content.next().await? {
        frame.clear();
        put(&mut frame, &piece);
        writer.write_all(&frame).await.map_err(FrameError::from)?;
    }
    Ok(())
}

/// Receives the content of a part into an empty file, and checks it. There is a `pause` after each piece.
/// `is_stable`: then it also survives a power failure.
async fn receive(
    reader: &mut (impl AsyncRead + Unpin),
    part: &Part,
    mut file: File,
    pause: Duration,
    is_stable: bool,
) -> Result<(), TransferError> {
    let (mut hash, mut left, mut unstable) = (Xxh3::new(), part.bytes(), 0);
    while left > 0 {
        let piece = timeout(TAKING_TIME, read::<Bytes>(reader)).await.map_err(io::Error::from);
        let (piece, _) = piece.map_err(FrameError::from)??;
        let length = piece.len() as u64;
        if length == 0 || length > left {
            return Err(TransferError::Damaged);
        }
        hash.update(&piece);
        left -= length;
        file.write_all(&piece).await.map_err(TransferError::File)?;
        if !pause.is_zero() {
            sleep(pause).await;
        }
        unstable += length;
        if is_stable && unstable >= UNSTABLE_BYTES {
            file.flush().await.map_err(TransferError::File)?;
            file.sync_data().await.map_err(TransferError::File)?;
            unstable = 0;
        }
    }
    file.flush().await.map_err(TransferError::File)?;
    if hash.digest() != part.checksum() {
        return Err(TransferError::Damaged);
    }
    if is_stable { file.sync_all().await.map_err(TransferError::File) } else { Ok(()) }
}
