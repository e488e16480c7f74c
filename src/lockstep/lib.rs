//! lockstep: a fault-tolerant virtual machine. A standby host replays the guest's execution, and takes over when the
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
//! | [`lockstep_guests`] | contains the built-in guest images, whose sources are in `guest/` |
//! | [`lockstep_tree`] | copies file trees between directories, volumes, backups and guests |
//! | [`lockstep_spec`] | what a VM's owner wants, how that is stored, and how it boots |
//! | [`lockstep_cluster`] | the records of many hosts and VMs, and the choice of hosts |
//! | [`lockstep_docker`] | clients of the Docker Engine, links to its networks, and a service's `docker.sock` |
//! | [`lockstep_operations`] | protects, stops and updates one VM, reads its logs, and makes volumes and networks |
//! | [`lockstep_backup`] | snapshots, schedules, rollbacks and restic repositories |
//! | [`lockstep_agent`] | the daemons of a host, and how hosts join and leave |
//! | [`lockstep_health`] | says what is wrong: findings, notifications, the web page and the metrics |
//! | `lockstep_service` | turns a Compose service into a VM's settings, and says whether it can work there |
//! | `lockstep_plan` | turns a Compose project and one observation into steps, or into a refusal |
//! | `lockstep_project` | runs a Compose project, and moves it from and to Docker |
//! | [`lockstep_admin`] | upgrades, the search for a name, and pruning |
//! | [`lockstep_testbed`] | starts hosts, pairs and clients on one machine, for the demo, the benchmarks and the tests |
//! | `lockstep_bench` | the benchmarks of `lockstep bench` |
//! | `lockstep` | the commands |
//!
//! The modules of this crate:
//!
//! | module | what it does |
//! | --- | --- |
//! | `boot` | turns a launch into what a machine boots |
//! | `trial` | lets a host prove that it replays, before it runs a VM |
//! | [`cli`] | the command line; one file for each command |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "the commands that the demo leaves out use it"))]

#[macro_use(note)]
extern crate lockstep_hypervisor;

mod boot;
pub mod cli;
mod trial;
