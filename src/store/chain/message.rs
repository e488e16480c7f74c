//! What nodes say to each other, and to clients. Any message may get lost: the sender repeats what still matters.

use serde::{Deserialize, Serialize};

use super::clients::Clients;
use super::config::{Config, NodeId};
use super::snapshots::{SnapshotError, Snapshots};
use super::storage::{Block, Change, Record, Version};

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender.
    pub from: NodeId,
    /// The sender's epoch. A message of another epoch has no effect; the two nodes exchange their [`Message::News`].
    pub epoch: u64,
    /// The message.
    pub message: Message,
}

/// What nodes say to each other. *Down* is towards the tail.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// The chain as the sender knows it.
    News(Config),
    /// To every other member: asks for the promise that the lease rests on.
    Ping {
        /// The sender's clock, ns.
        sent_at: u64,
        /// The sender's newest record.
        last: Version,
    },
    /// The promise: the sender takes no part in a later epoch until the lease is over.
    Pong {
        /// From the ping.
        sent_at: u64,
        /// Whether the sender's disk has no room for writes.
        full: bool,
    },
    /// Up: asks for all records after `last`. `None`: the sender has just been added.
    Follow {
        /// The sender's newest record.
        last: Option<Version>,
    },
    /// Down, to a node that was just added: it copies the volume, and gets the records after `last`.
    Begin {
        /// The newest record of the sender.
        last: Version,
        /// What these records say about clients.
        clients: Clients,
        /// The snapshots that these records have left.
        snapshots: Snapshots,
    },
    /// Down: the next record.
    Append(Record),
    /// Down: make everything durable.
    Sync,
    /// Up: what the sender *and all nodes below it* have.
    Ack {
        /// The newest record that they have received.
        received: Version,
        /// The newest record that survives a power failure there.
        synced: Version,
    },
    /// To the tail: which records are committed?
    Ask {
        /// Numbers the question.
        id: u64,
    },
    /// The tail's answer. A node that was added is told without a question.
    Told {
        /// From the question; 0: there was none.
        id: u64,
        /// The newest committed record.
        committed: Version,
    },
    /// Up: asks for those blocks whose versions differ.
    Fetch {
        /// The record that has made the snapshot which is copied. `None`: the volume itself is.
        snapshot: Option<Version>,
        /// The number of the first block.
        first: u64,
        /// The versions that the sender has, of this block and those after it. The last one may be a
        /// [gap](super::pieces).
        versions: Vec<Version>,
    },
    /// Down: the blocks that differ.
    Piece {
        /// From [`Message::Fetch`].
        snapshot: Option<Version>,
        /// From [`Message::Fetch`].
        first: u64,
        /// How many blocks were compared.
        count: u64,
        /// The blocks.
        blocks: Vec<Block>,
    },
}

impl Message {
    /// Prepares the message to pass earlier ones that wait for a disk. `false`: it must stay behind them.
    ///
    /// Leases are renewed this way, so a member whose disk is merely slow does not seem silent.
    pub fn overtake(&mut self) -> bool {
        match self {
            Message::Ping { last, .. } => {
                // The receiver would take the records that it has passed for lost.
                *last = Version::ZERO;
                true
            }
            Message::News(_) | Message::Pong { .. } => true,
            Message::Follow { .. }
            | Message::Begin { .. }
            | Message::Append(_)
            | Message::Sync
            | Message::Ack { .. }
            | Message::Ask { .. }
            | Message::Told { .. }
            | Message::Fetch { .. }
            | Message::Piece { .. } => false,
        }
    }
}

/// A request of a client to a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Request {
    /// The client's random number.
    pub client: u64,
    /// The client's epoch.
    pub epoch: u64,
    /// The generation of the client's virtual machine.
    pub generation: u64,
    /// Numbers the request. Changes count from 1, without gaps; the others from
    /// [`FIRST_OTHER_ID`](super::client::FIRST_OTHER_ID).
    pub id: u64,
    /// The newest change of this client that was answered. A chain that lacks it refuses changes and flushes.
    pub answered: u64,
    /// What it wants.
    pub wish: Wish,
}

impl Request {
    /// Whether it only asks for the chain, as a client does when it starts, and while a request is late.
    pub fn asks_for_chain(&self) -> bool {
        (self.epoch, self.id) == (0, 0)
    }
}

/// What a client wants.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Wish {
    /// To the head.
    Change {
        /// What changes.
        change: Change,
        /// Whether the answer waits until the change survives a power failure.
        stable: bool,
    },
    /// To the head: all changes that were completed before, by any client, survive a power failure.
    Flush,
    /// To any node that has the whole volume.
    Read {
        /// Where, in bytes.
        at: u64,
        /// How many bytes.
        length: u32,
        /// How new the answer must be.
        consistency: Consistency,
    },
}

/// How new the result of a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Consistency {
    /// It has every change that was completed before, and none that could still be lost.
    Strong,
    /// It has what the node knows, committed or not. A node that is cut off answers too.
    Eventual,
    /// As [`Consistency::Eventual`], while the node is in touch with the chain and commits follow soon; otherwise as
    /// [`Consistency::Strong`].
    Bounded {
        /// The oldest contact with the chain, and the longest wait of a record for its commit, ns.
        limit_ns: u64,
    },
    /// It is from the snapshot that this record has made.
    Snapshot(Version),
}

/// An answer to a client. The driver answers reads with the data itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reply {
    /// The change or flush is done.
    Done,
    /// Nothing was done.
    Refused(Refusal),
}

/// Why a node refuses a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The request has another epoch than the node. This is the node's chain.
    #[error("the chain is now `{0}`")]
    Epoch(Config),
    /// Another generation of the virtual machine has the volume.
    #[error("generation {0} has the volume")]
    Generation(u64),
    /// The node cannot do it now, or it is not its part, or an earlier change of this client is missing. The client
    /// asks again, or another node.
    #[error("the node cannot do this now")]
    NotNow,
    /// The chain does not know changes that this client was told to be done. They were lost with the memory of all
    /// nodes before a flush, or the client was silent for so long that it was forgotten.
    #[error("change {answered} was answered, and the chain knows only {newest}")]
    Lost {
        /// From the request.
        answered: u64,
        /// The newest change known of this client.
        newest: u64,
    },
    /// The range is not within the volume.
    #[error("the range is not within the volume")]
    Range,
    /// A member's disk is full, and no other member has room to go on without it.
    #[error("a node of the chain has no space left")]
    Full,
    /// A snapshot cannot be made, read or deleted.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The request reads or writes more than [`MAX_DATA`](crate::wire::MAX_DATA) bytes.
    #[error("one request cannot read or write so many bytes")]
    TooLong,
    /// This node cannot read the range, and got no copy of it from the others.
    #[error("node {node} cannot read the range: {reason}")]
    Unreadable {
        /// The node that answers.
        node: NodeId,
        /// The error of its storage.
        reason: String,
    },
}
