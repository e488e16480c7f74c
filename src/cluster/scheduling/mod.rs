//! Decides on which hosts the VMs run. These are functions of the cluster's state and of a given time, without I/O.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `sick_disk` | the label of a host whose disk is full, hung or failing |
//! | `slow_hosts` | the label of the hosts that are slow for a host |
//! | `lan` | the labels of the hosts that can give a VM its address |
//! | `processors` | which processors can share a VM |
//! | `features` | the features that agents have and specifications need |
//! | [`times`] | how long each state has lasted |
//! | [`filter`] | which hosts are suitable for a VM, and which is the best |
//! | `room` | keeps memory for the VMs that are to run again, at the cost of standbys |
//! | [`scheduler`] | chooses the hosts of each VM's replicas |
//! | [`advice`] | tells the operator why a VM does not run as specified, by the same rules |

pub mod advice;
pub mod features;
pub mod filter;
pub mod lan;
pub mod processors;
mod room;
pub mod scheduler;
pub mod sick_disk;
pub mod slow_hosts;
pub mod times;
