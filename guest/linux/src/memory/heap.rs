//! The kernel's heap. It takes frames as it grows, and frees each as soon as it is unused.
//!
//! | size | where it lies |
//! | --- | --- |
//! | up to half a page | in a *slab*: a page with objects of one size |
//! | larger | in consecutive frames |
//! | if there are no such frames | in scattered frames, which are mapped into the [`window`] |
//!
//! Devices reach neither the window nor the RAM above the root image. After the boot, they need a [`device_buffer`].

use alloc::vec::Vec;
use core::alloc::{GlobalAlloc, Layout};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::single::Single;

use crate::memory::frames::{self, PAGE};
use crate::memory::window;

/// The sizes of the objects in slabs. The large ones leave little of a page unused.
const SIZES: [u16; 20] =
    [16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 336, 400, 512, 672, 800, 1008, 1344, 2032];

/// How an allocation is counted. Each class has its own slabs, so that evicting a cache frees whole pages.
#[derive(Clone, Copy)]
pub enum Class {
    /// All but caches.
    Unreclaimable,
    /// See [`lockstep_heap::for_cache`].
    Reclaimable,
}

const CLASSES: [Class; 2] = [Class::Unreclaimable, Class::Reclaimable];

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
    class: Class,
}

/// Bytes of a slab for objects.
const ROOM: u16 = (PAGE as usize - size_of::<Slab>()) as u16;

/// For each class and size, the first slab that has room.
static SLABS: Single<[[*mut Slab; SIZES.len()]; CLASSES.len()]> =
    Single::new([[null_mut(); SIZES.len()]; CLASSES.len()]);

static PAGES: AtomicU64 = AtomicU64::new(0);
/// For each class, the bytes of its allocations, and the number of those in slabs.
static BYTES: [AtomicU64; CLASSES.len()] = [const { AtomicU64::new(0) }; CLASSES.len()];
static OBJECTS: [AtomicU64; CLASSES.len()] = [const { AtomicU64::new(0) }; CLASSES.len()];

/// The bytes of all live allocations of a class, each rounded up to its size in a slab, or to pages.
pub fn bytes(class: Class) -> u64 {
    BYTES[class as usize].load(Relaxed)
}

/// The number of unreclaimable objects in slabs.
pub(super) fn objects() -> u64 {
    OBJECTS[Class::Unreclaimable as usize].load(Relaxed)
}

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

    /// Counts an allocation (1) or its release (-1).
    fn count(self, class: Class, change: i64) {
        // One processor needs no locked instruction.
        let add = |sum: &AtomicU64, change| sum.store(sum.load(Relaxed).wrapping_add_signed(change), Relaxed);
        let (bytes, objects) = match self {
            Place::Slab(index) => (SIZES[index].into(), change),
            Place::Pages(count) => ((count * PAGE) as i64, 0),
        };
        add(&BYTES[class as usize], change * bytes);
        add(&OBJECTS[class as usize], objects);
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

fn take_object(index: usize, class: Class) -> Option<u64> {
    // Taking a page may free cached pages, and with them other objects.
    if SLABS.borrow_mut()[class as usize][index].is_null() {
        let slab = Slab::of(take_pages(1, class)?);
        // SAFETY: the end of a page that nothing else uses.
        unsafe {
            slab.write(Slab { previous: null_mut(), next: null_mut(), free: null_mut(), fresh: 0, used: 0, class });
            Slab::link(slab, &mut SLABS.borrow_mut()[class as usize][index]);
        }
    }
    let first = &mut SLABS.borrow_mut()[class as usize][index];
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
unsafe fn release_object(object: *mut u8, index: usize) -> Class {
    let slab = Slab::of(object as u64);
    // SAFETY: the object's slab is live, and it is in the list unless it is full.
    unsafe {
        let class = (*slab).class;
        let first = &mut SLABS.borrow_mut()[class as usize][index];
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
        class
    }
}

/// Only a single page may be reclaimable, because the window keeps no class.
fn take_pages(count: u64, class: Class) -> Option<u64> {
    let take = || frames::take_for_heap(count, class as u32);
    let address = take().or_else(|| {
        if count > 1 {
            return window::map(count);
        }
        frames::reclaim();
        take()
    })?;
    PAGES.fetch_add(count, Relaxed);
    Some(address)
}

fn release_pages(address: u64, count: u64) -> Class {
    PAGES.fetch_sub(count, Relaxed);
    if address < window::base() {
        return CLASSES[frames::release_from_heap(address, count) as usize];
    }
    window::unmap(address, count);
    Class::Unreclaimable
}

/// An empty buffer for up to 256 KiB that a device can reach. `None`: another such buffer must be dropped first.
pub fn device_buffer(bytes: usize) -> Option<Vec<u8>> {
    let count = (bytes as u64).div_ceil(PAGE).max(1);
    let address = frames::take_for_device(count)?;
    PAGES.fetch_add(count, Relaxed);
    Place::Pages(count).count(Class::Unreclaimable, 1);
    // SAFETY: these pages are as `alloc` returns them for this capacity.
    Some(unsafe { Vec::from_raw_parts(address as *mut u8, 0, (count * PAGE) as usize) })
}

/// The heap.
pub struct Heap;

// SAFETY: each allocation is an object or pages that nothing else uses. An object's offset in its page is a multiple
// of its size, which is a multiple of the alignment.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (place, bytes) = (Place::of(layout), layout.size() as u64);
        if lockstep_heap::take_fallible() && !frames::admits(bytes) || layout.align() as u64 > PAGE {
            return null_mut();
        }
        let class = CLASSES[usize::from(lockstep_heap::is_for_cache() && bytes <= PAGE)];
        let address = match place {
            Place::Slab(index) => take_object(index, class),
            Place::Pages(count) => take_pages(count, class),
        };
        address.inspect(|_| place.count(class, 1)).unwrap_or(0) as *mut u8
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        let place = Place::of(layout);
        let class = match place {
            // SAFETY: the caller guarantees that it is from `alloc` with this layout.
            Place::Slab(index) => unsafe { release_object(at, index) },
            Place::Pages(count) => release_pages(at as u64, count),
        };
        place.count(class, -1);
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
