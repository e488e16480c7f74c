//! The protocol between the two hosts of a virtual machine, and the arbiter that decides which of them goes on.
//!
//! The modules in order of dependency, as in `src/lockstep/lib.rs`:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`versioned_file`] | publishes numbered versions of a file on shared storage, each of them by one host only |
//! | [`arbiter`] | decides which host may continue a VM: one register per VM, changed by compare-and-set |
//! | [`replication`] | the protocol between primary and backup, as state machines without I/O |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

use lockstep_machine::{machine, os};

pub mod arbiter;
pub mod replication;
pub mod versioned_file;
