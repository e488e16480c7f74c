//! The guest memory that devices can reach: one region from guest-physical address 0. A guest with more than 3 GiB has
//! the rest elsewhere.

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
pub(crate) const GRANULE: u64 = 2 << 20;
/// The most memory a guest can have.
pub const MAX: u64 = 64 << 30;
/// The most memory from address 0 on: it must end below the paravirtual page.
pub(crate) const MAX_LOW: u64 = 3 << 30;
/// The least memory a guest can have.
pub const MIN: u64 = 8 << 20;

/// Why there is no guest memory.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// The size is out of range for this machine, or not a multiple of `GRANULE`.
    #[error("guest memory (--memory) must be 8 MiB to {} and a multiple of 2 MiB, not {} MiB", most(*.0), .0 >> 20)]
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

/// The limit that a refused size has to keep.
fn most(size: u64) -> &'static str {
    let is_valid_elsewhere = (MAX_LOW..=MAX).contains(&size) && size.is_multiple_of(GRANULE);
    if is_valid_elsewhere { "3072 MiB on this machine" } else { "65536 MiB" }
}

pub(crate) fn check_size(size: u64) -> Result<(), MemoryError> {
    if (MIN..=MAX).contains(&size) && size.is_multiple_of(GRANULE) { Ok(()) } else { Err(MemoryError::Size(size)) }
}

/// Maps the zeroed memory that a guest with `size` bytes has from address 0 on.
pub fn map(size: u64) -> Result<Memory, MemoryError> {
    check_size(size)?;
    Memory::from_ranges(&[(GuestAddress(0), size.min(MAX_LOW) as usize)])
        .map_err(|source| MemoryError::Map { size, source })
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
    memory.iter().next().map_or(Ok(Vec::new()), |region| allocated_at(region.as_ptr(), region.len() as usize))
}

/// The same for `bytes` at an address of this process.
pub(super) fn allocated_at(start: *const u8, bytes: usize) -> io::Result<Vec<u64>> {
    /// Bytes per page in `/proc/self/pagemap`, and the bits for "in memory" and "in swap" (proc_pid_pagemap(5)).
    const ENTRY: usize = 8;
    const EXISTS: u64 = 0b11 << 62;
    /// Bytes of memory whose entries are read at once.
    const PART: usize = 64 << 20;
    let exists = |entry: &[u8]| u64::from_le_bytes(entry.try_into().expect("eight bytes")) & EXISTS != 0;
    let word =
        |entries: &[u8]| entries.chunks_exact(ENTRY).rev().fold(0, |bits, entry| bits << 1 | u64::from(exists(entry)));
    let (file, mut words) = (File::open("/proc/self/pagemap")?, Vec::new());
    for offset in (0..bytes).step_by(PART) {
        let mut entries = vec![0; PART.min(bytes - offset) / 4096 * ENTRY];
        file.read_exact_at(&mut entries, ((start as usize + offset) / 4096 * ENTRY) as u64)?;
        words.extend(entries.chunks(64 * ENTRY).map(word));
    }
    Ok(words)
}

/// Fills pages with zeros, and returns them to the host.
///
/// # Safety
/// They must be guest memory, and there must be no references into them.
pub(super) unsafe fn discard(start: *mut u8, bytes: usize) -> Result<(), nix::Error> {
    let start = NonNull::new(start.cast()).ok_or(nix::Error::EFAULT)?;
    // SAFETY: guaranteed by the caller.
    let advise = |advice| unsafe { madvise(start, bytes, advice) };
    // The first is for shared memory, which the second would not clear. Private memory refuses it.
    match advise(MmapAdvise::MADV_REMOVE) {
        Err(nix::Error::EINVAL) => advise(MmapAdvise::MADV_DONTNEED),
        result => result,
    }
}

/// Asks the host for huge pages, which save most of the faults at the guest's first accesses. A host may have none.
///
/// # Safety
/// The range must be guest memory.
pub(super) unsafe fn prefer_huge_pages(start: *mut u8, bytes: usize) {
    // SAFETY: this advice changes no contents.
    let _ = NonNull::new(start.cast()).map(|start| unsafe { madvise(start, bytes, MmapAdvise::MADV_HUGEPAGE) });
}

/// Fills guest memory with zeros, and returns it to the host. Marks all pages as written. Call this only while the
/// guest does not run.
pub fn clear(memory: &Memory) -> Result<(), nix::Error> {
    for region in memory.iter() {
        let (start, length) = (region.as_ptr(), region.len() as usize);
        // SAFETY: the whole of this region. The guest does not run, so there are no references into it.
        unsafe { discard(start, length) }?;
        (**region).bitmap().set_addr_range(0, length);
    }
    Ok(())
}
