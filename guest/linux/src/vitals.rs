//! Shows the host that the kernel makes progress, and how much memory is left.

use core::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

use lockstep_abi::vitals::{DEFAULT_THRESHOLD_S, MAGIC, Vitals};

/// The host reads it at ticks, and when the guest begins to wait.
pub static VITALS: Vitals = Vitals {
    magic: MAGIC,
    heartbeat: AtomicU64::new(0),
    watchdog_threshold_s: AtomicU64::new(DEFAULT_THRESHOLD_S),
    memory_version: AtomicU64::new(0),
    total_bytes: AtomicU64::new(0),
    available_bytes: AtomicU64::new(0),
    files_bytes: AtomicU64::new(0),
    largest_files: [const { AtomicU8::new(0) }; _],
};

/// Tells the host's watchdog of progress. A loop that is sure to end, but may compute for many seconds, must call it.
#[inline]
pub fn touch_watchdog() {
    // There is one processor, so this needs no locked instruction.
    VITALS.heartbeat.store(VITALS.heartbeat.load(Relaxed).wrapping_add(1), Relaxed);
}

/// Panics, unless the watchdog is off. The host cannot tell a deadlock from an idle guest.
pub fn on_deadlock() {
    assert!(VITALS.watchdog_threshold_s.load(Relaxed) == 0, "watchdog: the guest's kernel hangs (deadlock)");
}

/// Shows the use of memory. It passes no safepoint, so the host never sees a part of it.
pub fn show_memory(total_bytes: u64, available_bytes: u64) {
    VITALS.total_bytes.store(total_bytes, Relaxed);
    VITALS.available_bytes.store(available_bytes, Relaxed);
    VITALS.memory_version.fetch_add(1, Relaxed);
}

/// The same for the files in memory.
pub fn show_files(bytes: u64, largest: &str) {
    VITALS.files_bytes.store(bytes, Relaxed);
    VITALS.largest_files.iter().zip(largest.bytes().chain([0])).for_each(|(place, byte)| place.store(byte, Relaxed));
    VITALS.memory_version.fetch_add(1, Relaxed);
}
