//! Replicates the log of a virtual machine over a quorum of nodes, as Aurora does (Verbitski et al., SIGMOD 2017 and
//! 2018): state machines without I/O, and the files of a node's log. `docs/internals/machine-log.md` describes the
//! protocol.
//!
//! The state machines have the form `on(now, input, &mut actions)`, where `now` is a local monotonic clock in
//! nanoseconds. Messages may get lost, be repeated, and overtake one another.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`configuration`] | says which nodes keep a log, and how many of them are a quorum |
//! | [`history`] | says which generation wrote which entries |
//! | [`message`] | the messages between writers, readers and nodes |
//! | [`node`] | stores a log, and refuses older epochs and generations |
//! | [`recovery`] | finds the end of the log for the host that has won the next generation |
//! | [`writer`] | sends the log of a running machine to the nodes, and says how much of it is durable |
//! | [`reader`] | reads the log in order, from whichever node answers |
//! | [`files`] | stores the log of a node in files |
//! | [`server`] | connects nodes with their files and with connections |
//! | [`client`] | connects recovery, writer and reader with the nodes and with the arbiter |
//! | [`probe`] | finds out how much of a log is durable, without its writer |
//! | `relay` | lets the machine's backup pass bulk entries on to the nodes |
//! | [`catalogue`] | finds logs in the store's catalogue, and chooses the nodes of new ones |
//! | [`archive`] | keeps old snapshots and entries in an object store |
//! | `renewal` | finds the nodes that have begun a new copy of a log after a failed flush |
//! | [`upkeep`] | drops old entries, and replaces lost nodes |
//! | `room` | says how much a log may grow before no snapshot fits beside it |
//! | [`repair`] | replaces the lost nodes of a log that nobody writes |
//! | [`snapshots`] | stores snapshots of the machine on the same nodes |
//! | [`keeper`] | has those snapshots made when they are due, and archives or deletes old ones |
//! | [`retention`] | keeps old snapshots within their budget, and has them give way on a full disk |

#[cfg(feature = "node")]
pub mod archive;
#[cfg(not(feature = "node"))]
#[path = "no_archive.rs"]
pub mod archive;
pub mod catalogue;
pub mod client;
pub mod configuration;
#[cfg(feature = "node")]
pub mod files;
pub mod history;
pub mod keeper;
pub mod message;
pub mod node;
pub mod probe;
pub mod reader;
pub mod recovery;
pub mod relay;
mod renewal;
pub mod repair;
#[cfg(feature = "node")]
pub mod retention;
mod room;
#[cfg(feature = "node")]
pub mod server;
pub mod snapshots;
pub mod upkeep;
pub mod writer;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The [identity](files::identity) of a storage node. It is stored on the node's disk: a node that has lost its disk is
/// another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The bits that the copies on one disk have in common. So the catalogue needs no list of the copies, which release
    /// 0.4 would drop.
    const DISK_BITS: u32 = 48;

    /// The identity under which this node keeps a log after it has left so many copies of it.
    pub fn of_copy(self, copy: u16) -> NodeId {
        NodeId(self.0.wrapping_add(u64::from(copy) << Self::DISK_BITS))
    }

    /// Whether both are the same storage node, with the same copy of a log or with different ones.
    pub fn shares_disk(self, other: NodeId) -> bool {
        (self.0 ^ other.0).trailing_zeros() >= Self::DISK_BITS
    }
}

/// What a request was sent under. A node refuses a request with an older token than the newest that it has seen.
///
/// Each epoch belongs to one generation, and a later one to the same or a later generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token {
    /// The epoch of the log's configuration.
    pub epoch: u64,
    /// The generation of the virtual machine. One host wins it at the arbiter, and only that host writes in it.
    pub generation: u64,
}

/// Entries of the log, encoded by the writer. Nobody divides a batch or joins two.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// Number of the first entry.
    pub first: u64,
    /// How many entries, at least 1.
    pub count: u32,
    /// The entries.
    pub bytes: Bytes,
}

impl Batch {
    /// The number after that of the last entry.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(u64::from(self.count))
    }
}

/// Where nodes are now, `HOST:PORT`. `None`: nobody knows.
pub type Addresses = Arc<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// The most bytes of a batch: one frame of entries (`docs/reference/log-format.md`).
pub(crate) const MAX_BATCH_BYTES: usize = (1 << 20) + 32;

/// A message has not much more than this many bytes of entries, unless a single batch is longer.
pub const MESSAGE_BYTES: usize = 256 << 10;
