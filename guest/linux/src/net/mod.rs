//! Sockets and the network.
//!
//! | module | job |
//! | --- | --- |
//! | `network` | drives the TCP/IP stack of `lockstep-inet` with the card and the clock |
//! | `setup`, `shutdown` | the address and name servers at the start; the last packets at the end |
//! | `socket`, `options` | what the sockets of all families have in common |
//! | `internet`, `unix`, `netlink` | the families |
//! | `docker_socket` | connects a container's `docker.sock` with the host |
//! | `interfaces`, `names` | the devices as programs see them; the machine's name |

pub mod docker_socket;
mod ethtool;
pub mod interfaces;
pub mod internet;
pub mod names;
pub mod netlink;
mod network;
pub mod options;
mod setup;
mod shutdown;
pub mod socket;
pub mod unix;

pub use network::{before_run, call, inspect, poll, sleep};
pub use setup::{await_lease, awaits_lease, init, set_host_name, set_up, write_files};
pub use shutdown::shut_down;
