//! The threads and tasks of lockstep's processes: how they start, their priorities and their limits.
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

pub mod confinement;
pub mod maxima;
pub mod priority;
pub mod task;
