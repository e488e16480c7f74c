//! The files that agents keep for their VMs, and how other hosts and operators get them.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `port` | the agent's port, at which they are listed, fetched and put |
//! | [`images`] | moves root images between hosts |
//! | [`recordings`] | finds and fetches the recordings of a VM |
//! | [`space`] | limits an agent's files, and says what uses the space of each host |

pub mod images;
mod port;
pub mod recordings;
pub mod space;

pub use self::port::*;
