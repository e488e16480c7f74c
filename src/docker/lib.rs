//! All that lockstep says to Docker, and says in Docker's place.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`links`] | links the Docker networks of a host to those of the VMs |
//! | `client` | talks to the user's Docker Engine |
//! | `api` | answers at a service's `docker.sock` |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

#[cfg(feature = "full")]
pub mod api;
#[cfg(feature = "full")]
pub mod client;
pub mod links;
