//! Physical memory: page frames for programs, files, page tables and the kernel's heap. The kernel reaches all of it
//! through the direct map, in every address space.
//!
//! The heap prefers the *kernel's zone*, which programs get last. Programs must leave it a *reserve* of frames, because
//! the kernel cannot go on when an infallible allocation fails. Only the disk needs consecutive frames, and has a zone of
//! its own for when there are none.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::pv::{DISCARD, DISCARD_MOST_PAGES};
use lockstep_abi::root_image;
use lockstep_runtime::single::Single;
use lockstep_runtime::{memory, pv};

use crate::arch::entry;
use crate::memory::zone::{BLOCK, BLOCK_BYTES, Zone};
use crate::memory::{heap, injection, window};

/// Bytes of a page.
pub const PAGE: u64 = 4096;
/// Start of the direct map: all physical memory, in every address space.
///
/// Two bytes tell it from the addresses of programs, mappings and stacks, so a partly overwritten pointer misses it.
/// Sanitizers leave this range to the application.
pub const DIRECT_MAP: u64 = 0x7e80_0000_0000;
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
    /// See [`take_for_device`]. It counts neither as used nor as free.
    dma: Zone,
    /// The frames of the [reserve](Self::reserve) while the heap is small.
    min_reserve: u64,
    /// See [`init`].
    reclaim: fn() -> bool,
    /// Memory has been short since `reclaim` was last called, so that another call would hardly help.
    is_reclaimed: bool,
    /// The fewest idle blocks since the last call of [`unneeded`].
    least_idle: u64,
}

static POOL: Single<Pool> = Single::new(Pool {
    low: Zone::none(),
    high: Zone::none(),
    kernel: Zone::none(),
    dma: Zone::none(),
    min_reserve: 0,
    reclaim: || true,
    is_reclaimed: false,
    least_idle: 0,
});

static TABLES: AtomicU64 = AtomicU64::new(0);

/// The loader's structures are below this address.
const LOW: u64 = 1 << 20;
const DMA_END: u64 = LOW + 4 * BLOCK_BYTES;
/// The reserve for each small object of the heap: enough for a list of wide pointers to all of them while it doubles.
const RESERVE_PER_OBJECT: u64 = 48;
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
/// called when memory gets short, at any allocation, and returns false if it has skipped a cache that is borrowed.
pub(super) fn init(unused: u64, reclaim: fn() -> bool) {
    let ends = ram().map(|(_, end)| end).chain(root_image().map(|(start, bytes)| start + bytes));
    window::init(ends.max().unwrap_or(0));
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
    (pool.dma, pool.low, pool.kernel) = (zone(LOW, DMA_END), zone(DMA_END, low_end), zone(kernel_start, kernel_end));
    pool.high = high.map_or(Zone::none(), |(start, end)| zone(start, end));
    pool.reclaim = reclaim;
    pool.min_reserve = (pool.total() / BLOCK / 64).clamp(32, 256) * BLOCK;
}

impl Pool {
    fn total(&self) -> u64 {
        self.low.frames() + self.high.frames() + self.kernel.frames()
    }

    fn idle(&self) -> u64 {
        self.low.idle + self.high.idle + self.kernel.idle
    }

    fn free(&self) -> u64 {
        self.low.free + self.high.free + self.kernel.free
    }

    /// The number of frames that are kept for the heap.
    fn reserve(&self) -> u64 {
        self.min_reserve.max(self.min_reserve / 2 + heap::objects() * RESERVE_PER_OBJECT / PAGE)
    }

    /// The number of free frames beyond the reserve.
    fn available(&self) -> u64 {
        self.free().saturating_sub(self.reserve())
    }

    /// Whether so many empty blocks can be spared. The last ones are used last, because they save the heap its window.
    fn can_spare(&self, blocks: u64) -> bool {
        self.low.empty + self.kernel.empty >= self.min_reserve / BLOCK + blocks
    }

    /// Whether memory will not be short after this many more frames.
    fn has_room(&self, frames: u64) -> bool {
        self.available() >= frames.saturating_add(self.min_reserve / 2)
    }

    /// The zone of a frame, and its number there. `None`: it is never freed.
    fn zone_of(&mut self, address: u64) -> Option<(&mut Zone, u64)> {
        let zones = [&mut self.low, &mut self.kernel, &mut self.high, &mut self.dma];
        zones.into_iter().find_map(|zone| zone.number(address).map(|number| (zone, number)))
    }

    /// Takes a free frame, also from the reserve. Returns whether it is zero.
    fn take(&mut self) -> Option<(Frame, bool)> {
        let is_ample = self.can_spare(1);
        let Pool { low, high, kernel, .. } = self;
        let has = |zone: &Zone, in_empty: bool| zone.free > if in_empty { 0 } else { zone.empty * BLOCK };
        let has_any = |in_empty| has(low, in_empty) || has(high, true) || has(kernel, in_empty);
        let in_empty = is_ample || !has_any(false);
        let (number, zone) = match () {
            () if has(low, in_empty) => (low.find_lowest(1, in_empty)?, low),
            () if has(high, true) => (high.find_lowest(1, true)?, high),
            // The heap grows from the other end.
            () => (kernel.find_highest(in_empty)?, kernel),
        };
        zone.users[number as usize] = 1;
        Some((Frame(zone.start + number * PAGE), zone.take(number, 1)))
    }

    /// Takes consecutive frames that devices can reach, and returns the first.
    fn take_run(&mut self, count: u64) -> Option<Frame> {
        let blocks = count.div_ceil(BLOCK);
        let is_ample = self.can_spare(blocks);
        let mut in_either =
            |in_empty| self.kernel.take_run(count, in_empty).or_else(|| self.low.take_run(count, in_empty));
        in_either(is_ample).or_else(|| in_either(blocks == 1)).map(Frame)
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
    let is_complete = reclaim();
    POOL.borrow_mut().is_reclaimed = is_complete;
}

/// The number of free frames, and of all frames.
pub fn usage() -> (u64, u64) {
    let pool = POOL.borrow_mut();
    (pool.available(), pool.total())
}

/// The number of frames in use.
pub fn used() -> u64 {
    let pool = POOL.borrow_mut();
    pool.total() - pool.free()
}

/// The number of frames that are page tables.
pub fn tables() -> u64 {
    TABLES.load(Relaxed)
}

/// Whether memory is short. Then whatever keeps memory for long should be refused: a new connection, more buffer space,
/// a queued message. Small allocations still succeed. This costs a few nanoseconds.
pub fn is_short() -> bool {
    !POOL.borrow_mut().has_room(0) || injection::fails()
}

/// Whether so little memory is left that processes must give up some.
pub fn is_exhausted() -> bool {
    POOL.borrow_mut().available() == 0
}

/// Whether the pool passes a test. Frees cached pages if that is necessary.
fn satisfies(test: impl Fn(&Pool) -> bool) -> bool {
    let passes = || test(&POOL.borrow_mut());
    passes() || {
        reclaim();
        passes()
    }
}

/// Whether memory will not be short after this many more bytes. Frees cached pages if that is necessary.
pub fn has_room(bytes: u64) -> bool {
    !injection::fails() && satisfies(|pool| pool.has_room(bytes.div_ceil(PAGE)))
}

/// Whether the kernel may take this many bytes for work that can fail. Small amounts may come from a part of the
/// reserve, so that programs still run while memory is short.
pub fn admits(bytes: u64) -> bool {
    let lent = |pool: &Pool| if bytes <= BLOCK_BYTES { pool.min_reserve / 2 } else { 0 };
    !injection::fails() && satisfies(|pool| pool.free() + lent(pool) >= pool.reserve() + bytes.div_ceil(PAGE))
}

/// Files in RAM leave so many bytes free, so that a program which removes them can still start.
pub const FILES_MARGIN: u64 = 16 << 20;

/// Whether files in RAM may grow.
pub fn has_room_for_files() -> bool {
    has_room(FILES_MARGIN)
}

/// Takes `count` consecutive frames for the heap, also from the reserve. Returns their virtual address. The first one
/// keeps `tag` in place of its number of users.
pub(super) fn take_for_heap(count: u64, tag: u32) -> Option<u64> {
    allocate(|pool| {
        let run = if injection::fails() { None } else { pool.take_run(count) };
        let first = run.or_else(|| (count == 1).then(|| Some(pool.take()?.0))?)?;
        let (zone, number) = pool.zone_of(first.0)?;
        zone.users[number as usize] = tag;
        Some(first.data() as u64)
    })
}

/// The same for the buffer of a device, with the tag 0. Up to a block, this fails only while other such buffers exist.
pub(super) fn take_for_device(count: u64) -> Option<u64> {
    allocate(|pool| {
        let run = if pool.available() < count || injection::fails() { None } else { pool.take_run(count) };
        Some(run.or_else(|| pool.dma.take_run(count, true).map(Frame))?.data() as u64)
    })
}

/// Lets `with` take up to `count` frames with any contents, also from the reserve. It must not allocate otherwise.
pub(super) fn take_scattered<T>(count: u64, with: impl FnOnce(&mut dyn FnMut() -> Frame) -> Option<T>) -> Option<T> {
    satisfies(|pool| pool.free() >= count)
        .then(|| allocate(|pool| with(&mut || pool.take().expect("enough frames are free").0)))?
}

/// Frees frames of [`take_for_heap`] or [`take_for_device`], and returns their tag.
pub(super) fn release_from_heap(address: u64, count: u64) -> u32 {
    let pool = &mut *POOL.borrow_mut();
    let (zone, first) = pool.zone_of(address % DIRECT_MAP_BYTES).expect("the heap has taken it");
    zone.release(first, count);
    core::mem::take(&mut zone.users[first as usize])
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

    /// A frame with these bytes, and zeros behind them.
    pub fn starting_with(bytes: &[u8]) -> Option<Self> {
        let (frame, _) = Self::take()?;
        // SAFETY: nothing else uses the frame.
        let page = unsafe { core::slice::from_raw_parts_mut(frame.data(), PAGE as usize) };
        let (start, rest) = page.split_at_mut(bytes.len());
        start.copy_from_slice(bytes);
        rest.fill(0);
        Some(frame)
    }

    /// A frame for a page table.
    pub fn table() -> Option<Self> {
        Some(Self::take()?.0.into_table())
    }

    /// Makes a new frame a page table. It is always written: it may have been a table before the host discarded it, and
    /// KVM's shadow of that table follows only the guest's own writes.
    pub(super) fn into_table(self) -> Self {
        TABLES.fetch_add(1, Relaxed);
        self.cleared()
    }

    /// Frees a page table.
    pub(super) fn release_table(self) {
        TABLES.fetch_sub(1, Relaxed);
        self.release();
    }

    /// A frame with the contents of another one.
    pub fn copy_of(other: Frame) -> Option<Self> {
        super::shown::reads_code();
        let (frame, _) = Self::take()?;
        // SAFETY: two different frames of one page each, and nothing else uses the new one.
        unsafe { frame.data().copy_from_nonoverlapping(other.data(), PAGE as usize) };
        Some(frame)
    }

    /// Takes a frame for a program, and returns whether it is zero. It may take a part of the reserve, so that the
    /// current system call or fault ends before a process is killed.
    fn take() -> Option<(Self, bool)> {
        // The kernel is not preempted, and most of its long stretches take frames.
        lockstep_runtime::safepoint();
        crate::vitals::touch_watchdog();
        allocate(|pool| {
            (pool.free() + pool.min_reserve / 4 > pool.reserve() && !injection::fails()).then(|| pool.take())?
        })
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
