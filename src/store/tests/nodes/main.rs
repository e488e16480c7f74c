//! Tests a store of three nodes with real disks and connections.

mod holes;
mod machine_logs;
mod snapshots;
mod store;
mod volumes;
