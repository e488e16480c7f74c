//! Serves volumes by the Network Block Device protocol, and is a client of such servers.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`protocol`] | the bytes of both phases: numbers, headers and replies |
//! | [`handshake`] | answers a client's options until it has chosen an export |
//! | [`operation`] | checks a client's request and says what it asks of the volume |
//! | `allocation` | tells where an export has holes |
//! | [`server`] | accepts connections and carries out their requests |
//! | [`client`] | a blocking connection to a server |
//! | [`remote`] | an export that a guest's disk uses, through failures of its server and of the network |
//!
//! The first four are pure. The protocol is described at
//! <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>.

mod allocation;
pub mod client;
pub mod handshake;
pub mod operation;
pub mod protocol;
pub mod remote;
pub mod server;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// What the locks of the client protect is whole between any two statements.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
