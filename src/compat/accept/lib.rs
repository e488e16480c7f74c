//! Keeps the paths of a released package working. New code uses [`lockstep_transport::accept`].

pub use lockstep_transport::accept::*;
