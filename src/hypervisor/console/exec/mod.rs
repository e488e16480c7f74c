//! The sessions of `lockstep exec` and `lockstep cp`, between a [`client`] and the guest's kernel.
//!
//! Their [protocol](lockstep_abi::exec) has all its state at these two ends. A host only relays messages: it logs those
//! for the guest as console input, and holds those of the guest until their entries are released. So a backup, a
//! snapshot and a replay need to know nothing of them.

pub mod client;
pub mod order;
pub(super) mod relay;
mod session;
