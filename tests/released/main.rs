//! Tests that what users have stored with a release still opens, and that what they call is still there.
//!
//! `COMMIT.tar.xz` has the files that a release wrote, and `interface.txt` the interfaces of all releases.
//! `scripts/keep-release` adds a release; `writer` says what its files contain.
//!
//! `cluster`, `interface` and `repository` need root and packages, and `emulated` needs QEMU. The others need only tar
//! and xz.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod backup;
mod cluster;
mod emulated;
mod guests;
mod interface;
mod portable;
mod records;
mod repository;
mod stored;
mod versions;
