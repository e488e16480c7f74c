//! Guest memory: one region from guest-physical address 0.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;

use nix::sys::mman::{MmapAdvise, madvise};
use vm_memory::bitmap::AtomicBitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion};

/// Guest memory. Its bitmap records the pages that the *host* has written, mainly through devices. KVM's dirty log has
/// only the guest's writes.
pub type Memory = GuestMemoryMmap<AtomicBitmap>;

/// The size of guest memory is a multiple of this, in bytes.
pub const GRANULE: u64 = 2 << 20;
/// The most memory a guest can have: it must end below the paravirtual page.
pub const MAX: u64 = 3 << 30;
/// The least memory a guest can have.
pub const MIN: u64 = 8 << 20;

/// Why there is no guest memory.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// The size is out of range, or not a multiple of [`GRANULE`].
    #[error("guest memory (--memory) must be 8 MiB to 3072 MiB and a multiple of 2 MiB, not {} MiB", .0 >> 20)]
    Size(u64),
    /// The host cannot map it.
    #[error("cannot map {size} bytes for the guest's memory")]
    Map {
        /// The requested size.
        size: u64,
        /// Why not.
        #[source]
        source: vm_memory::mmap::FromRangesError,
    },
}

/// Maps zeroed guest memory of `size` bytes.
pub fn map(size: u64) -> Result<Memory, MemoryError> {
    if !(MIN..=MAX).contains(&size) || !size.is_multiple_of(GRANULE) {
        return Err(MemoryError::Size(size));
    }
    Memory::from_ranges(&[(GuestAddress(0), size as usize)]).map_err(|source| MemoryError::Map { size, source })
}

/// The current bytes of page number `page`, if it is in memory. Call this only while the guest does not run.
pub fn page(memory: &Memory, page: usize) -> Option<&[u8]> {
    let address = GuestAddress((page as u64) << 12);
    memory.check_range(address, 4096).then(|| {
        let host = memory.get_host_address(address).expect("checked just now");
        // SAFETY: the 4096 bytes at `host` lie in guest memory, which is mapped as long as `memory` lives. Callers keep
        // the only vCPU stopped, so nothing writes to them, except for the `limit` in the safepoint page, which is
        // never read here.
        unsafe { std::slice::from_raw_parts(host, 4096) }
    })
}

/// The pages that the host has written since the last call, one bit each.
pub fn take_written(memory: &Memory) -> Vec<u64> {
    memory.iter().next().map_or_else(Vec::new, |region| (**region).bitmap().get_and_reset())
}

/// The pages for which the host has allocated memory, one bit each. All others are zero: nobody has written to them.
pub fn allocated(memory: &Memory) -> io::Result<Vec<u64>> {
    /// Bytes per page in `/proc/self/pagemap`, and the bits for "in memory" and "in swap" (proc_pid_pagemap(5)).
    const ENTRY: usize = 8;
    const EXISTS: u64 = 0b11 << 62;
    let Some(region) = memory.iter().next() else { return Ok(Vec::new()) };
    let mut entries = vec![0; region.len() as usize / 4096 * ENTRY];
    File::open("/proc/self/pagemap")?.read_exact_at(&mut entries, (region.as_ptr() as usize / 4096 * ENTRY) as u64)?;
    let exists = |entry: &[u8]| u64::from_le_bytes(entry.try_into().expect("eight bytes")) & EXISTS != 0;
    let word =
        |entries: &[u8]| entries.chunks_exact(ENTRY).rev().fold(0, |bits, entry| bits << 1 | u64::from(exists(entry)));
    Ok(entries.chunks(64 * ENTRY).map(word).collect())
}

/// Fills guest memory with zeros, and returns it to the host. Marks all pages as written. Call this only while the
/// guest does not run.
pub fn clear(memory: &Memory) -> Result<(), nix::Error> {
    for region in memory.iter() {
        let (start, length) = (region.as_ptr(), region.len() as usize);
        let start = NonNull::new(start.cast()).ok_or(nix::Error::EFAULT)?;
        // SAFETY: the range is the whole of this region's own private anonymous mapping. Its contents are not needed
        // any more, and there are no references into guest memory.
        unsafe { madvise(start, length, MmapAdvise::MADV_DONTNEED) }?;
        (**region).bitmap().set_addr_range(0, length);
    }
    Ok(())
}
