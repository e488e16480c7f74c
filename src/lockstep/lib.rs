//! lockstep: a fault-tolerant virtual machine. A backup host replays the guest's execution, and takes over when the
//! primary host fails.
//!
//! It consists of layers. A crate uses only the crates that are listed before it, and a module only the modules that
//! are listed before it in its crate (`tests/commands/layers.rs` checks this).
//!
//! | crate | what it does |
//! | --- | --- |
//! | [`lockstep_machine`] | the deterministic virtual machine, and the log of its non-deterministic events |
//! | [`lockstep_protocol`] | the protocol between the two hosts of a VM, and the arbiter |
//! | [`lockstep_hypervisor`] | runs one host: the machine, the back ends of its devices, and the protocol |
//! | `lockstep` | everything about many VMs and hosts, and the commands |
//!
//! Other crates stand beside them. `lockstep_transport` encrypts connections between hosts, and `lockstep_accept`
//! accepts the connections of all servers. `lockstep_ensemble` has the servers of the arbiters, and `lockstep_store`
//! the storage nodes. `fuzz/` gives any bytes to everything that reads input from outside. `guest/` has what runs in a
//! guest.
//!
//! The modules of this crate:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`guest`] | contains the built-in guest images (sources in `guest/`) |
//! | [`cluster`] | stores the status and specification of all hosts and VMs in the arbiter's ensemble |
//! | [`process`] | the I/O runtime and the signal handling of each command |
//! | [`agent`] | the daemon that starts and protects a cluster's VMs |
//! | [`testbed`] | starts hosts, pairs and clients on one machine, for the demo, the benchmarks and the tests |
//! | [`mod@bench`] | the benchmarks of `lockstep bench` |
//! | [`cli`] | the command line; related subcommands share a file |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub use lockstep_hypervisor::{console, debug, disk, execution, host, migration, net, output};
pub use lockstep_machine::{image, log, machine, os};
pub use lockstep_protocol::{arbiter, replication, versioned_file};

pub mod agent;
pub mod bench;
pub mod cli;
pub mod cluster;
pub mod guest;
pub mod process;
pub mod testbed;
