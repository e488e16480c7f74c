//! Saves the data and the settings of projects and VMs, and brings them back.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`projects`] | the record that names each project's stored files |
//! | [`snapshots`] | all volumes of a project as of one moment, with its settings |
//! | `schedules` | when snapshots are taken, which are kept, and where they go |
//! | [`safeguard`] | takes a snapshot before a new image boots |
//! | [`rollback`] | brings a project or a VM back to a snapshot |
//! | `export` | saves volumes as images in a directory, and reads them from there |
//! | `files` | keeps the files of projects in the cluster |
//! | `repositories` | takes scheduled snapshots, copies them into restic repositories, and restores them |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

#[cfg(feature = "full")]
pub mod export;
#[cfg(feature = "full")]
pub mod files;
pub mod projects;
#[cfg(feature = "full")]
pub mod repositories;
pub mod rollback;
pub mod safeguard;
#[cfg(feature = "full")]
pub mod schedules;
pub mod snapshots;
