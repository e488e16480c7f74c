//! Copies file trees between Docker's storage and volumes, as streams, with all that a volume can keep.
//!
//! ```text
//! directory ─► pack ─► stream ─► fill ─► volume        volume ─► drain ─► stream ─► unpack ─► directory
//! ```
//!
//! A copy that is set aside goes from `pack` straight to `unpack`, and also has what a volume cannot keep.
//!
//! Docker's own archives would lose holes, sockets, nanoseconds and most extended attributes.

pub(super) mod attributes;
pub(super) mod device;
pub(super) mod drain;
pub(super) mod fill;
pub(super) mod ids;
pub(super) mod pack;
pub(super) mod stream;
#[cfg(test)]
mod tests;
pub(super) mod unpack;
pub(super) mod walk;
