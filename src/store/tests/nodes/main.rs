//! Tests a store of three nodes with real disks and connections.

mod damage;
mod holes;
mod machine_logs;
mod snapshots;
mod store;
mod volumes;
