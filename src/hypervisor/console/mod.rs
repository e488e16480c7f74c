//! The guest's console over the network. Every byte arrives exactly once, in both directions, also across failovers.
//!
//! ```text
//!  vCPU thread            |  server (tokio)                |  client
//!  output ──> history ────┼──> Output{position} ───────────┼──> session ──> screen
//!  take  <─── input <─────┼─── Input{offset} <─────────────┼─── session <── keyboard
//!            (buffer)     |                                |
//! ```
//!
//! Output bytes and input bytes are numbered. Both numberings are part of the guest's execution: a backup that replays
//! the log has the same numbers. They do not depend on a connection or a host, so a client can continue on the new live
//! host where it stopped on the old one. [`history`], [`input`] and [`session`] do no I/O; [`buffer`] synchronises the
//! threads; [`server`] and [`client`] transfer the bytes.

pub mod archive;
pub mod buffer;
pub mod client;
mod dial;
pub mod end_key;
pub mod exec;
mod follow;
pub mod history;
pub mod input;
mod local;
mod pacing;
pub mod server;
pub mod session;
pub mod state;
pub mod stored;
pub mod terminal;
pub mod times;
