//! Replicated storage for virtual machines: volumes on a chain of nodes (CRAQ), and machine logs on a quorum of nodes
//! (Aurora).
//!
//! | module | what it does |
//! | --- | --- |
//! | [`space`] | shares a file system between needed and disposable data |
//! | `uncached` | reads files past the page cache |
//! | [`volume`] | the interface of whatever serves the blocks of a disk |
//! | [`nbd`] | serves volumes to clients by the Network Block Device protocol, and is a client of such servers |
//! | [`blocks`] | stores blocks with versions and checksums on a node's disk |
//! | [`chain`] | replicates a volume over a chain of nodes: a state machine without I/O |
//! | [`catalogue`] | the nodes and volumes of a store, as the arbiter keeps them |
//! | `marks` | what the arbiter knows to be durable, so that an old disk is recognized |
//! | [`daemon`] | a storage node |
//! | [`client`] | uses a volume that a chain keeps |
//! | [`transfer`] | exports, imports and clones volumes |
//! | [`users`] | finds out whether a process still uses a volume |
//! | `growth` | which volumes grow by themselves, and the room for that |
//! | [`placement`] | chooses the nodes of a new volume |
//! | [`layers`] | names the hidden volume of a VM |
//! | [`wire`], [`link`] | frames, and the connections that carry them |
//! | [`machine_log`] | replicates the log of a virtual machine over a quorum of nodes |
//! | [`log_snapshots`] | the snapshots of volumes to which machine logs refer |

#[cfg(feature = "node")]
pub mod blocks;
pub mod catalogue;
pub mod chain;
pub mod client;
mod clock;
#[cfg(feature = "node")]
pub mod daemon;
mod extents;
pub mod growth;
pub mod layers;
pub mod link;
pub mod log_snapshots;
pub mod machine_log;
pub mod marks;
pub mod nbd;
pub mod placement;
pub mod space;
pub mod transfer;
pub mod uncached;
pub mod users;
pub mod volume;
pub mod wire;
