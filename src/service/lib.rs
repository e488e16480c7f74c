//! What one service of a Compose project becomes in lockstep. Nothing here starts or stops a VM.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`names`] | what its VM and its container are called |
//! | [`images`] | pulls and builds its image |
//! | [`image_volumes`] | the volumes that an image asks for |
//! | [`settings`] | turns it into a VM's specification |
//! | [`ports`] | which of its VM's ports are its own |
//! | [`compatibility`] | says whether it can do its job in a VM |
//! | [`watched`] | the files of the host that `watch` follows for it |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod compatibility;
pub mod image_volumes;
pub mod images;
pub mod names;
pub mod ports;
pub mod settings;
#[cfg(test)]
#[path = "../../tests/support/test_project.rs"]
mod test_project;
pub mod watched;
