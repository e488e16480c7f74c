//! Clients that put services under load, for the demo, the benchmarks and the tests.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`redis`] | one connection to a Redis server |
//! | [`counting`] | clients that increment counters in the guest and check them |
//! | [`redis_benchmark`] | the usual load generator for Redis, if it is installed |
//! | `sqlite` | a small service on SQLite, and its clients |
//! | [`zookeeper`] | clients of the arbiters, or of any ZooKeeper |
#![allow(clippy::disallowed_methods, reason = "clients are the outside world, and measure time")]

pub mod counting;
pub mod redis;
pub mod redis_benchmark;
pub mod sqlite;
pub mod zookeeper;
