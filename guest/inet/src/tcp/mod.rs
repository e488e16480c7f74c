//! TCP (RFC 9293) with window scaling and timestamps (RFC 7323), SACK (RFC 2018), loss detection by RACK-TLP (RFC 8985)
//! and CUBIC (RFC 9438).
//!
//! A connection counts positions in its streams from the SYN, in 64 bits, so only `segment` and the code next to it
//! deal with numbers that wrap around.
//!
//! The machine may stand still for seconds, in a failover. So only a number of unanswered attempts ends a connection,
//! never time alone, and a pause is not taken for a round trip.
//!
//! | module | job |
//! | --- | --- |
//! | `calls` | what programs do with connections |
//! | `dispatch` | takes segments to and from connections, and runs their timers |
//! | `listener`, `cookie` | new connections |
//! | `succession` | keeps the ports of a service that is replaced |
//! | `connection` | the state of one; `input`, `output` and `timers` change it |
//! | `receiver` | received data, and the window |
//! | `flight` | sent data: what has arrived, and what is lost |
//! | `round_trip`, `congestion` | when to repeat, and how much to send |
//! | `members` | peers that are VMs too, and may fail over or end |
//! | `probes` | keep-alive through a proxy |
//! | `segment` | reads and writes headers |

mod calls;
mod congestion;
mod connection;
mod cookie;
mod dispatch;
mod flight;
mod input;
mod listener;
mod members;
mod output;
mod probes;
mod receiver;
mod round_trip;
mod segment;
mod succession;
mod timers;
mod urgent;

pub(crate) use connection::Connection;
pub use connection::{Metrics, State};
pub(crate) use dispatch::Tuple;
pub(crate) use listener::Listener;
pub use listener::MAX_BACKLOG;
pub(crate) use members::ADVICE;
pub use members::{Advice, Members};
pub use succession::MAX_HOLD_NS;
pub(crate) use succession::Service;

/// The most bytes that a connection holds in each direction.
pub const MAX_BUFFER: usize = 4 << 20;
/// The same while memory is short.
const SMALL_BUFFER: usize = 8 << 10;
