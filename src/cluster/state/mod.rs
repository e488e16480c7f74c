//! The state of all hosts and VMs as one [`View`]: reads it, watches it, and changes it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `error` | why a request to the ensemble has failed |
//! | [`raw_nodes`] | reads the ensemble's nodes, without decoding them |
//! | `hosts_and_vms` | combines the nodes into the view |
//! | [`removals`] | tells a VM from an earlier one of the same name |
//! | [`reader`] | reads the view once, with a time limit |
//! | [`watcher`] | keeps the view up to date |
//! | [`writer`] | writes what agents and operators decide |
//! | [`replica_status`] | asks the replicas for what their records lack |
//! | `safe_mode` | tells users why a VM runs in safe mode |
//! | `addresses` | the VMs' own addresses, also those from DHCP |
//! | `log_copies` | asks the storage nodes which copies of the machine logs they have |
//! | [`consoles`] | finds a VM's console ports by its name, also after it has moved |
//! | [`recovery`] | the state of a new cluster that one host makes of an old one |

pub mod addresses;
pub mod consoles;
mod error;
mod hosts_and_vms;
pub mod log_copies;
pub mod raw_nodes;
pub mod reader;
pub mod recovery;
pub mod removals;
pub mod replica_status;
pub mod safe_mode;
pub mod watcher;
pub mod writer;

pub use self::error::{ClusterError, is_transient};
pub use self::hosts_and_vms::{Condition, HostView, Versioned, View, Vm};
