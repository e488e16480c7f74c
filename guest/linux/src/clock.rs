//! Time. Reading the machine's clock costs an exit, and servers read the time several times a request. So programs get
//! the time of the newest host event, and the host makes a new event only for a read that would find it too old.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{
    CLOCK_BOOTTIME, CLOCK_BOOTTIME_ALARM, CLOCK_MONOTONIC, CLOCK_REALTIME, CLOCK_REALTIME_ALARM, CLOCK_TAI,
};
use lockstep_runtime::time;

use crate::errno::{Answer, EINVAL};

/// The last time that was returned.
pub static TOLD_NS: AtomicU64 = AtomicU64::new(0);

/// How far each read advances the clock. No read is faster, so the clock cannot run ahead.
const READ_NS: u64 = 2;

/// Nanoseconds since boot, less than a millisecond behind the host. Each call returns more than the one before.
pub fn now_ns() -> u64 {
    let now = time::recent_clock_ns().max(TOLD_NS.load(Relaxed) + READ_NS);
    TOLD_NS.store(now, Relaxed);
    now
}

/// The same without an exit, and up to a tick behind. For what the kernel does at every event.
pub fn coarse_ns() -> u64 {
    let now = time::coarse_clock_ns().max(TOLD_NS.load(Relaxed));
    TOLD_NS.store(now, Relaxed);
    now
}

/// The difference between the wall clock and [`now_ns`], in nanoseconds.
pub fn wall_offset_ns() -> u64 {
    time::coarse_wall_clock_ns().map_or(0, |wall| wall - time::coarse_clock_ns())
}

/// Nanoseconds since 1970 UTC.
pub fn wall_ns() -> u64 {
    now_ns() + wall_offset_ns()
}

/// The start of the last microsecond that a program has read from the wall clock, and how often it was read.
pub static LAST_MICROSECOND: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];
/// After more reads of one microsecond, programs do not see the next.
pub const MAX_READS: u64 = 10;

/// [`wall_ns`] as a program reads it. libuuid gives the eleventh UUID of a microsecond the time of the next one, and
/// repeats that UUID if it then reads that time. Natively it is too slow for this, but here its work takes no time.
pub fn wall_ns_for_program() -> u64 {
    let [start, reads] = &LAST_MICROSECOND;
    loop {
        let now = wall_ns();
        match now.wrapping_sub(start.load(Relaxed)) {
            ..1000 => _ = reads.fetch_add(1, Relaxed),
            1000..2000 if reads.load(Relaxed) > MAX_READS => continue,
            _ => {
                start.store(now - now % 1000, Relaxed);
                reads.store(1, Relaxed);
            }
        }
        return now;
    }
}

/// When the machine booted: seconds since 1970 UTC.
pub fn boot_s() -> u64 {
    wall_offset_ns() / 1_000_000_000
}

/// Converts nanoseconds to a `struct timespec`.
pub fn timespec(ns: u64) -> [u64; 2] {
    [ns / 1_000_000_000, ns % 1_000_000_000]
}

/// A clock that timers can follow.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Base {
    /// [`now_ns`]
    #[default]
    Monotonic,
    /// [`wall_ns`], which steps after a pause and when the host's clock is set.
    Wall,
}

impl Base {
    /// That of the clock `id`.
    pub fn of(id: u64) -> Answer<Self> {
        match id as u32 {
            CLOCK_REALTIME | CLOCK_REALTIME_ALARM | CLOCK_TAI => Ok(Base::Wall),
            CLOCK_MONOTONIC | CLOCK_BOOTTIME | CLOCK_BOOTTIME_ALARM => Ok(Base::Monotonic),
            _ => Err(EINVAL),
        }
    }

    fn offset_ns(self) -> u64 {
        if self == Base::Wall { wall_offset_ns() } else { 0 }
    }

    /// Its time, as exact as [`now_ns`].
    pub fn now_ns(self) -> u64 {
        now_ns() + self.offset_ns()
    }

    /// Its time, as exact as [`coarse_ns`].
    pub fn coarse_ns(self) -> u64 {
        coarse_ns() + self.offset_ns()
    }
}

/// A time of a clock, in nanoseconds.
#[derive(Clone, Copy)]
pub struct Deadline(pub Base, pub u64);

impl Deadline {
    /// A time of [`now_ns`].
    pub fn monotonic(ns: u64) -> Self {
        Deadline(Base::Monotonic, ns)
    }

    /// The time of [`now_ns`] at which it passes, unless its clock steps.
    pub fn monotonic_ns(self) -> u64 {
        self.1.saturating_sub(self.0.offset_ns())
    }

    /// Whether its clock had reached it at the newest event.
    pub fn has_passed(self) -> bool {
        self.1 <= self.0.coarse_ns()
    }
}

/// The time `ns` of the clock `id`.
pub fn deadline(id: u64, ns: u64) -> Answer<Deadline> {
    Ok(Deadline(Base::of(id)?, ns))
}
