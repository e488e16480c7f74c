//! Reports steps of the wall clock.

use alloc::rc::Rc;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::single::Single;

use super::{WaitQueue, Watcher};
use crate::clock;

/// The host slews the wall clock by smaller changes of its offset.
const MIN_STEP_NS: u64 = 1_000_000_000;

static LAST_OFFSET_NS: AtomicU64 = AtomicU64::new(0);
static WATCHERS: Single<WaitQueue> = Single::new(WaitQueue::new());

/// Notifies the watchers if there was a step since the last call.
pub fn poll() {
    let (last, offset) = (LAST_OFFSET_NS.load(Relaxed), clock::wall_offset_ns());
    LAST_OFFSET_NS.store(offset, Relaxed);
    if offset.abs_diff(last) >= MIN_STEP_NS {
        WATCHERS.borrow_mut().wake();
    }
}

/// Notifies a watcher of each later step, until it is dropped.
pub fn watch(watcher: &Rc<impl Watcher + 'static>) {
    poll();
    WATCHERS.borrow_mut().add_watch(watcher);
}
