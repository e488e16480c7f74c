//! The heap: the RAM from the end of the image to the end of its range in the memory map. Allocation and release always
//! take constant time (TLSF): 40 ns for both while the structures are in the cache.

pub use crate::boot::MemoryRange;
use crate::single::Single;
use core::alloc::{GlobalAlloc, Layout};
use core::num::NonZero;
use core::ptr::{NonNull, null_mut};
use rlsf::Tlsf;

unsafe extern "C" {
    /// The end of the image. Only its address is used.
    static image_end: u8;
    /// The maximum end of the heap, from the linker script. Only its address is used.
    static heap_limit: u8;
    /// The start of the image, and its guest-physical address. Only their addresses are used.
    static stack_guard: u8;
    static physical_start: u8;
}

/// The guest-physical address of a place in the image, or in the heap at boot.
pub fn physical(address: u64) -> u64 {
    address - &raw const stack_guard as u64 + &raw const physical_start as u64
}

/// Blocks up to 8 GiB, in 32 size classes for each power of two.
type Blocks = Tlsf<'static, u32, u32, 28, 32>;

struct Heap {
    blocks: Blocks,
    /// Its size, without the allocator's overhead at both ends.
    bytes: usize,
    /// The first address after it.
    end: u64,
    /// Allocated bytes, without headers and rounding.
    used: usize,
    /// See [`reserve`].
    reserve: Option<Reserve>,
    /// See [`hand_over`].
    successor: Option<&'static dyn GlobalAlloc>,
}

/// Returns at least this many contiguous bytes of RAM, which the heap keeps for good. Must not allocate.
pub type Reserve = fn(usize) -> Option<NonNull<[u8]>>;

impl Heap {
    /// Allocates, and adds RAM from the reserve if the heap is full.
    fn place(&mut self, bytes: usize, allocate: impl Fn(&mut Blocks) -> Option<NonNull<u8>>) -> Option<NonNull<u8>> {
        allocate(&mut self.blocks).or_else(|| {
            // The allocator searches in the next size class, and needs some bytes for itself.
            let more = self.reserve?(bytes.checked_add(bytes / 16 + 4096)?)?;
            // SAFETY: the reserve has given up this RAM.
            let taken = unsafe { self.blocks.insert_free_block_ptr(more) };
            self.bytes += taken.map_or(0, NonZero::get);
            allocate(&mut self.blocks)
        })
    }
}

/// Sets the function from which the heap gets more RAM when it is full.
pub fn set_reserve(reserve: Reserve) {
    HEAP.0.borrow_mut().reserve = Some(reserve);
}

/// Makes another allocator serve all allocations from now on. Its memory must lie outside of [`bounds`], and the heap
/// must have no [reserve](set_reserve).
pub fn hand_over(successor: &'static dyn GlobalAlloc) {
    HEAP.0.borrow_mut().successor = Some(successor);
}

struct Allocator(Single<Heap>);

impl Allocator {
    /// The successor, if this allocation is from it.
    fn owner(&self, at: *mut u8) -> Option<&'static dyn GlobalAlloc> {
        let heap = self.0.borrow_mut();
        heap.successor.filter(|_| !(&raw const image_end as u64..heap.end).contains(&(at as u64)))
    }
}

#[global_allocator]
static HEAP: Allocator =
    Allocator(Single::new(Heap { blocks: Blocks::new(), bytes: 0, end: 0, used: 0, reserve: None, successor: None }));

/// The end of usable RAM: the ring 0 code maps memory up to here, below the device pages.
const TOP: u64 = lockstep_abi::pv::BASE;

/// Maximum number of ranges that [`ranges`] returns.
const MOST_RANGES: usize = 8;
static RANGES: Single<([MemoryRange; MOST_RANGES], usize)> = Single::new(([MemoryRange::NONE; MOST_RANGES], 0));

/// The ranges of the machine's physical memory, from the loader's memory map.
pub fn ranges() -> impl Iterator<Item = MemoryRange> {
    let (ranges, count) = *RANGES.borrow_mut();
    ranges.into_iter().take(count)
}

pub(crate) fn init(ranges: &[MemoryRange]) {
    let (kept, count) = &mut *RANGES.borrow_mut();
    *count = ranges.len().min(MOST_RANGES);
    kept[..*count].copy_from_slice(&ranges[..*count]);
    let start = &raw const image_end as u64;
    let (first, limit) = (physical(start), &raw const heap_limit as u64);
    let end = ranges
        .iter()
        .filter(|range| range.kind == 1 && range.start <= first && range.start.saturating_add(range.bytes) > first)
        .map(|range| (range.start.saturating_add(range.bytes).min(TOP) - first + start).min(limit))
        .next()
        .expect("no RAM behind the image");
    let ram = NonNull::slice_from_raw_parts(
        NonNull::new(start as *mut u8).expect("the image is not at address 0"),
        (end - start) as usize,
    );
    let heap = &mut *HEAP.0.borrow_mut();
    // SAFETY: RAM that nothing else uses: it begins after the image, and the loader's data were already read.
    let taken = unsafe { heap.blocks.insert_free_block_ptr(ram) };
    heap.end = end;
    heap.bytes = taken.map_or(0, NonZero::get);
}

/// The start and end of the heap at boot.
pub fn bounds() -> (u64, u64) {
    let heap = HEAP.0.borrow_mut();
    (&raw const image_end as u64, heap.end)
}

/// The number of allocated bytes, and of free bytes (including the allocator's overhead).
pub fn usage() -> (usize, usize) {
    let heap = HEAP.0.borrow_mut();
    (heap.used, heap.bytes - heap.used)
}

// SAFETY: calls an allocator that fulfils the contract of `GlobalAlloc`, and that does not allocate itself.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(successor) = self.owner(null_mut()) {
            // SAFETY: the same contract.
            return unsafe { successor.alloc(layout) };
        }
        let heap = &mut *self.0.borrow_mut();
        let at = heap.place(layout.size().saturating_add(layout.align()), |blocks| blocks.allocate(layout));
        let Some(at) = at else { return null_mut() };
        heap.used += layout.size();
        at.as_ptr()
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        if let Some(owner) = self.owner(at) {
            // SAFETY: the same contract.
            return unsafe { owner.dealloc(at, layout) };
        }
        let heap = &mut *self.0.borrow_mut();
        heap.used -= layout.size();
        // SAFETY: the caller guarantees that `at` is from `alloc` or `realloc` with this layout, so it is not null.
        unsafe { heap.blocks.deallocate(NonNull::new_unchecked(at), layout.align()) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if let Some(owner) = self.owner(at) {
            // SAFETY: the same contract.
            return unsafe { owner.realloc(at, layout, size) };
        }
        if let Some(successor) = self.owner(null_mut()) {
            // SAFETY: as below. The two allocations do not overlap.
            return unsafe {
                let moved = successor.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(at, size.min(layout.size()));
                    self.dealloc(at, layout);
                }
                moved
            };
        }
        let heap = &mut *self.0.borrow_mut();
        // SAFETY: the caller guarantees that the size is valid when rounded up to the alignment, and the rest as in
        // `dealloc`.
        let moved = heap.place(size.saturating_add(layout.align()), |blocks| unsafe {
            let new = Layout::from_size_align_unchecked(size, layout.align());
            blocks.reallocate(NonNull::new_unchecked(at), new)
        });
        let Some(moved) = moved else { return null_mut() };
        heap.used = heap.used - layout.size() + size;
        moved.as_ptr()
    }
}
