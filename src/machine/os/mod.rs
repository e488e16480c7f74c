//! The machine's link to the host: clocks and host events.
#![allow(clippy::disallowed_methods, reason = "this module connects lockstep with the host")]

pub mod clock;
pub mod host_events;
pub mod kick;
