//! The host's end of `lockstep cp`. Its stream is a [tree of the guests' interface](lockstep_abi::exec::tree).

pub mod archive;
mod dropped;
pub mod extract;
mod links;
pub mod pack;
pub mod stream;
