//! Tells the operator of failovers, crashes, new findings and their ends.
//!
//! Each machine's daemon runs a *notifier*. The notifiers queue at the arbiters, and the first one is the *sender*. It
//! checks the cluster in rounds, and keeps a *ledger* at the arbiters, with which its successor continues. A notifier
//! that reaches no majority reports that by itself.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `item` | turns findings and events into sentences, without anything that a guest has written |
//! | `ledger` | decides what is news, damps flapping, and queues items until they are delivered |
//! | `round` | decides who sends, when the ledger is saved, and when the switch is pinged |
//! | `message` | a batch of items, in each receiver's format |
//! | `delivery` | sends a request, or runs the host's program |
//! | `shared` | the queue, the ledger and the VMs' events, at the arbiters |
//! | [`notifier`] | the process |
//! | [`setup`] | changes, shows and tests the settings |
//!
//! The first four do no I/O, and read no clock.

mod delivery;
mod item;
mod ledger;
mod message;
pub mod notifier;
mod round;
pub mod setup;
mod shared;
#[cfg(test)]
mod tests;

pub use lockstep_cluster::records::notifications::{Format, SecretUrl};
