//! The operators' commands that span hosts, Compose's projects and this machine.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `upgrade` | replaces the processes of an earlier version, one by one |
//! | `lookup` | finds the VM or the volume that a name means: in the cluster, or on this machine |
//! | `prune` | removes the pulled images that nothing needs |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod lookup;
pub mod prune;
#[cfg(feature = "full")]
pub mod upgrade;
