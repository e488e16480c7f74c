//! Tests that what users have stored with a release still opens, and that what they call is still there.
//!
//! `COMMIT.tar.xz` has the files that a release wrote, and `interface.txt` the interfaces of all releases.
//! `scripts/keep-release` adds a release; `writer/write.sh` says what its files contain.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod emulated;
mod guests;
mod interface;
mod records;
mod stored;
mod versions;
