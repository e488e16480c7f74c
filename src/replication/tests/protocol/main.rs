//! Tests of the protocol without machines: simulations, model checking, and every order of the calls of several hosts.
#![allow(clippy::disallowed_methods, reason = "tests use the host's clock")]

mod arbiter_interleavings;
mod disk_fence_interleavings;
mod model;
mod protocol_model;
mod protocol_simulator;
mod simulated;
mod versioned_file;
