//! Fault injection: makes allocations fail although there is memory, to test the code that handles that.

use core::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

static INTERVAL: AtomicU32 = AtomicU32::new(0);
static STATE: AtomicU64 = AtomicU64::new(1);
static COUNT: AtomicU64 = AtomicU64::new(0);

/// From now on, one in so many attempts fails on average. 0: none.
pub fn set_interval(interval: u32) {
    INTERVAL.store(interval, Relaxed);
}

/// The number of injected failures since the boot.
pub fn count() -> u64 {
    COUNT.load(Relaxed)
}

/// Whether this attempt must fail. The sequence is pseudo-random, so that a retry need not fail at the same place.
#[inline]
pub(super) fn fails() -> bool {
    let interval = INTERVAL.load(Relaxed);
    interval != 0 && {
        // The linear congruential generator of Knuth's MMIX.
        let state = STATE.load(Relaxed).wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        STATE.store(state, Relaxed);
        let fails = ((state >> 32) as u32).is_multiple_of(interval);
        COUNT.fetch_add(fails.into(), Relaxed);
        fails
    }
}
