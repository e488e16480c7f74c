//! Stores the blocks of many volumes on the disk of a node, with versions, checksums and snapshots.
//!
//! # Files
//!
//! `blocks` has slots of 4 KiB and a journal. `index.redb` says what is in the slots. Nothing overwrites a slot whose
//! content is in use: a write goes to free slots, and the journal says so. One `fdatasync` makes both stable, for all
//! volumes and for everybody who waits. So a crash leaves the old content of a block or the new one.
//!
//! ```text
//!              write          commit         flush                        checkpoint
//!  record ──► free slots ──► map in memory ──► journal and slots stable ──► map in index.redb, old slots are free
//! ```
//!
//! A checkpoint begins at the latest when half the journal is full. It runs beside the writes, which use the other
//! half. A slot gets new content only after a checkpoint in which nobody uses it, so the journal never names a slot with
//! other content.
//!
//! # Why a journal of our own
//!
//! With the data in a file and each change committed to `redb`, a write with a flush waits for several flushes, one
//! after the other. That took 3.8 to 5.2 times as long as the same write to a plain file. With the journal it took 1.1
//! to 1.4 times as long, on a busy disk. So `redb` only gets the checkpoints.
//!
//! # Recovery
//!
//! A start reads the index and the journal from the disk, because after a failed flush the page cache has more. It finds a
//! prefix of what was done, with everything that was flushed.
//!
//! Only the last batch can be torn or lack data, and its checksums say so. It is dropped as a whole. If a bit of that
//! batch's data flips between its flush and a restart without a later flush, the batch is dropped too: the two cases
//! look the same. The node then has an older version than it acknowledged, and the chain has to notice that.
//!
//! # Modules
//!
//! | module | what it does |
//! | --- | --- |
//! | [`access`] | access to a volume, as the chain needs it |
//! | [`repair`] | finds damaged blocks, and replaces them by what other nodes have |
//! | `open` | opens a store and reads its journal |
//! | [`store`] | flushes, makes checkpoints, reads |
//! | `space` | gives new content its place, and says in time when no more fits |
//! | `shrink` | gives the space of deleted and discarded data back to the file system |
//! | `allocation` | finds the holes of a volume |
//! | `state`, `volume` | the volumes, and the operations that change them |
//! | `map`, `rows` | where the content of each block is |
//! | `index` | the database, and what a checkpoint writes to it |
//! | `journal` | the operations since the last checkpoint |
//! | `slots` | the free space |
//! | [`medium`] | the files; tests put simulated ones in their place |

pub mod access;
mod allocation;
pub mod error;
mod index;
mod journal;
mod map;
pub mod medium;
pub(crate) mod open;
pub mod repair;
mod rows;
mod shrink;
mod slots;
pub(crate) mod space;
mod state;
pub mod store;
mod volume;
