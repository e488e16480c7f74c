//! The processes and disks of this host.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`background_io`] | writes files for a loop that must go on while their disk hangs |
//! | [`process`] | identifies a process, and says whether it still runs |
//! | `supervisor` | starts the child processes of a host's daemon and of its agent |
//! | [`report`] | what only a host can observe: whether its disks work, and why its processes end |
//! | `trials` | whether this host has passed the trial of replay, and what follows if not |
//! | [`reporter`] | makes that report for an agent |
//! | `load` | how many threads compete for the processors |
//! | `memory` | how much memory guests can get |
//! | `options_file` | reads an administrator's TOML |
//! | `ports` | opens a VM's published ports |
//! | `port_holder` | finds the process that has a port |
//! | `shutdown` | whether the host shuts down, and which process then waits for which |
//! | `runs` | the output and the status of the VMs of `run -d` |
//! | `interruptible` | runs long work so that a signal can end the command |
//! | `invocation` | gives the commands in messages the options with which the user has called Compose |

pub mod background_io;
pub mod interruptible;
pub mod invocation;
pub mod load;
pub mod memory;
pub mod options_file;
pub mod port_holder;
pub mod ports;
pub mod process;
pub mod report;
pub mod reporter;
pub mod runs;
pub mod shutdown;
pub mod supervisor;
pub mod trials;
