//! `lockstep agent` is a daemon that runs on every host of a cluster. Together, the agents keep all VMs that have a
//! specification running and protected.
//!
//! ```text
//!                 the ensemble (registers, records, specifications, placements)
//!                      ▲ │ changes                          ▲ conditional writes
//!                      │ ▼                                  │
//!   record of ◄ host_record ◄──── view ──► decide ──────────┘        for the VMs that this agent is responsible for
//!   this host                      │
//!                                  └─────► reconcile ► ProcessTable   processes of this host: start, ask to leave
//! ```
//!
//! There is no leader. [`decide`](lockstep_cluster::scheduling::scheduler::decide) and [`reconcile()`] are functions of the cluster's state as the agent sees it. Two
//! agents may see different states; then the versions that their writes depend on decide which write succeeds. Agents
//! do not decide which replica may run a VM. The VM's register does.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `absent_hosts` | remembers what the hosts that are down can run |
//! | `disk` | probes this host's disk |
//! | `slow_hosts` | follows what the storage nodes find slow |
//! | [`reconciler`] | which processes to start or stop on this host |
//! | [`plug`] | TAP devices, the uplink |
//! | `input` | the standard input of a replica, which has its secrets |
//! | [`process_table`] | the processes that the agent has started |
//! | `housekeeping` | rotates their messages, and deletes the files of removed VMs |
//! | `images` | the root images of this host |
//! | `image_release` | drops those from the records that guests have detached |
//! | `image_repair` | finds damaged ones, and repairs them |
//! | `lan` | says through which interfaces VMs can get their addresses |
//! | `routes` | moves routed addresses to this host |
//! | `taken_ports` | names the holders of ports, and leaves those of Docker's containers to them |
//! | [`ingress`] | opens the published ports of all VMs on this host |
//! | `scheduled` | claims the scheduled snapshots that are due |
//! | `presence` | publishes the host's record while the agent makes progress |
//! | `shutdown`, `replica_signals` | what the agent and its replicas do when their host shuts down |
//! | `state_machine` | all decisions of an agent, without I/O |
//! | `driver` | feeds it with inputs; `survey` gathers those about this host |
//! | `effects` | carries out its effects; `start` and `processors` build the command lines of replicas |
//! | [`run`] | the daemon; `settings` has its options |
//! | `membership` | how hosts join and leave, and the daemon that runs a host's arbiter and agent |
#![allow(
    clippy::disallowed_methods,
    reason = "the daemon reads the clock; the decisions get their time as a parameter"
)]
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

mod absent_hosts;
#[cfg(all(test, feature = "full"))]
#[path = "../../tests/support/damage.rs"]
mod damage;
mod disk;
mod driver;
mod effects;
mod housekeeping;
mod image_release;
mod image_repair;
mod images;
pub mod ingress;
mod input;
mod lan;
#[cfg(feature = "full")]
pub mod membership;
pub mod plug;
mod presence;
pub mod process_table;
mod processors;
pub mod reconciler;
pub mod replica_signals;
mod routes;
pub mod run;
#[cfg(feature = "full")]
mod scheduled;
mod settings;
pub(crate) mod shutdown;
mod slow_hosts;
mod start;
pub mod state_machine;
mod survey;
mod taken_ports;

pub use reconciler::reconcile;
