//! The simulated cluster for the test of the agents' decisions.

mod checks;
pub mod faults;
mod liveness;
pub mod overload;
mod trouble;
mod volumes;
pub mod world;
