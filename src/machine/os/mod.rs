//! The machine's link to the host: clocks, host events, thread priorities and limits.
#![allow(clippy::disallowed_methods, reason = "this module connects lockstep with the host")]

pub mod clock;
pub mod confinement;
pub mod host_events;
pub mod kick;
pub mod priority;
pub mod task;
