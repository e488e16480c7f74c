//! What the chain needs from the storage of a node. These are only types: the node's state machine gives [`Command`]s,
//! and its driver carries them out, in their order. Nothing here waits for the disk except where an [`Event`] answers.
//!
//! The history of a volume is a sequence of [`Record`]s. The storage keeps, for each block, the newest version, and
//! the newest committed one if that is another. Rules:
//!
//! - **A restart finds a prefix of the history**: all records up to some version, and no later one. It has everything
//!   that was there at the last [`Event::Synced`].
//! - **The version of a block says what it contains.** Two nodes whose versions of a block are equal have the same
//!   content. A block that was never written has [`Version::ZERO`] and reads as zeros.
//! - **A record changes only blocks whose version is older than its own.** A copied block may be ahead of the records.
//! - A record may cover a part of a block. The rest of the block stays as its newest version has it.
//! - A block that was never written may stay so when a record clears it, or leaves only zeros in it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clients::Clients;
use super::snapshots::{Snapshot, Snapshots};

/// The size of a block, bytes. The size of a volume is a multiple of it.
pub const BLOCK_BYTES: u64 = 4096;

/// The position of a record in the history of a volume. No two records ever have the same one, even if a history was
/// lost with all its nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    /// The epoch whose head ordered the record.
    pub epoch: u64,
    /// Counts the records of the volume, from 1.
    pub number: u64,
}

impl Version {
    /// Before the first record.
    pub const ZERO: Version = Version { epoch: 0, number: 0 };
}

/// One change of a volume. It may change no byte at all.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// Its position in the history.
    pub version: Version,
    /// The client that asked for it. Clients choose random numbers.
    pub client: u64,
    /// Counts the changes that this client asked for, from 1.
    pub request: u64,
    /// The generation of the virtual machine that the client belongs to.
    pub generation: u64,
    /// What changes.
    pub change: Change,
}

/// What a record changes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// Writes bytes.
    Write {
        /// Where, in bytes.
        at: u64,
        /// The bytes.
        data: Bytes,
    },
    /// Makes a range read as zeros.
    Clear {
        /// Where, in bytes.
        at: u64,
        /// How many bytes.
        length: u64,
        /// Whether its space may be given back.
        may_free: bool,
    },
    /// Changes no block. A generation of the virtual machine opens the volume: older ones are refused from here on.
    Claim,
    /// Changes no block. What the records before this one have made of the volume is kept under a name.
    Snapshot {
        /// The name.
        name: String,
        /// The size of the volume, in blocks.
        blocks: u64,
    },
    /// Changes no block. Deletes a snapshot.
    DeleteSnapshot {
        /// The name.
        name: String,
    },
}

impl Change {
    /// The bytes that it changes.
    pub fn range(&self) -> std::ops::Range<u64> {
        match self {
            Change::Write { at, data } => *at..at.saturating_add(data.len() as u64),
            Change::Clear { at, length, .. } => *at..at.saturating_add(*length),
            Change::Claim | Change::Snapshot { .. } | Change::DeleteSnapshot { .. } => 0..0,
        }
    }

    /// Whether a full disk has no place for it.
    pub fn needs_space(&self) -> bool {
        match self {
            Change::Write { .. } => true,
            Change::Clear { may_free, .. } => !may_free,
            Change::Claim | Change::Snapshot { .. } | Change::DeleteSnapshot { .. } => false,
        }
    }
}

/// What the state machine tells its storage. A command needs no answer unless it names an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// The node takes its place in the chain. When `since` (see [`Contents::since`]) and everything that was given
    /// before this command survive a power failure, answer with [`Event::Entered`].
    Enter {
        /// The epoch in which the node was added.
        since: u64,
        /// What becomes of the records that were not committed.
        uncommitted: Uncommitted,
    },
    /// The next record.
    Append(Record),
    /// The records up to this version are committed. Older versions of their blocks are needed only by snapshots.
    Commit(Version),
    /// When everything that was given before this command survives a power failure, answer with [`Event::Synced`].
    Sync {
        /// For the answer: the newest record before this command.
        upto: Version,
    },
    /// The node begins to copy the volume of another one. This replaces what it knows of clients and versions, but no
    /// block of the volume.
    Begin {
        /// The newest record at the other node.
        last: Version,
        /// What that node knows of clients.
        clients: Clients,
        /// The snapshots that stay. All others are deleted.
        snapshots: Snapshots,
    },
    /// Blocks copied from another node. They replace any versions that this node has, and are committed.
    Install(Vec<Block>),
    /// The committed blocks are now as this snapshot has them: it is copied, and kept.
    Keep {
        /// Its name.
        name: String,
        /// The snapshot.
        snapshot: Snapshot,
    },
    /// The volume becomes larger. The new blocks were never written.
    Grow {
        /// The new size.
        blocks: u64,
    },
}

/// What becomes of records that a node has on its disk but does not know to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Uncommitted {
    /// They are forgotten: the other nodes know better.
    Forget,
    /// They are committed: no node knows more than this one.
    Commit,
}

/// A block as one node copies it to another.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Block {
    /// Its number: its offset divided by [`BLOCK_BYTES`].
    pub number: u64,
    /// Its version. [`Version::ZERO`]: it was never written.
    pub version: Version,
    /// Its content, [`BLOCK_BYTES`] long. `None`: zeros.
    pub data: Option<Bytes>,
}

/// The answers of the storage.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// [`Command::Enter`] is durable.
    Entered {
        /// The epoch that the command named.
        since: u64,
        /// The snapshots that it has.
        snapshots: Snapshots,
    },
    /// [`Command::Sync`] is done.
    Synced {
        /// The version that the command named.
        upto: Version,
    },
    /// The disk has room for more records, or has not. The storage says so early enough that every record on its way
    /// still fits, and keeps a reserve for its own data.
    Full(bool),
}

/// Which state of the blocks a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum View {
    /// The newest committed versions.
    Committed,
    /// The newest versions.
    Newest,
    /// Those of the snapshot that this record has made.
    Snapshot(Version),
}

/// What a node finds on its disk when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Contents {
    /// The epoch of the last [`Command::Enter`]. A new disk does not know which places in the chain its node had
    /// before. It is made with the epoch that the arbiter's register holds at that time; 0: the volume is new too.
    pub since: u64,
    /// The newest record, committed or not.
    pub last: Version,
    /// What the records up to `last` say about clients ([`Clients::on_record`]).
    pub clients: Clients,
}

/// What the drivers and the storage do with each other. The state machine does not call it.
///
/// Reads may run while commands are carried out. A read sees at least every command that was given before it.
pub trait Storage {
    /// The error of a disk.
    type Error: std::error::Error + Send + Sync + 'static;

    /// What the disk holds. Called once, at the start.
    fn contents(&self) -> Result<Contents, Self::Error>;

    /// Carries out a command, or queues it. An [`Event`] answers later, by a way that the implementation has.
    fn give(&self, command: Command) -> Result<(), Self::Error>;

    /// Reads `length` bytes from offset `at`.
    fn read(&self, at: u64, length: u32, view: View) -> Result<Bytes, Self::Error>;

    /// The newest version of each block in `blocks`.
    fn versions(&self, blocks: std::ops::Range<u64>) -> Result<Vec<Version>, Self::Error>;

    /// The blocks from number `first` on whose versions differ from `versions`, for another node.
    fn differing(&self, first: u64, versions: &[Version], view: View) -> Result<Vec<Block>, Self::Error>;

    /// How many adjacent blocks of the volume, from number `first` on, were never written. It may say fewer.
    fn unwritten(&self, _first: u64, _view: View) -> Result<u64, Self::Error> {
        Ok(0)
    }
}
