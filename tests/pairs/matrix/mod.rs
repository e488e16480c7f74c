//! Tests a cluster of seven machines: the possible failures, a model of the expected results, and the cases that
//! compare the two. For campaigns, also its storage, random schedules of faults, and a load that writes to a disk.

pub mod case;
pub mod cluster;
pub mod fault;
pub mod model;
pub mod ping;
pub mod schedule;
pub mod storage;
pub mod table;
pub mod writers;

/// The number of hosts.
pub const HOSTS: usize = 3;
/// The number of arbiters.
pub const ARBITERS: usize = 3;
