//! Keeps the paths of a released package working. New code uses [`lockstep_arbiter`] and [`lockstep_replication`].

pub use lockstep_arbiter as arbiter;
pub use lockstep_arbiter::versioned_file;
pub use lockstep_replication as replication;
