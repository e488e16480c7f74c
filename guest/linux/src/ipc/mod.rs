//! Communication between processes: pipes, POSIX message queues, and the objects of System V.

pub mod messages;
pub mod mqueue;
pub mod pipe;
pub mod semaphores;
pub mod shm;
pub mod sysv;

use alloc::vec::Vec;

use lockstep_heap::TryGrow;

use crate::errno::{Answer, ENOMEM};
use crate::memory::frames;

/// A copy of a message, unless memory is short.
fn keep(bytes: &[u8]) -> Answer<Vec<u8>> {
    let mut copy = Vec::new();
    if !frames::has_room(bytes.len() as u64) || copy.try_grow_exact(bytes.len()).is_err() {
        return Err(ENOMEM);
    }
    copy.extend_from_slice(bytes);
    Ok(copy)
}
