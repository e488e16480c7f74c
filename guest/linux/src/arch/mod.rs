//! The processor: switches between programs and the kernel, and the state that it keeps for a thread.

pub mod context;
pub mod cpu;
pub mod entry;
pub mod float;
pub mod segments;
