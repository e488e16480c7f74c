//! lockstep: a fault-tolerant virtual machine. A backup host replays the guest's execution, and takes over when the
//! primary host fails.
//!
//! It consists of layers. A crate uses only the crates that are listed before it. The same holds for the modules of
//! this crate, the machine, the hypervisor and the cluster (`tests/commands/layers.rs` checks this).
//!
//! | crate | what it does |
//! | --- | --- |
//! | [`lockstep_os`] | starts threads and tasks, and sets their priorities and limits |
//! | [`lockstep_transport`] | encrypts connections between hosts, and accepts those of all servers |
//! | [`lockstep_arbiter`] | the register that decides which host may run a VM: in files, ZooKeeper or etcd |
//! | [`lockstep_ensemble`] | lockstep's own servers for that register: Raft, and ZooKeeper's protocol |
//! | [`lockstep_store`] | storage nodes and their clients: volumes, machine logs, NBD |
//! | [`lockstep_image`] | pulls container images, and makes root images for unmodified Linux programs |
//! | [`lockstep_machine`] | the deterministic virtual machine, and the log of its non-deterministic events |
//! | [`lockstep_replication`] | the protocol between primary and backup, as state machines without I/O |
//! | [`lockstep_hypervisor`] | runs one host: the machine, the back ends of its devices, and the protocol |
//! | [`lockstep_compose`] | reads Compose files |
//! | [`lockstep_cluster`] | many VMs and hosts: records, placement, agents |
//! | `lockstep` | the commands |
//!
//! `src/compat` keeps the names of released packages working, as a crate's module `released` and its hidden
//! re-exports do for released items. `guest/` has what runs in a guest.
//!
//! The modules of this crate:
//!
//! | module | what it does |
//! | --- | --- |
//! | [`guest`] | contains the built-in guest images (sources in `guest/`) |
//! | `boot` | turns a launch into what a machine boots |
//! | [`testbed`] | starts hosts, pairs and clients on one machine, for the demo, the benchmarks and the tests |
//! | `trial` | lets a host prove that it replays, before it runs a VM |
//! | [`mod@bench`] | the benchmarks of `lockstep bench` |
//! | [`web`] | the HTTP server of `--http`: the page, the JSON API, and the metrics |
//! | [`cli`] | the command line; one file for each command |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![cfg_attr(demo, allow(dead_code, reason = "the benchmarks use it"))]

#[macro_use(note)]
extern crate lockstep_hypervisor;

#[cfg(not(demo))]
pub mod bench;
#[cfg(demo)]
mod bench {
    pub mod statistics;
}
mod boot;
pub mod cli;
#[cfg(test)]
#[path = "../../tests/support/damage.rs"]
mod damage;
pub mod guest;
pub mod testbed;
mod trial;
#[cfg(feature = "http")]
pub mod web;

#[doc(hidden)]
pub use {
    lockstep_arbiter::{self as arbiter, versioned_file},
    lockstep_cluster::{self as cluster, agent},
    lockstep_hypervisor::{console, debug, disk, execution, host, migration, net, output, process},
    lockstep_machine::{image, log, machine, os},
    lockstep_replication as replication,
};
