//! What the kernel of Linux programs shows of its progress and its memory. The host only reads it, so older hosts replay
//! such a kernel. Kernels up to release 0.6 have none.

use core::sync::atomic::{AtomicU8, AtomicU64};

/// Offset of the guest-physical address of the [`Vitals`] (u64) in the [second streams](crate::streams::HAS_EXEC).
pub const ADDRESS: u64 = 40;
/// The value of [`Vitals::magic`].
pub const MAGIC: u64 = u64::from_le_bytes(*b"vitals:1");
/// The first value of [`Vitals::watchdog_threshold_s`].
pub const DEFAULT_THRESHOLD_S: u64 = 10;
/// The maximum number of files in [`Vitals::largest_files`].
pub const MAX_FILES: usize = 3;
/// Their room, in bytes.
pub const FILES_BYTES: usize = 512;
/// What helps if files fill the memory.
pub const REMEDY: &str = "Delete them, put them on a volume, or raise --memory";

/// See the module.
#[repr(C)]
pub struct Vitals {
    /// [`MAGIC`]
    pub magic: u64,
    /// Grows whenever the scheduler runs, or long work makes progress.
    pub heartbeat: AtomicU64,
    /// `kernel.watchdog_thresh`. 0 turns the watchdog off.
    pub watchdog_threshold_s: AtomicU64,
    /// Changes with the following fields.
    pub memory_version: AtomicU64,
    /// `MemTotal`; 0 until it is known.
    pub total_bytes: AtomicU64,
    /// `MemAvailable`.
    pub available_bytes: AtomicU64,
    /// The memory of all files outside of volumes.
    pub files_bytes: AtomicU64,
    /// UTF-8 up to the first zero. Each file has a line: its bytes in decimal, a space, and its path.
    pub largest_files: [AtomicU8; FILES_BYTES],
}

/// How a character of a path is shown. Programs choose the paths, and operators' terminals print them.
pub fn printable(character: char) -> char {
    if matches!(character, ' '..='~') || character.is_alphanumeric() { character } else { '?' }
}
