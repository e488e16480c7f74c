//! Fast access to guest memory for devices.
//!
//! `vm-memory` searches for the region of each access, and supports accesses across regions. At a dozen accesses per
//! packet, that takes as long as all the other work of the network card. The memory of this machine is one region from
//! address 0, so a bounds check is enough. The slices still mark written pages in the memory's bitmap.

use std::iter::FusedIterator;

use vm_memory::bitmap::{AtomicBitmap, BS};
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{
    GuestAddress, GuestMemory, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion, GuestMemoryResult,
    GuestRegionMmap, MemoryRegionAddress, Permissions, VolatileSlice,
};

use crate::machine::memory::Memory;

type Slice<'a> = VolatileSlice<'a, BS<'a, AtomicBitmap>>;

/// Guest memory. Cheap to copy.
#[derive(Clone, Copy, Debug)]
pub struct Reach<'a> {
    region: &'a GuestRegionMmap<AtomicBitmap>,
}

impl<'a> Reach<'a> {
    /// All of `memory`.
    pub fn new(memory: &'a Memory) -> Self {
        let region = memory.iter().next().expect("memory is never nothing");
        debug_assert_eq!((memory.num_regions(), region.start_addr()), (1, GuestAddress(0)));
        Reach { region }
    }

    /// `length` bytes at `address`, if all of them are in memory.
    pub fn slice(&self, address: GuestAddress, length: usize) -> GuestMemoryResult<Slice<'a>> {
        self.region.get_slice(MemoryRegionAddress(address.0), length)
    }
}

impl GuestMemory for Reach<'_> {
    type PhysicalMemory = Memory;
    type Bitmap = AtomicBitmap;

    fn check_range(&self, address: GuestAddress, length: usize, _access: Permissions) -> bool {
        self.slice(address, length).is_ok()
    }

    fn get_slices<'b>(
        &'b self,
        address: GuestAddress,
        length: usize,
        _access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'b, BS<'b, AtomicBitmap>>> {
        Ok(One((length > 0).then(|| self.slice(address, length))))
    }
}

/// One slice, or the reason why there is none.
struct One<'a>(Option<GuestMemoryResult<Slice<'a>>>);

impl<'a> Iterator for One<'a> {
    type Item = GuestMemoryResult<Slice<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.take()
    }
}

impl FusedIterator for One<'_> {}

impl<'a> GuestMemorySliceIterator<'a, BS<'a, AtomicBitmap>> for One<'a> {
    fn stop_on_error(self) -> Result<impl Iterator<Item = Slice<'a>>, GuestMemoryError> {
        Ok(self.0.transpose()?.into_iter())
    }
}
