//! Replicates a volume over a chain of nodes, as CRAQ does (Terrace and Freedman, USENIX ATC 2009).
//! `docs/internals/storage.md` describes the protocol.
//!
//! [`node`], [`client`] and [`manager`] are state machines without I/O: `on(now, input, &mut actions)`, where `now` is
//! the local monotonic clock in nanoseconds. The same code runs under the tokio driver, the simulator
//! (`tests/chain/`) and the model checker.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`node`] | one node's part of one volume |
//! | [`client`] | sends a client's requests to the right nodes, again where needed |
//! | `detours` | lets a client reach a member through another node |
//! | `slowness` | finds the host, disk or link that half works |
//! | [`manager`] | changes the chain at the arbiter when nodes fail or return |
//! | [`liveness`] | tells a dead node from a late one, for all volumes of a node |
//! | [`copy_slots`] | bounds the copies that a node makes at once |
//! | [`config`] | the record of the chain |
//! | [`message`] | what nodes and clients say to each other |
//! | [`pieces`] | makes the messages of a copy |
//! | `window` | chooses their size |
//! | [`lease`] | keeps a node that was cut off from answering |
//! | [`clients`] | what the records say about clients, so that a retry takes effect once |
//! | `lineage` | what the records say about the history, so that an old disk overwrites no newer one |
//! | [`snapshots`] | what the records say about snapshots |
//! | [`storage`] | what the chain needs from a node's disk |

pub mod client;
pub mod clients;
pub mod config;
pub mod copy_slots;
pub mod detours;
pub mod lease;
pub mod lineage;
pub mod liveness;
pub mod manager;
pub mod message;
pub mod node;
pub mod pieces;
pub mod slowness;
pub mod snapshots;
pub mod storage;
pub mod window;
