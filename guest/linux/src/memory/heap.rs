//! The kernel's heap. It takes frames as it grows, and frees each as soon as it is unused.
//!
//! | size | where it lies |
//! | --- | --- |
//! | up to half a page | in a *slab*: a page with objects of one size |
//! | larger | in consecutive frames |
//! | more than 256 KiB, if there are no such frames | in scattered frames, which are mapped into a *window* |
//!
//! Devices cannot reach the window, so after the boot their buffers must not be larger than that.

use core::alloc::{GlobalAlloc, Layout};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::safepoint;
use lockstep_runtime::single::Single;

use crate::memory::frames::{self, DIRECT_MAP, DIRECT_MAP_BYTES, Frame, PAGE};
use crate::memory::page_map::{self, Access, Mapping, PageMap};
use crate::memory::zone::BLOCK;

/// The sizes of the objects in slabs. The large ones leave little of a page unused.
const SIZES: [u16; 20] =
    [16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 336, 400, 512, 672, 800, 1008, 1344, 2032];

/// The end of a slab.
struct Slab {
    /// The neighbours in the list of slabs that have room.
    previous: *mut Slab,
    next: *mut Slab,
    /// The first freed object. Each holds the address of the next one.
    free: *mut u8,
    /// The offset from which no object was ever used.
    fresh: u16,
    /// The number of objects in use.
    used: u16,
}

/// Bytes of a slab for objects.
const ROOM: u16 = (PAGE as usize - size_of::<Slab>()) as u16;

/// For each size, the first slab that has room.
static SLABS: Single<[*mut Slab; SIZES.len()]> = Single::new([null_mut(); SIZES.len()]);

/// The window is given out in units of one page table.
const UNIT: u64 = 2 << 20;
const UNITS: usize = 16 << 10;
/// The window is the end of the direct map, where there is no memory.
const WINDOW: u64 = DIRECT_MAP + DIRECT_MAP_BYTES - UNITS as u64 * UNIT;
static UNITS_IN_USE: Single<[bool; UNITS]> = Single::new([false; UNITS]);

static PAGES: AtomicU64 = AtomicU64::new(0);

/// The number of frames that the heap has.
pub fn pages() -> u64 {
    PAGES.load(Relaxed)
}

/// Where an allocation lies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// In a slab for this index of [`SIZES`].
    Slab(usize),
    /// In this many pages of its own.
    Pages(u64),
}

impl Place {
    fn of(layout: Layout) -> Self {
        let fits = |&index: &usize| {
            let size = usize::from(SIZES[index]);
            size >= layout.size() && size & (layout.align() - 1) == 0
        };
        let least = (layout.size().saturating_sub(1) / 16).min(8);
        (least..SIZES.len()).find(fits).map_or(Place::Pages((layout.size() as u64).div_ceil(PAGE)), Place::Slab)
    }
}

impl Slab {
    fn of(object: u64) -> *mut Slab {
        ((object & !(PAGE - 1)) + u64::from(ROOM)) as *mut Slab
    }

    fn is_full(&self, size: u16) -> bool {
        self.free.is_null() && self.fresh + size > ROOM
    }

    /// # Safety
    /// The slab must be in no list.
    unsafe fn link(slab: *mut Slab, first: &mut *mut Slab) {
        // SAFETY: lists have only live slabs, and no reference to one outlives a function of this file.
        unsafe {
            ((*slab).previous, (*slab).next) = (null_mut(), *first);
            if let Some(next) = first.as_mut() {
                next.previous = slab;
            }
        }
        *first = slab;
    }

    /// # Safety
    /// The slab must be in this list.
    unsafe fn unlink(slab: *mut Slab, first: &mut *mut Slab) {
        // SAFETY: as in `link`.
        unsafe {
            let Slab { previous, next, .. } = *slab;
            *previous.as_mut().map_or(first, |previous| &mut previous.next) = next;
            if let Some(next) = next.as_mut() {
                next.previous = previous;
            }
        }
    }
}

fn take_object(index: usize) -> Option<u64> {
    // Taking a page may free cached pages, and with them other objects.
    if SLABS.borrow_mut()[index].is_null() {
        let slab = Slab::of(take_pages(1, 1)?);
        // SAFETY: the end of a page that nothing else uses.
        unsafe {
            slab.write(Slab { previous: null_mut(), next: null_mut(), free: null_mut(), fresh: 0, used: 0 });
            Slab::link(slab, &mut SLABS.borrow_mut()[index]);
        }
    }
    let first = &mut SLABS.borrow_mut()[index];
    // SAFETY: a slab in a list has a freed or a fresh object.
    unsafe {
        let slab = &mut **first;
        let mut object = slab.free as u64;
        if object == 0 {
            object = *first as u64 - u64::from(ROOM - slab.fresh);
            slab.fresh += SIZES[index];
        } else {
            slab.free = slab.free.cast::<*mut u8>().read();
        }
        slab.used += 1;
        if slab.is_full(SIZES[index]) {
            Slab::unlink(*first, first);
        }
        Some(object)
    }
}

/// # Safety
/// The object must come from `take_object` with this index, and be unused.
unsafe fn release_object(object: *mut u8, index: usize) {
    let (slab, first) = (Slab::of(object as u64), &mut SLABS.borrow_mut()[index]);
    // SAFETY: the object's slab is live, and it is in the list unless it is full.
    unsafe {
        if (*slab).is_full(SIZES[index]) {
            Slab::link(slab, first);
        }
        object.cast::<*mut u8>().write((*slab).free);
        (*slab).free = object;
        (*slab).used -= 1;
        // The last slab of a size stays, because the next allocation would need it again.
        if (*slab).used == 0 && !((*slab).previous.is_null() && (*slab).next.is_null()) {
            Slab::unlink(slab, first);
            release_pages(object as u64 & !(PAGE - 1), 1);
        }
    }
}

fn take_pages(count: u64, alignment: u64) -> Option<u64> {
    let address = frames::take_for_heap(count, alignment).or_else(|| (count > BLOCK).then(|| map_window(count))?)?;
    PAGES.fetch_add(count, Relaxed);
    Some(address)
}

fn release_pages(address: u64, count: u64) {
    PAGES.fetch_sub(count, Relaxed);
    if address >= WINDOW { unmap_window(address, count) } else { frames::release_from_heap(address, count) }
}

fn map_window(count: u64) -> Option<u64> {
    let units = (count * PAGE).div_ceil(UNIT) as usize;
    // What cannot succeed must not use up all frames first.
    if units > 1 && !frames::has_room(count * PAGE) && count > frames::usage().0 {
        return None;
    }
    let start = {
        let (in_use, mut run) = (&mut *UNITS_IN_USE.borrow_mut(), 0);
        let last = in_use.iter().position(|&is_used| {
            run = if is_used { 0 } else { run + 1 };
            run == units
        })?;
        in_use[last + 1 - units..=last].fill(true);
        WINDOW + (last + 1 - units) as u64 * UNIT
    };
    let map = PageMap::kernel();
    let mapped = (0..count).try_for_each(|page| {
        safepoint();
        map.set(start + page * PAGE, Mapping { frame: Frame::for_heap()?, access: Access::Write, execute: false }).ok()
    });
    if mapped.is_none() {
        unmap_window(start, count);
    }
    mapped.map(|()| start)
}

fn unmap_window(start: u64, count: u64) {
    let (first, units) = ((start - WINDOW) / UNIT, (count * PAGE).div_ceil(UNIT));
    PageMap::kernel().clear(start..start + units * UNIT);
    page_map::flush();
    UNITS_IN_USE.borrow_mut()[first as usize..][..units as usize].fill(false);
}

/// The heap.
pub struct Heap;

// SAFETY: each allocation is an object or pages that nothing else uses. An object's offset in its page is a multiple
// of its size, which is a multiple of the alignment.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let alignment = (layout.align() as u64).div_ceil(PAGE);
        let address = match Place::of(layout) {
            Place::Slab(index) => take_object(index),
            Place::Pages(count) if alignment <= BLOCK => take_pages(count, alignment),
            Place::Pages(_) => None,
        };
        address.unwrap_or(0) as *mut u8
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        match Place::of(layout) {
            // SAFETY: the caller guarantees that it is from `alloc` with this layout.
            Place::Slab(index) => unsafe { release_object(at, index) },
            Place::Pages(count) => release_pages(at as u64, count),
        }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is valid for the alignment, and the rest as in `dealloc`.
        unsafe {
            let new = Layout::from_size_align_unchecked(size, layout.align());
            if Place::of(new) == Place::of(layout) {
                return at;
            }
            let moved = self.alloc(new);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(at, size.min(layout.size()));
                self.dealloc(at, layout);
            }
            moved
        }
    }
}
