//! Tests of the protocol without machines: simulations and model checking.
#![allow(clippy::disallowed_methods, reason = "tests use the host's clock")]

mod early_packets;
mod host_simulator;
mod model;
mod protocol_model;
mod protocol_simulator;
mod simulated;
