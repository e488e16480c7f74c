//! The protocol between members. Connections are neither encrypted nor authenticated, so members need a separate
//! network.

pub mod frame;
pub mod link;
pub mod message;
pub mod serve;
