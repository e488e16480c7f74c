//! Tests of the machine log: its files, its nodes, the simulator of its protocol, and the model of its recovery.

mod files;
mod full_disk;
mod model;
mod nodes;
mod power_failure;
mod simulated;
mod simulator;
mod slow_nodes;
mod snapshots;
