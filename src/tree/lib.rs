//! Copies file trees between directories, volumes, backups and guests, with all that a volume can keep.
//!
//! ```text
//! directory ─► pack ─► stream ─► fill ─┐
//! directory ─► contents ───────────────┼─► builder ─► volume ─┬─► drain ─► stream ─► unpack ─► directory
//! backup ────► listing ────────────────┘                      └─► listing ─► backup
//! ```
//!
//! A copy that is set aside goes from `pack` straight to `unpack`, and also has what a volume cannot keep. Docker's own
//! archives would lose holes, sockets, nanoseconds and most extended attributes.
//!
//! [`cp`] and [`edits`] talk to a running guest, so their streams are part of the guests' interface.
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod attributes;
mod builder;
mod bytes;
pub mod contents;
pub mod cp;
#[cfg(test)]
#[path = "../../tests/support/damage.rs"]
mod damage;
pub mod drain;
pub mod edits;
pub mod fill;
pub mod ids;
mod image;
pub mod kept_file;
pub mod listing;
pub mod new_volume;
mod node;
pub mod pack;
pub mod read_only;
pub mod search;
pub mod sparse;
mod stream;
#[cfg(test)]
mod tests;
pub mod unpack;
pub mod walk;

pub use self::builder::MADE_AT;
pub use self::node::resolve;
