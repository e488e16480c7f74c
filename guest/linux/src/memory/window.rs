//! Consecutive addresses for scattered frames, like Linux's `vmalloc`. Devices cannot reach them, and freeing them costs
//! a flush of the TLB.
//!
//! The window consists of *units* of one page table. A large object takes several. Smaller ones share a unit with others
//! whose size rounds up to the same power of two, and its page table tells which of these *slots* are free.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::safepoint;
use lockstep_runtime::single::Single;

use crate::memory::frames::{self, DIRECT_MAP, PAGE};
use crate::memory::page_map::{self, PageMap};

const UNIT_PAGES: u64 = 512;
const UNIT_BYTES: u64 = UNIT_PAGES * PAGE;
const UNIT_COUNT: usize = 16 << 10;

/// Like the direct map, the window differs in two bytes from programs' stacks and mappings, which begin at 0x7fac….
static BASE: AtomicU64 = AtomicU64::new(0);

/// Places the window in the direct map, after the end of all physical memory.
pub fn init(physical_end: u64) {
    BASE.store(DIRECT_MAP + physical_end.next_multiple_of(1 << 30).max(128 << 30), Relaxed);
}

/// Its first address.
pub fn base() -> u64 {
    BASE.load(Relaxed)
}

#[derive(Clone, Copy)]
struct Unit {
    slot_pages: u16,
    used_slots: u16,
}

static UNITS: Single<[Unit; UNIT_COUNT]> = Single::new([Unit { slot_pages: 0, used_slots: 0 }; UNIT_COUNT]);

/// Finds addresses for this many pages.
fn claim(pages: u64) -> Option<u64> {
    let (slot_pages, count) = (pages.next_power_of_two().min(UNIT_PAGES), pages.div_ceil(UNIT_PAGES) as usize);
    let has_slot = |unit: &Unit| {
        unit.used_slots == 0
            || u64::from(unit.slot_pages) == slot_pages && u64::from(unit.used_slots) * slot_pages < UNIT_PAGES
    };
    let (units, mut run) = (&mut *UNITS.borrow_mut(), 0);
    let end = 1 + units.iter().position(|unit| {
        run = if has_slot(unit) { run + 1 } else { 0 };
        run == count
    })?;
    for unit in &mut units[end - count..end] {
        *unit = Unit { slot_pages: slot_pages as u16, used_slots: unit.used_slots + 1 };
    }
    let (start, map) = (base() + (end - count) as u64 * UNIT_BYTES, PageMap::kernel());
    (start..start + UNIT_BYTES).step_by((slot_pages * PAGE) as usize).find(|&slot| map.get(slot).is_none())
}

/// Maps this many free frames, and returns their address.
pub fn map(pages: u64) -> Option<u64> {
    let max_tables = 2 * pages.div_ceil(UNIT_PAGES);
    frames::take_scattered(pages + max_tables, |take| {
        let start = claim(pages)?;
        for page in 0..pages {
            // The callers of small allocations expect no events.
            if page >= UNIT_PAGES {
                safepoint();
            }
            page_map::map_for_heap(start + page * PAGE, take);
        }
        Some(start)
    })
}

/// Frees what [`map`] has returned, and the page tables of units that are empty then.
pub fn unmap(start: u64, pages: u64) {
    let (first, count) = ((start - base()) / UNIT_BYTES, pages.div_ceil(UNIT_PAGES));
    for page in 0..pages {
        page_map::unmap_for_heap(start + page * PAGE, PAGE).release();
    }
    for number in first..first + count {
        let unit = &mut UNITS.borrow_mut()[number as usize];
        unit.used_slots -= 1;
        if unit.used_slots == 0 {
            page_map::unmap_for_heap(base() + number * UNIT_BYTES, UNIT_BYTES).release_table();
        }
    }
    page_map::flush();
}
