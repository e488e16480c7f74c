//! TCP/IP for servers. A [`Stack`] is a state machine without I/O, clock or entropy of its own: the same calls give the
//! same packets. Its user
//!
//! 1. sets the time with [`advance`](Stack::advance), and hands it frames with [`receive`](Stack::receive);
//! 2. repeats [`expire`](Stack::expire), [`loop_back`](Stack::loop_back) and [`transmit`](Stack::transmit) until they
//!    return false. Each call does a small, bounded piece of work;
//! 3. wakes whoever waits for the sockets that [`next_changed`](Stack::next_changed) names;
//! 4. comes back at the [`deadline`](Stack::deadline), or after a call on a socket.
//!
//! No step visits a socket that has nothing to do.
//!
//! | module | job |
//! | --- | --- |
//! | `stack` | the steps above |
//! | `input` | takes a frame to its protocol |
//! | `socket`, `ports`, `options` | the table of sockets; which socket has which address |
//! | `tcp` | connections and listeners |
//! | `datagram`, `memberships` | UDP, echo and raw sockets; their multicast groups |
//! | `origin`, `proxied` | the client that a proxy names; the way back to it for UDP |
//! | `dialogues` | which clients are about to send their next request |
//! | `icmp` | echo, and errors about packets |
//! | `ip` | addresses, routes, neighbours, fragments, multicast, DHCP |
//! | `lan` | a card on a LAN: its second address, and its open ports |
//! | `statistics` | the counters of the protocols |
//! | `buffer`, `secret`, `link`, `error` | queues of bytes; unpredictable numbers; the card; why calls fail |
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod buffer;
mod datagram;
#[doc(hidden)]
pub mod dialogues;
mod error;
mod icmp;
mod input;
mod ip;
#[doc(hidden)]
pub mod lan;
mod link;
mod memberships;
mod options;
mod origin;
mod ports;
mod proxied;
mod secret;
mod socket;
mod stack;
#[doc(hidden)]
pub mod statistics;
mod tcp;

pub use datagram::{Datagram, Envelope, Rejection};
pub use error::{Error, Result};
#[doc(hidden)]
pub use ip::conflicts::Conflict;
pub use ip::dhcp::Lease;
pub use ip::interface::{Address, Counters, Device, Hop, Interface, LOOPBACK_MTU, Route};
#[doc(hidden)]
pub use ip::routers::AdvertisedRoute;
pub use link::{Card, Link, Offload};
#[doc(hidden)]
pub use memberships::FilterMode;
pub use options::{Algorithm, Fragmenting, Options};
pub use ports::EPHEMERAL_PORTS;
pub use socket::{Endpoint, Id, Protocol, Readiness, Summary};
pub use stack::Stack;
pub use tcp::{Advice, MAX_BACKLOG, MAX_BUFFER, MAX_HOLD_NS, Members, Metrics, State};

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
/// The time of a timer that is not set.
const NEVER: u64 = u64::MAX;
