//! Limits the data that waits for the disk to what the store has slots for.
//!
//! A node acknowledges a record before it is written, and only the write can find the store full. So a long queue would
//! use up the headroom before any client is refused.

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::MEMORY;
use crate::blocks::store::Store;
use crate::chain::message::Message;
use crate::chain::storage::{BLOCK_BYTES, Change};
use crate::wire::{Content, MAX_DATA};

/// The bytes that may wait for a store without spare slots.
const LEAST: u64 = 2 * MAX_DATA as u64;

/// See the module. A permit stands for memory too, and is kept until its data is written.
pub(super) struct Intake {
    store: Arc<Store>,
    bytes: Arc<Semaphore>,
}

impl Intake {
    pub fn new(store: Arc<Store>) -> Self {
        Intake { store, bytes: Arc::new(Semaphore::new(MEMORY)) }
    }

    /// The permits that must be free for `bytes`: their own, and those that have no slots.
    fn needed(&self, bytes: u32) -> u32 {
        let without_slots = (MEMORY as u64).saturating_sub(self.store.spare_bytes().max(LEAST));
        (without_slots + u64::from(bytes)).min(MEMORY as u64) as u32
    }

    /// `None`: the writes since `permits` were asked for have left too few slots.
    fn keep(&self, mut permits: OwnedSemaphorePermit, bytes: u32) -> Option<OwnedSemaphorePermit> {
        let has_slots = self.needed(bytes) as usize <= permits.num_permits();
        has_slots.then(|| permits.split(MEMORY.min(bytes as usize)))?
    }

    /// Admits so many bytes, unless they would have to wait.
    pub fn try_admit(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        self.keep(self.bytes.clone().try_acquire_many_owned(self.needed(bytes)).ok()?, bytes)
    }

    /// Waits until so many bytes are admitted.
    pub async fn admit(&self, bytes: u32) -> OwnedSemaphorePermit {
        loop {
            let permits = self.bytes.clone().acquire_many_owned(self.needed(bytes)).await;
            if let Some(permit) = self.keep(permits.expect("it is never closed"), bytes) {
                return permit;
            }
        }
    }
}

/// The bytes of the slots that a change may take, if any.
pub(super) fn bytes_of_change(change: &Change) -> Option<u32> {
    let Range { start, end } = change.range();
    let blocks = if matches!(change, Change::Write { .. }) {
        end.div_ceil(BLOCK_BYTES) - start / BLOCK_BYTES
    } else {
        // A block that is cleared in part is written anew.
        [start, end].into_iter().filter(|at| at % BLOCK_BYTES != 0).count() as u64
    };
    (blocks > 0).then_some((blocks * BLOCK_BYTES) as u32)
}

/// The same for a frame of another node, which has `length` bytes.
pub(super) fn bytes_of_frame(content: &Content, length: u32) -> Option<u32> {
    let Content::Chain(envelope) = content else { return None };
    if let Message::Append(record) = &envelope.message {
        return bytes_of_change(&record.change);
    }
    matches!(envelope.message, Message::Piece { .. }).then_some(length)
}
