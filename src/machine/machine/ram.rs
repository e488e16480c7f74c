//! All RAM of a guest, page by page.
//!
//! The first 3 GiB are the [`Memory`] from address 0, which devices can reach. The rest is *high RAM*, after the root
//! image. Page numbers count through both without a gap, so digests and copiers need not know that.
//!
//! A stock kernel gives devices buffers anywhere. So all its RAM is one [`Memory`], with a *gap* that the guest does not
//! have.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use lockstep_abi::root_image;
use vm_memory::mmap::FromRangesError;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion, MmapRegion, VolatileSlice};

use super::memory::{self, Memory, MemoryError};
use super::revision::Revision;
use super::safepoint::PAGE;
use super::snapshot::Boot;

mod shared;

use shared::SharedFile;

/// Where the RAM behind a gap begins.
pub(crate) const ABOVE_GAP: u64 = 4 << 30;

/// The guest-physical addresses of the high RAM of this boot. They may be empty.
pub(super) fn high_range(boot: &Boot) -> Range<u64> {
    let image = boot.root.map_or(0, |root| root.bytes.min(u64::MAX / 2));
    let start = (root_image::BASE + image).next_multiple_of(1 << 30);
    start..start + boot.memory_bytes.min(memory::MAX).saturating_sub(memory::MAX_LOW)
}

/// A range of RAM, which is one mapping in this process.
#[derive(Clone, Copy)]
pub(crate) struct Bank {
    /// Its guest-physical address.
    pub start: u64,
    pub bytes: u64,
    /// Its address in this process.
    pub host: *mut u8,
    pub first_page: usize,
}

impl Bank {
    /// The numbers of its pages.
    fn pages(&self) -> Range<usize> {
        self.first_page..self.first_page + (self.bytes / PAGE) as usize
    }
}

/// A guest's RAM. Clones are the same RAM.
#[derive(Clone)]
pub(crate) struct Ram {
    low: Memory,
    /// Its guest-physical address, and its mapping.
    high: Option<(u64, Arc<MmapRegion>)>,
    /// Where the gap in `low` begins, if it has one.
    gap: Option<u64>,
    /// The file that has the pages, once they are [shared](Self::share).
    shared: Arc<OnceLock<SharedFile>>,
    /// It was mapped for a machine, and not given to one with contents.
    is_new: bool,
}

impl From<Memory> for Ram {
    fn from(low: Memory) -> Self {
        Ram { low, high: None, gap: None, shared: Arc::default(), is_new: false }
    }
}

impl Ram {
    /// Maps the zeroed RAM of this boot.
    pub fn map(boot: &Boot) -> Result<Self, MemoryError> {
        let (size, range) = (boot.memory_bytes, high_range(boot));
        let mut ram = Ram { is_new: true, ..Ram::from(memory::map(size)?) };
        if !range.is_empty() {
            let address_bits =
                boot.cpuid.iter().find(|leaf| leaf.leaf == 0x8000_0008).map(|leaf| leaf.registers[0] & 63);
            if Revision::of(boot) < Revision::V5 || range.end > 1 << address_bits.unwrap_or(32) {
                return Err(MemoryError::Size(size));
            }
            let region = MmapRegion::new((range.end - range.start) as usize)
                .map_err(|source| MemoryError::Map { size, source: FromRangesError::from(source) })?;
            ram.high = Some((range.start, Arc::new(region)));
        }
        Ok(ram.with_huge_pages())
    }

    /// Maps `size` bytes of zeroed RAM with a gap, of which the host can use `kept` bytes, up to 1 GiB.
    pub fn map_with_gap(size: u64, kept: u64) -> Result<Self, MemoryError> {
        memory::check_size(size)?;
        let gap = if size > memory::MAX_LOW { ABOVE_GAP - memory::MAX_LOW } else { kept };
        let length = (size + gap).next_multiple_of(memory::GRANULE) as usize;
        let low =
            Memory::from_ranges(&[(GuestAddress(0), length)]).map_err(|source| MemoryError::Map { size, source })?;
        Ok(Ram { low, high: None, gap: Some(size.min(memory::MAX_LOW)), shared: Arc::default(), is_new: true }
            .with_huge_pages())
    }

    fn with_huge_pages(self) -> Self {
        self.banks().for_each(|bank| {
            // SAFETY: the whole of one of these mappings.
            unsafe { memory::prefer_huge_pages(bank.host, bank.bytes as usize) }
        });
        self
    }

    /// The one or two ranges that the guest has.
    pub fn of_guest(&self) -> Vec<Bank> {
        let mut banks: Vec<Bank> = self.banks().collect();
        if let Some(gap) = self.gap {
            let all = banks[0];
            banks[0].bytes = gap;
            let (host, first_page) = (all.host.wrapping_add(ABOVE_GAP as usize), (ABOVE_GAP / PAGE) as usize);
            let bytes = all.bytes.saturating_sub(ABOVE_GAP);
            banks.extend((bytes > 0).then_some(Bank { start: ABOVE_GAP, bytes, host, first_page }));
        }
        banks
    }

    /// The RAM that devices can reach.
    pub fn low(&self) -> &Memory {
        &self.low
    }

    /// The low RAM, and the high RAM if there is any.
    pub fn banks(&self) -> impl Iterator<Item = Bank> {
        let region = self.low.iter().next().expect("memory is never nothing");
        let low = Bank { start: 0, bytes: region.len(), host: region.as_ptr(), first_page: 0 };
        let high = self.high.as_ref().map(|(start, region)| Bank {
            start: *start,
            bytes: region.size() as u64,
            host: region.as_ptr(),
            first_page: low.pages().end,
        });
        [low].into_iter().chain(high)
    }

    /// How many pages there are.
    pub fn count(&self) -> usize {
        self.banks().last().map_or(0, |bank| bank.pages().end)
    }

    /// The numbers of `count` pages from the one with this guest-physical address on, if all of them are RAM.
    pub fn pages_at(&self, address: u64, count: usize) -> Option<Range<usize>> {
        let bank = self.banks().find(|bank| (bank.start..bank.start + bank.bytes).contains(&address))?;
        let first = bank.first_page + ((address - bank.start) / PAGE) as usize;
        (first + count <= bank.pages().end).then_some(first..first + count)
    }

    /// Where this process has page number `page`.
    pub fn host_address(&self, page: usize) -> Option<*mut u8> {
        let bank = self.banks().find(|bank| bank.pages().contains(&page))?;
        Some(bank.host.wrapping_add((page - bank.first_page) * PAGE as usize))
    }

    /// Page number `page`, which the guest may write at any time. A write through it is not recorded.
    pub fn volatile(&self, page: usize) -> Option<VolatileSlice<'_>> {
        // SAFETY: the page is mapped as long as `self` lives, and the guest's accesses are as good as volatile.
        self.host_address(page).map(|host| unsafe { VolatileSlice::new(host, PAGE as usize) })
    }

    /// The same for reading. `None` also for a page of zeros that a read would give memory.
    pub fn readable(&self, page: usize) -> Option<VolatileSlice<'_>> {
        self.volatile(page).filter(|_| !self.is_hole(page))
    }

    fn is_hole(&self, page: usize) -> bool {
        self.shared.get().is_some_and(|file| file.is_hole(page))
    }

    /// The current bytes of page number `page`. Call this only while the guest does not run.
    pub fn page(&self, page: usize) -> Option<&[u8]> {
        let host = self.host_address(page)?;
        if self.is_hole(page) {
            return Some(&[0; PAGE as usize]);
        }
        // SAFETY: as in `memory::page`.
        Some(unsafe { std::slice::from_raw_parts(host, PAGE as usize) })
    }

    /// Reads bytes of one page at a guest-physical address. Returns false if there is no RAM.
    pub fn read(&self, address: GuestAddress, bytes: &mut [u8]) -> bool {
        let page = self.pages_at(address.0, 1).and_then(|pages| self.volatile(pages.start));
        page.is_some_and(|page| page.read_slice(bytes, (address.0 % PAGE) as usize).is_ok())
    }

    /// Fills pages with zeros, and returns their memory to the host. Call this only while the guest does not run.
    pub fn discard(&self, pages: &Range<usize>) -> Result<(), nix::Error> {
        for bank in self.banks() {
            let (first, end) = (pages.start.max(bank.first_page), pages.end.min(bank.pages().end));
            if let Some(host) = self.host_address(first).filter(|_| first < end) {
                // SAFETY: pages of one of these mappings, into which there are no references.
                unsafe { memory::discard(host, (end - first) * PAGE as usize) }?;
                self.shared.get().into_iter().for_each(|file| file.discarded(first..end));
            }
        }
        Ok(())
    }

    /// The pages for which the host has allocated memory, one bit each. All others are zero.
    pub fn allocated(&self) -> io::Result<Vec<u64>> {
        if let Some(file) = self.shared.get() {
            return file.allocated();
        }
        let banks = self.banks().map(|bank| memory::allocated_at(bank.host, bank.bytes as usize));
        Ok(banks.collect::<io::Result<Vec<_>>>()?.concat())
    }
}
