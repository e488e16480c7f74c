//! Tests a store of three nodes with real disks and connections.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod damage;
mod failed_flush;
#[path = "../failing_disk/mod.rs"]
mod failing_disk;
mod handover;
mod holes;
mod machine_logs;
mod many_volumes;
mod old_disks;
mod scrub;
mod snapshots;
mod store;
mod volumes;
mod withdrawal;
