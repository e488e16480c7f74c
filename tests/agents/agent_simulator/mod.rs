//! The simulated cluster for the test of the agents' decisions.

mod checks;
mod liveness;
mod trouble;
pub mod world;
