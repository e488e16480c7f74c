//! Tests of the agents' decisions in a simulated cluster.
#![allow(clippy::disallowed_methods, reason = "tests use the host's clock")]

mod agent_port;
mod agent_simulator;
mod agents;
mod liveness;
mod one_fault;
mod overload;
mod removal;
mod removal_records;
mod room;
mod saving;
mod switching;
