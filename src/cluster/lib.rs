//! Many hosts and VMs: their records at the arbiter, one view of those, and the choice of hosts.
//!
//! A module uses only those that are listed before it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`local_system`] | the processes and disks of this host, and this process's command line |
//! | [`records`] | what the arbiter stores about hosts, replicas and placements, and where |
//! | [`state`] | all records as one view: reads it, watches it, and changes it |
//! | [`scheduling`] | decides on which hosts the VMs run |
//! | [`files`] | the images and recordings that agents keep, and the port that serves them |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod files;
pub mod local_system;
pub mod records;
pub mod scheduling;
pub mod state;
