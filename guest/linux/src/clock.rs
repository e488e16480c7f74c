//! Time. Reading the machine's clock costs an exit, and servers read the time several times a request. So programs get
//! the time of the newest host event, and each read advances it a little.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::time;

use crate::errno::{Answer, EINVAL};

/// The last time that was returned.
pub static TOLD_NS: AtomicU64 = AtomicU64::new(0);

/// How far each read advances the clock: about the duration of a system call.
pub const LOOK_NS: u64 = 100;

/// Nanoseconds since boot. Each call returns a larger value than the one before.
pub fn now_ns() -> u64 {
    let now = time::coarse_clock_ns().max(TOLD_NS.load(Relaxed) + LOOK_NS);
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

/// When the machine booted: seconds since 1970 UTC.
pub fn boot_s() -> u64 {
    wall_offset_ns() / 1_000_000_000
}

/// Converts nanoseconds to a `struct timespec`.
pub fn timespec(ns: u64) -> [u64; 2] {
    [ns / 1_000_000_000, ns % 1_000_000_000]
}

/// The time of [`now_ns`] at which the clock `id` reaches `ns`.
pub fn deadline(id: u64, ns: u64) -> Answer {
    Ok(match id as u32 {
        0 | 8 | 11 => ns.saturating_sub(wall_offset_ns()),
        1 | 7 | 9 => ns,
        _ => return Err(EINVAL),
    })
}
