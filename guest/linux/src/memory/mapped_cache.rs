//! Unmaps the pages of files that a disk has too, before they make memory short. The caches can free only pages that no
//! program maps, and an allocation cannot unmap any, because its system call may be using them.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::memory::frames::{self, PAGE};
use crate::memory::{pages, unmap_stored_pages};

/// Mapped files give way to this many free bytes.
const MARGIN_BYTES: u64 = 2 << 20;

/// Whether the caches have kept many pages when they were last asked to free them.
static IS_LARGE: AtomicBool = AtomicBool::new(false);

/// The caches have freed what they could, unless one was borrowed. Returns `is_complete`.
pub fn note_reclaim(is_complete: bool) -> bool {
    let kept = pages::cached().0.saturating_sub(pages::dirty()) + pages::spill::clean();
    IS_LARGE.store(is_complete && kept * PAGE >= 2 * MARGIN_BYTES, Relaxed);
    is_complete
}

/// Whether so many more bytes fit, if necessary in place of such pages. No system call may be using a program's memory.
pub fn make_room(bytes: u64) -> bool {
    frames::has_room(bytes)
        || IS_LARGE.load(Relaxed) && {
            unmap_stored_pages();
            frames::reclaim();
            frames::has_room(bytes)
        }
}

/// Makes room after memory has been short, under the same condition.
#[inline]
pub fn keep_margin() {
    if IS_LARGE.load(Relaxed) {
        make_room(MARGIN_BYTES);
        IS_LARGE.store(false, Relaxed);
    }
}
