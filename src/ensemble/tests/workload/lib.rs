//! Clients that test an ensemble, and the checker of their history. The simulation uses them, and so do the tests of
//! real processes.

pub mod client;
pub mod history;
