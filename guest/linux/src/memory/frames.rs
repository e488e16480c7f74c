//! Physical memory: page frames for programs, files, page tables and the kernel's heap. The kernel reaches all of it
//! through the direct map, in every address space.
//!
//! The heap prefers the *kernel's zone*, which programs get last. It never takes the RAM above the root image, which
//! devices cannot reach. Programs must leave a *reserve* of empty blocks in the rest: the kernel cannot go on when one of
//! its small allocations fails.

use lockstep_abi::pv::{DISCARD, DISCARD_MOST_PAGES};
use lockstep_abi::root_image;
use lockstep_runtime::single::Single;
use lockstep_runtime::{memory, pv};

use crate::arch::entry;
use crate::memory::zone::{BLOCK, BLOCK_BYTES, Zone};

/// Bytes of a page.
pub const PAGE: u64 = 4096;
/// Start of the direct map: all physical memory, in every address space.
pub const DIRECT_MAP: u64 = 0x7f00_0000_0000;
/// Size of the direct map: one entry of the level 4 table.
pub const DIRECT_MAP_BYTES: u64 = 1 << 39;

/// A page frame, by its physical address. Frames of the root image and [`Frame::zeros`] are read-only and never freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame(pub u64);

struct Pool {
    /// The RAM below the kernel's image.
    low: Zone,
    /// The RAM above the root image.
    high: Zone,
    /// The RAM between the kernel's image and the devices.
    kernel: Zone,
    /// Empty blocks that are kept for the heap.
    reserve: u64,
    /// See [`init`].
    reclaim: fn(),
    /// Memory has been short since `reclaim` was last called, so that another call would hardly help.
    is_reclaimed: bool,
    /// The fewest idle blocks since the last call of [`unneeded`].
    least_idle: u64,
}

static POOL: Single<Pool> = Single::new(Pool {
    low: Zone::none(),
    high: Zone::none(),
    kernel: Zone::none(),
    reserve: 0,
    reclaim: || (),
    is_reclaimed: false,
    least_idle: 0,
});

/// The loader's structures are below this address.
const LOW: u64 = 1 << 20;
const RAM: u32 = 1;
/// Freeing cached pages counts as a success if it leaves room for this many frames. That is more than a system call
/// loads at once, so it cannot evict its own pages for ever.
const WORTH_RECLAIMING: u64 = 512;
/// Idle blocks that are not worth giving back.
const KEPT_IDLE: u64 = 16;

/// The ranges of RAM, as physical addresses.
pub(super) fn ram() -> impl Iterator<Item = (u64, u64)> {
    memory::ranges().filter(|range| range.kind == RAM).map(|range| (range.start, range.start + range.bytes))
}

/// The physical address of the root image, and its size in bytes.
pub fn root_image() -> Option<(u64, u64)> {
    memory::ranges().find(|range| range.kind == root_image::MEMORY_TYPE).map(|range| (range.start, range.bytes))
}

/// Takes all RAM except that from the kernel's image up to the address `unused`. `reclaim` releases cached pages. It is
/// called when memory gets short, at any allocation.
pub(super) fn init(unused: u64, reclaim: fn()) {
    let block_down = |address: u64| address - address % BLOCK_BYTES;
    let low_end = block_down(memory::physical(entry::image_start()));
    let mut tables = DIRECT_MAP + unused;
    let (_, kernel_end) = ram().find(|&(start, end)| (start..end).contains(&unused)).expect("RAM follows the image");
    let high = ram().find(|&(start, _)| start >= root_image::BASE);
    let sizes = [low_end, kernel_end - low_end, high.map_or(0, |(start, end)| end - start)];
    let kernel_start = (unused + sizes.map(Zone::table_bytes).iter().sum::<u64>()).next_multiple_of(BLOCK_BYTES);
    // SAFETY: the RAM between `unused` and the kernel's zone was never used.
    let mut zone = |start, end| unsafe { Zone::new(start, block_down(end), &mut tables) };
    let pool = &mut *POOL.borrow_mut();
    (pool.low, pool.kernel) = (zone(LOW, low_end), zone(kernel_start, kernel_end));
    pool.high = high.map_or(Zone::none(), |(start, end)| zone(start, end));
    pool.reclaim = reclaim;
    pool.reserve = (pool.total() / BLOCK / 64).clamp(32, 256);
}

impl Pool {
    fn total(&self) -> u64 {
        self.low.frames() + self.high.frames() + self.kernel.frames()
    }

    fn idle(&self) -> u64 {
        self.low.idle + self.high.idle + self.kernel.idle
    }

    /// The number of empty blocks that the heap can use.
    fn empty(&self) -> u64 {
        self.low.empty + self.kernel.empty
    }

    /// The number of free frames if `kept` blocks are reserved.
    fn available(&self, kept: u64) -> u64 {
        self.low.free + self.high.free + self.kernel.free - self.empty().min(kept) * BLOCK
    }

    /// Whether memory will not be short after this many more frames.
    fn has_room(&self, frames: u64) -> bool {
        let margin = self.reserve * BLOCK / 2;
        self.available(self.reserve) >= frames.saturating_add(margin) && self.empty() >= self.reserve
    }

    /// The zone of a frame, and its number there. `None`: it is never freed.
    fn zone_of(&mut self, address: u64) -> Option<(&mut Zone, u64)> {
        let zones = [&mut self.low, &mut self.kernel, &mut self.high];
        zones.into_iter().find_map(|zone| zone.number(address).map(|number| (zone, number)))
    }

    /// Takes a free frame, and leaves `kept` empty blocks. Returns whether it is zero.
    fn take(&mut self, kept: u64) -> Option<(Frame, bool)> {
        let empty = self.empty();
        let Pool { low, high, kernel, reserve, .. } = self;
        let has = |zone: &Zone, in_empty: bool| zone.free > if in_empty { 0 } else { zone.empty * BLOCK };
        let has_any = |in_empty| has(low, in_empty) || has(high, true) || has(kernel, in_empty);
        let in_empty = empty > *reserve || empty > kept && !has_any(false);
        let (number, zone) = match () {
            () if has(low, in_empty) => (low.find_lowest(1, 1, in_empty)?, low),
            () if has(high, true) => (high.find_lowest(1, 1, true)?, high),
            // The heap grows from the other end.
            () => (kernel.find_highest(in_empty)?, kernel),
        };
        zone.users[number as usize] = 1;
        Some((Frame(zone.start + number * PAGE), zone.take(number, 1)))
    }
}

/// Runs an allocation, and frees cached pages if that has made memory short.
fn allocate<T>(take: impl FnOnce(&mut Pool) -> Option<T>) -> Option<T> {
    let mut pool = POOL.borrow_mut();
    let taken = take(&mut pool);
    pool.least_idle = pool.least_idle.min(pool.idle());
    pool.is_reclaimed &= !pool.has_room(WORTH_RECLAIMING);
    if !pool.is_reclaimed && !pool.has_room(0) {
        drop(pool);
        reclaim();
    }
    taken
}

/// Frees cached pages that can be read from a disk again.
pub fn reclaim() {
    let mut pool = POOL.borrow_mut();
    pool.is_reclaimed = true;
    let reclaim = pool.reclaim;
    drop(pool);
    reclaim();
}

/// The number of free frames, and of all frames.
pub fn usage() -> (u64, u64) {
    let pool = POOL.borrow_mut();
    (pool.available(pool.reserve), pool.total())
}

/// The number of frames in use.
pub fn used() -> u64 {
    let pool = POOL.borrow_mut();
    pool.total() - pool.available(0)
}

/// Whether memory is short. Then whatever keeps memory for long should be refused: a new connection, more buffer space,
/// a queued message. Small allocations still succeed. This costs a few nanoseconds.
pub fn is_short() -> bool {
    !POOL.borrow_mut().has_room(0)
}

/// Whether so little memory is left that processes must give up some.
pub fn is_exhausted() -> bool {
    let pool = POOL.borrow_mut();
    pool.available(pool.reserve) == 0 || pool.empty() < pool.reserve / 2
}

/// Whether memory will not be short after this many more bytes. Frees cached pages if that is necessary.
pub fn has_room(bytes: u64) -> bool {
    let fits = || POOL.borrow_mut().has_room(bytes.div_ceil(PAGE));
    fits() || {
        reclaim();
        fits()
    }
}

/// Whether files in RAM may grow. They stop early enough that a program which removes them can still start.
pub fn has_room_for_files() -> bool {
    const MARGIN: u64 = 16 << 20;
    has_room(MARGIN) && {
        let pool = POOL.borrow_mut();
        (pool.low.free + pool.kernel.free) * PAGE > pool.reserve * BLOCK_BYTES + MARGIN
    }
}

/// Takes `count` consecutive frames for the heap, from a multiple of `alignment` frames on. Returns their virtual
/// address. Up to a block, they may come from the reserve.
pub(super) fn take_for_heap(count: u64, alignment: u64) -> Option<u64> {
    allocate(|Pool { low, kernel, reserve, .. }| {
        let blocks = count.div_ceil(BLOCK);
        let find = |zone: &Zone, in_empty: bool| match blocks {
            1 => zone.find_lowest(count, alignment, in_empty),
            _ => in_empty.then(|| zone.find_blocks(blocks))?,
        };
        let is_ample = low.empty + kernel.empty >= *reserve + blocks;
        let in_either = |in_empty| {
            find(kernel, in_empty).map(|first| (first, false)).or_else(|| Some((find(low, in_empty)?, true)))
        };
        let (first, is_low) = in_either(is_ample).or_else(|| in_either(blocks == 1))?;
        let zone = if is_low { low } else { kernel };
        zone.take(first, count);
        Some(DIRECT_MAP + zone.start + first * PAGE)
    })
}

/// Frees frames of [`take_for_heap`].
pub(super) fn release_from_heap(address: u64, count: u64) {
    let pool = &mut *POOL.borrow_mut();
    let (zone, first) = pool.zone_of(address % DIRECT_MAP_BYTES).expect("the heap has taken it");
    zone.release(first, count);
}

/// Whether the host has memory for many free frames.
pub fn has_idle() -> bool {
    POOL.borrow_mut().idle() > 2 * KEPT_IDLE
}

/// How many bytes of free memory were not needed since the last call, and can be [given back](give_back).
pub fn unneeded() -> u64 {
    let pool = &mut *POOL.borrow_mut();
    let idle = pool.idle();
    core::mem::replace(&mut pool.least_idle, idle).saturating_sub(KEPT_IDLE) * BLOCK_BYTES
}

/// Gives up to this many bytes of free memory back to the host. The machine must have [`DISCARD`].
pub fn give_back(bytes: u64) {
    let pool = &mut *POOL.borrow_mut();
    let mut left = bytes / BLOCK_BYTES;
    for zone in [&mut pool.high, &mut pool.kernel, &mut pool.low] {
        let discard = |address, blocks| pv::write(DISCARD, address + blocks * BLOCK - 1);
        left -= zone.clear_idle(left, DISCARD_MOST_PAGES / BLOCK, discard);
    }
    pool.least_idle = pool.least_idle.min(pool.idle());
}

#[repr(align(4096))]
struct Zeros(#[expect(dead_code, reason = "programs read it")] [u8; PAGE as usize]);
static ZEROS: Zeros = Zeros([0; PAGE as usize]);

impl Frame {
    /// The frame that stands for all memory that was read and never written.
    pub fn zeros() -> Self {
        Frame(memory::physical(&raw const ZEROS as u64))
    }

    /// A frame of zeros with one user, or `None` when memory is used up.
    pub fn zeroed() -> Option<Self> {
        let (frame, is_zero) = Self::take()?;
        Some(if is_zero { frame } else { frame.cleared() })
    }

    /// A frame for a page table. It is always written: it may have been a table before the host discarded it, and KVM's
    /// shadow of that table follows only the guest's own writes.
    pub fn table() -> Option<Self> {
        Some(Self::take()?.0.cleared())
    }

    /// A frame with the contents of another one.
    pub fn copy_of(other: Frame) -> Option<Self> {
        super::shown::reads_code();
        let (frame, _) = Self::take()?;
        // SAFETY: two different frames of one page each, and nothing else uses the new one.
        unsafe { frame.data().copy_from_nonoverlapping(other.data(), PAGE as usize) };
        Some(frame)
    }

    /// A frame with any contents for a large allocation of the heap. It may take half of the reserve.
    pub(super) fn for_heap() -> Option<Self> {
        allocate(|pool| pool.take(pool.reserve / 2)).map(|(frame, _)| frame)
    }

    /// Takes a frame for a program, and returns whether it is zero. It may take a quarter of the reserve, so that the
    /// current system call or fault ends before a process is killed.
    fn take() -> Option<(Self, bool)> {
        // The kernel is not preempted, and most of its long stretches take frames.
        lockstep_runtime::safepoint();
        allocate(|pool| pool.take(pool.reserve - pool.reserve / 4))
    }

    fn cleared(self) -> Self {
        // SAFETY: nothing else uses the frame.
        unsafe { self.data().write_bytes(0, PAGE as usize) };
        self
    }

    /// The address of its bytes in the direct map.
    pub fn data(self) -> *mut u8 {
        (DIRECT_MAP + self.0) as *mut u8
    }

    /// Its number of users. Frames that are never freed count as shared, because they must not be written.
    pub fn users(self) -> u32 {
        POOL.borrow_mut().zone_of(self.0).map_or(u32::MAX, |(zone, number)| zone.users[number as usize])
    }

    /// Adds a user.
    pub fn share(self) -> Self {
        if let Some((zone, number)) = POOL.borrow_mut().zone_of(self.0) {
            zone.users[number as usize] += 1;
        }
        self
    }

    /// Removes a user. A frame without users is free.
    pub fn release(self) {
        if let Some((zone, number)) = POOL.borrow_mut().zone_of(self.0) {
            zone.users[number as usize] -= 1;
            if zone.users[number as usize] == 0 {
                zone.release(number, 1);
            }
        }
    }
}
