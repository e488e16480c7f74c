//! Serves clients.

mod answer;
pub mod connection;
pub mod listen;
pub mod memory;
mod slots;
pub mod statistics;
mod stranger;
mod words;
