//! A coordination service on Raft that speaks the ZooKeeper protocol. lockstep uses it as an arbiter, to decide by
//! majority which host may run a VM.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`wire`] | ZooKeeper's records: requests, replies, codes |
//! | [`tree`] | the replicated state, a deterministic state machine: nodes, sessions, ACLs |
//! | [`watch`] | clients' watches, and the events that they get |
//! | [`disk`] | whether this member's disk makes progress |
//! | [`log`] | the log's entries, and the log on disk |
//! | [`replica`] | the state as applied on this member, and the connections that wait for it |
//! | [`raft`] | the consensus: the crate `openraft`, with elections, proposals, members and snapshots |
//! | [`peer`] | the protocol between members |
//! | [`redact`] | removes guests' output from the records that other users of a host read |
//! | [`client`] | serves clients |
//! | [`sessions`] | decides which sessions have expired |
//! | [`server`] | starts and runs a member |
//! | [`stored`] | the directory of a member that does not run |
//!
//! [`core`] holds the data that the tasks of a member share.

#[cfg(feature = "server")]
pub mod client;
#[cfg(feature = "server")]
pub mod core;
#[cfg(feature = "server")]
pub mod disk;
pub mod log;
#[cfg(feature = "server")]
mod looks;
pub mod member;
pub mod net;
#[cfg(feature = "server")]
pub mod peer;
#[cfg(feature = "server")]
pub mod raft;
pub mod redact;
#[cfg(feature = "server")]
pub mod replica;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
pub mod sessions;
#[cfg(feature = "server")]
pub mod settings;
#[cfg(feature = "server")]
pub mod stored;
pub mod tree;
pub mod watch;
pub mod wire;
