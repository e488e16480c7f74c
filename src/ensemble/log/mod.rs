//! The replicated log: its entries, and its storage.

#[cfg(feature = "server")]
pub mod database;
#[cfg(feature = "server")]
pub mod entry;
pub mod proposal;
#[cfg(feature = "server")]
pub mod store;
