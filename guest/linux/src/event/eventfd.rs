//! `eventfd`: a counter as an open file.

use core::any::Any;
use core::cell::Cell;

use linux_raw_sys::general::{EFD_SEMAPHORE, POLLIN, POLLOUT};

use crate::errno::{Answer, EAGAIN, EINVAL};
use crate::fs::files::File;
use crate::sched::WaitQueue;

/// `eventfd`: a counter that writes increase and reads reset.
pub struct Counter {
    count: Cell<u64>,
    one_by_one: bool,
    queue: WaitQueue,
}

impl Counter {
    /// A counter with this value.
    pub fn new(count: u64, flags: u32) -> Self {
        Counter { count: Cell::new(count), one_by_one: flags & EFD_SEMAPHORE != 0, queue: WaitQueue::new() }
    }
}

impl File for Counter {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        let place = to.get_mut(..8).ok_or(EINVAL)?;
        let count = self.count.get();
        let taken = if self.one_by_one { count.min(1) } else { count };
        if taken == 0 {
            return Err(EAGAIN);
        }
        self.count.set(count - taken);
        place.copy_from_slice(&taken.to_le_bytes());
        self.queue.wake();
        Ok(8)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        let bytes = from.get(..8).and_then(|bytes| bytes.try_into().ok()).ok_or(EINVAL)?;
        let more = u64::from_le_bytes(bytes);
        if more == u64::MAX {
            return Err(EINVAL);
        }
        let sum = self.count.get().checked_add(more).filter(|&sum| sum < u64::MAX).ok_or(EAGAIN)?;
        self.count.set(sum);
        self.queue.wake();
        Ok(8)
    }

    fn label(&self) -> &'static str {
        "[eventfd]"
    }

    fn ready(&self) -> u32 {
        let count = self.count.get();
        (if count > 0 { POLLIN } else { 0 }) | if count < u64::MAX - 1 { POLLOUT } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }
}
