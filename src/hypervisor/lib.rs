//! One host of a fault-tolerant virtual machine: runs the machine, its devices and the protocol.
//!
//! The modules in order of dependency, as in `src/lockstep/lib.rs`:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`output`] | prints results to standard output and messages to standard error |
//! | [`console`] | the guest's console over the network; status and control of a VM |
//! | [`execution`] | runs the machine: records it live, replays a log, and switches between the two |
//! | [`disk`] | the disk back end: image files, pending requests, writes that are held until released |
//! | [`net`] | the network back end: TAP device or socket, packets that are held until released |
//! | [`migration`] | copies the state of a running machine to a new backup or into a snapshot |
//! | [`host`] | runs one host of a pair: threads, files and sockets for the machine and the protocol |
//! | [`debug`] | debugs a recorded run with gdb, forwards and backwards |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

use lockstep_machine::{log, machine, os};
use lockstep_protocol::{arbiter, replication, versioned_file};

// First, because the other modules use its macro.
#[macro_use]
pub mod output;

pub mod console;
pub mod debug;
pub mod disk;
pub mod execution;
pub mod host;
pub mod migration;
pub mod net;
