//! The network of a guest. An application starts it with [`Net::up`], and runs a [`Server`] on it.
//!
//! | module | serves |
//! | --- | --- |
//! | `buffers` | the buffers of the card's queues |
//! | `nic` | the virtio network card |
//! | [`frames`] | the card for a guest with its own TCP/IP stack |
//! | `phy` | the card as a device of `smoltcp` |
//! | [`stack`] | addresses, sending and receiving packets, sleep |
//! | [`server`] | TCP connections of a [`lockstep_service::Service`], UDP |
#![no_std]

extern crate alloc;

mod buffers;
pub mod frames;
mod nic;
mod phy;
pub mod server;
pub mod stack;

pub use lockstep_service as service;
pub use server::Server;
pub use stack::{Net, NetError};
