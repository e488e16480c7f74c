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
//! There is no leader. [`decide()`] and [`reconcile()`] are functions of the cluster's state as the agent sees it. Two
//! agents may see different states; then the versions that their writes depend on decide which write succeeds. Agents
//! do not decide which replica may run a VM. The VM's register does.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`advice`] | messages to the operator about VMs with a problem |
//! | `disk` | whether this host's disk is full, hung or failing |
//! | [`filter`] | which hosts are suitable for a VM, and which is the best |
//! | [`scheduler`] | chooses the hosts of each VM's replicas |
//! | [`reconciler`] | which processes to start or stop on this host |
//! | [`times`] | how long each state has lasted |
//! | [`process_table`] | the processes that the agent has started |
//! | [`reporter`] | examines the host's disks, and why its storage node has ended |
//! | `images` | the root images of this host |
//! | [`plug`] | TAP devices, the uplink |
//! | `routes` | moves routed addresses to this host |
//! | `presence` | publishes the host's record while the agent makes progress |
//! | [`run`] | the daemon; `start` builds the command lines of its processes |
#![allow(
    clippy::disallowed_methods,
    reason = "the daemon reads the clock; the decisions get their time as a parameter"
)]

pub mod advice;
mod disk;
mod environment;
pub mod filter;
mod images;
pub mod plug;
mod presence;
pub mod process_table;
pub mod reconciler;
pub mod reporter;
mod routes;
pub mod run;
pub mod scheduler;
mod sick_disk;
mod start;
pub mod times;

pub use reconciler::reconcile;
pub use scheduler::decide;
