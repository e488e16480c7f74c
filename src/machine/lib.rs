//! The two kinds of virtual machine, and the log of their non-deterministic events.
//!
//! The modules in order of dependency, as in `src/lockstep/lib.rs`:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`machine`] | the deterministic virtual machine: vCPU, memory, devices, and the interface to its environment |
//! | [`log`] | the log of non-deterministic events: entries, encoding, frames, files |
//! | [`os`] | clocks, timers and random numbers of the host |
//! | [`stock`] | the machine for stock Linux kernels: several vCPUs, no replay |
//! | [`any`] | a machine of either kind |
//! | [`image`] | opens root images: file systems for unmodified Linux programs |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

pub mod any;
pub mod image;
pub mod log;
pub mod machine;
pub mod os;
pub mod stock;
