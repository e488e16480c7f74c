//! What the running thread has asked of the disk. The page cache and the disk know no threads, so they note it here, and
//! the thread takes it together with its processor time.

use lockstep_runtime::single::Single;

/// Bytes, as in `/proc/PID/io`.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUse {
    pub read: u64,
    /// Of pages that became dirty, whoever writes them back.
    pub dirtied: u64,
    /// Of dirty pages that were dropped before they were written.
    pub cancelled: u64,
}

impl DiskUse {
    pub const NONE: Self = DiskUse { read: 0, dirtied: 0, cancelled: 0 };
}

impl core::ops::Add for DiskUse {
    type Output = DiskUse;

    fn add(self, other: DiskUse) -> DiskUse {
        DiskUse {
            read: self.read + other.read,
            dirtied: self.dirtied + other.dirtied,
            cancelled: self.cancelled + other.cancelled,
        }
    }
}

static UNCHARGED: Single<DiskUse> = Single::new(DiskUse::NONE);

/// Adds to it.
pub fn note(more: DiskUse) {
    let uncharged = &mut *UNCHARGED.borrow_mut();
    *uncharged = *uncharged + more;
}

/// All that was noted since the last call.
pub fn take() -> DiskUse {
    core::mem::take(&mut UNCHARGED.borrow_mut())
}
