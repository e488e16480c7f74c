//! Debugs a recorded Linux program with gdb, forwards and backwards.
//!
//! ```text
//!   gdb ◄── remote protocol ──► server ──► target ──► Session: Machine + Replayer, on the vCPU thread
//! ```
//!
//! The debugged run is a replay like any other: all digests and outputs are compared with the log. Going back is a
//! replay from a snapshot, up to a place before the present one.

mod files;
mod registers;
pub mod server;
pub mod session;
mod snapshots;
mod target;
