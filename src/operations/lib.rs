//! What operators do with a cluster's VMs, volumes and networks: one function for each command.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`orders`] | writes an order for the agents, and waits for its result |
//! | [`volumes`] | creates and deletes volumes, and finds the VM that has one |
//! | [`networks`] | the networks between VMs, and the addresses of their members |
//! | `roots` | gets root images to this computer, and compares their files |
//! | [`protect`] | lets the agents manage a VM, or changes its specification |
//! | [`stop`] | stops a VM |
//! | `unsaved` | warns of the files that it loses then |
//! | [`pod`] | starts and stops one of the services that share a VM |
//! | [`services`] | records which of them start at a boot |
//! | [`interrupted`] | starts the others again after a boot |
//! | [`update`] | boots it again with a new image or setting |
//! | [`attach`] | gives its running guest another root image |
//! | [`lifecycle`] | the steps that start and remove it |
//! | [`requests`] | starts and stops VMs and services for the web page |
//! | [`guest_files`] | reads a file of its guest |
//! | [`console_output`] | reads its output from its console |
//! | [`logs`] | merges its output from the files of all agents |
//! | `monitor` | what a project's services use, and what happens to them |
//! | `lone` | the agent of a machine that is in no cluster |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod attach;
pub mod console_output;
pub mod guest_files;
pub mod interrupted;
pub mod lifecycle;
pub mod logs;
#[cfg(feature = "full")]
pub mod lone;
#[cfg(feature = "full")]
pub mod monitor;
pub mod networks;
pub mod orders;
pub mod pod;
pub mod protect;
pub mod requests;
pub mod roots;
pub mod services;
pub mod stop;
pub mod unsaved;
pub mod update;
pub mod volumes;
