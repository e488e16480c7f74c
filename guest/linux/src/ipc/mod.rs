//! Communication between processes: pipes and System V shared memory.

pub mod pipe;
pub mod shm;
