//! Physical memory: page frames for programs, files and page tables. The kernel reaches all of it through the direct
//! map, in every address space.

use alloc::vec;
use alloc::vec::Vec;
use core::ptr::NonNull;

use lockstep_abi::root_image;
use lockstep_runtime::memory;
use lockstep_runtime::single::Single;

use crate::arch::entry;

/// Bytes of a page.
pub const PAGE: u64 = 4096;
/// Start of the direct map: all physical memory, in every address space.
pub const DIRECT_MAP: u64 = 0x7f00_0000_0000;
/// Size of the direct map: one entry of the level 4 table.
pub const DIRECT_MAP_BYTES: u64 = 1 << 39;

/// A page frame, by its physical address. Frames of the root image are read-only and never freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame(pub u64);

struct Pool {
    /// Reference count of each frame of RAM.
    users: Vec<u32>,
    /// The first frame in the list of freed frames. Each holds the address of the next one.
    free: u64,
    /// RAM that was never used, and is therefore zero.
    fresh: [(u64, u64); 2],
    /// Number of free frames.
    available: u64,
    total: u64,
}

static POOL: Single<Pool> =
    Single::new(Pool { users: Vec::new(), free: 0, fresh: [(0, 0); 2], available: 0, total: 0 });

/// See [`init`].
static RECLAIM: Single<fn()> = Single::new(|| ());

const PRESENT: u64 = 1;
const WRITABLE: u64 = 2;
/// User access; accessed and dirty bits set from the start, so that the processor never writes them and a replay has
/// equal page tables.
const USER: u64 = 0x64;
const LARGE: u64 = 0x80;
const LARGE_PAGE: u64 = 2 << 20;

/// The loader's structures are below this address.
const LOW: u64 = 1 << 20;
const RAM: u32 = 1;

/// Makes the direct map, and takes all RAM except the kernel's image and heap. `reclaim` is called when no frame is
/// free, to release cached pages.
pub fn init(reclaim: fn()) {
    *RECLAIM.borrow_mut() = reclaim;
    let ram = memory::ranges().filter(|range| range.kind == RAM).map(|range| range.start + range.bytes).max();
    let ram = ram.expect("a machine has RAM");
    let (heap_start, heap_end) = memory::bounds();
    {
        let pool = &mut *POOL.borrow_mut();
        pool.users = vec![0; (ram / PAGE) as usize];
        pool.fresh = [(LOW, entry::image_start()), (heap_end, ram.max(heap_end))];
        pool.total = pool.fresh.iter().map(|(start, end)| (end - start) / PAGE).sum();
        pool.available = pool.total;
        assert!(heap_start < heap_end);
    }
    let level3 = table();
    map_large(level3, 0, ram, WRITABLE);
    if let Some(image) = root_image() {
        map_large(level3, image.0, image.0 + image.1, 0);
    }
    let level4 = entry::kernel_page_map();
    // SAFETY: the current page table, whose entry was empty.
    unsafe { level4.add((DIRECT_MAP >> 39) as usize).write(level3 as u64 | PRESENT | WRITABLE | USER) };
    entry::enter_page_map(level4 as u64);
    memory::set_reserve(reserve);
}

/// Gives RAM to the kernel's heap for good. Takes it from the unused RAM above the heap, where virtual and physical
/// addresses are the same.
fn reserve(bytes: usize) -> Option<NonNull<[u8]>> {
    let pool = &mut *POOL.borrow_mut();
    let bytes = (bytes as u64).next_multiple_of(PAGE);
    let [_, (start, end)] = &mut pool.fresh;
    if *end - *start < bytes {
        return None;
    }
    *end -= bytes;
    pool.available -= bytes / PAGE;
    pool.total -= bytes / PAGE;
    Some(NonNull::slice_from_raw_parts(NonNull::new(*end as *mut u8)?, bytes as usize))
}

/// The physical address of the root image, and its size in bytes.
pub fn root_image() -> Option<(u64, u64)> {
    memory::ranges().find(|range| range.kind == root_image::MEMORY_TYPE).map(|range| (range.start, range.bytes))
}

/// Allocates a page table on the heap, where virtual and physical addresses are the same.
fn table() -> *mut u64 {
    #[repr(align(4096))]
    #[derive(Clone)]
    struct Table([u64; 512]);
    vec![Table([0; 512])].leak()[0].0.as_mut_ptr()
}

/// Adds physical memory to the direct map, in pages of 2 MiB.
fn map_large(level3: *mut u64, start: u64, end: u64, writable: u64) {
    for at in (start..end).step_by(LARGE_PAGE as usize) {
        // SAFETY: this module made the tables; indices are below 512.
        unsafe {
            let entry = level3.add((at >> 30 & 511) as usize);
            if *entry == 0 {
                *entry = table() as u64 | PRESENT | WRITABLE | USER;
            }
            let level2 = (*entry & !0xfff) as *mut u64;
            *level2.add((at >> 21 & 511) as usize) = at | PRESENT | writable | USER | LARGE;
        }
    }
}

/// The number of free frames, and of all frames for programs and files.
pub fn usage() -> (u64, u64) {
    let pool = POOL.borrow_mut();
    (pool.available, pool.total)
}

impl Frame {
    /// A frame of zeros with one user, or `None` when memory is used up.
    pub fn zeroed() -> Option<Self> {
        let (frame, fresh) = Self::take_or_reclaim()?;
        if !fresh {
            // SAFETY: nothing else uses the frame.
            unsafe { frame.data().write_bytes(0, PAGE as usize) };
        }
        Some(frame)
    }

    /// A frame with the contents of another one.
    pub fn copy_of(other: Frame) -> Option<Self> {
        let (frame, _) = Self::take_or_reclaim()?;
        // SAFETY: two different frames of one page each, and nothing else uses the new one.
        unsafe { frame.data().copy_from_nonoverlapping(other.data(), PAGE as usize) };
        Some(frame)
    }

    /// Like `take`, but when memory is used up, frees cached pages that can be read from a disk again.
    fn take_or_reclaim() -> Option<(Self, bool)> {
        // The kernel is not preempted, and most of its long stretches take frames.
        lockstep_runtime::safepoint();
        Self::take().or_else(|| {
            let reclaim = *RECLAIM.borrow_mut();
            reclaim();
            Self::take()
        })
    }

    /// Takes a free frame. Returns whether it is zero.
    fn take() -> Option<(Self, bool)> {
        let pool = &mut *POOL.borrow_mut();
        let (frame, fresh) = if pool.free != 0 {
            let frame = Frame(pool.free);
            // SAFETY: a free frame begins with the address of the next one.
            pool.free = unsafe { frame.data().cast::<u64>().read() };
            (frame, false)
        } else {
            let (start, _) = pool.fresh.iter_mut().find(|(start, end)| start < end)?;
            *start += PAGE;
            (Frame(*start - PAGE), true)
        };
        pool.available -= 1;
        pool.users[(frame.0 / PAGE) as usize] = 1;
        Some((frame, fresh))
    }

    /// The address of its bytes in the direct map.
    pub fn data(self) -> *mut u8 {
        (DIRECT_MAP + self.0) as *mut u8
    }

    /// Whether it is a part of the root image.
    pub fn is_image(self) -> bool {
        self.0 >= root_image::BASE
    }

    /// Its number of users. Frames of the image count as shared, because they must not be written.
    pub fn users(self) -> u32 {
        if self.is_image() { u32::MAX } else { POOL.borrow_mut().users[(self.0 / PAGE) as usize] }
    }

    /// Adds a user.
    pub fn share(self) -> Self {
        if !self.is_image() {
            POOL.borrow_mut().users[(self.0 / PAGE) as usize] += 1;
        }
        self
    }

    /// Removes a user. A frame without users is free.
    pub fn release(self) {
        if self.is_image() {
            return;
        }
        let pool = &mut *POOL.borrow_mut();
        let users = &mut pool.users[(self.0 / PAGE) as usize];
        *users -= 1;
        if *users == 0 {
            // SAFETY: nothing uses the frame any more.
            unsafe { self.data().cast::<u64>().write(pool.free) };
            pool.free = self.0;
            pool.available += 1;
        }
    }
}
