//! One host of a fault-tolerant virtual machine: runs the machine, its devices and the protocol.
//!
//! The modules in order of dependency, as in `src/lockstep/lib.rs`:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`output`] | prints results to standard output and messages to standard error |
//! | [`units`] | sizes and times as people write them |
//! | [`settings`](mod@settings) | declares settings, and finds them by the names of their options |
//! | [`files`] | reads and replaces files that the user names |
//! | [`status`] | the status of a host and its machine |
//! | [`console_port`] | the messages of the port that carries console and control |
//! | [`control`] | the operator's requests: status, commands and snapshots |
//! | [`console`] | the guest's console over the network |
//! | [`stop`] | stops a machine, and finds out whether its last writes were stored |
//! | [`execution`] | runs the machine: records it live, replays a log, and switches between the two |
//! | [`disk`] | the disk back end: image files, pending requests, writes that are held until released |
//! | [`net`] | the network back end: TAP device, socket or published ports; packets that are held until released |
//! | [`migration`] | copies the state of a running machine to a new backup or into a snapshot |
//! | [`keeper`] | keeps the last stretch of a run, and saves it as a recording when a process crashes |
//! | [`host`] | runs one host of a pair: threads, files and sockets for the machine and the protocol |
//! | [`process`] | the I/O runtime and the signal handling of a command |
//! | [`debug`] | debugs a recorded run with gdb, forwards and backwards |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

// First, because the other modules use its macro.
#[macro_use]
pub mod output;

pub mod console;
pub mod console_port;
pub mod control;
pub mod debug;
pub mod disk;
pub mod execution;
pub mod files;
pub mod host;
pub mod keeper;
pub mod migration;
pub mod net;
pub mod process;
pub mod settings;
pub mod status;
pub mod stop;
pub mod units;
