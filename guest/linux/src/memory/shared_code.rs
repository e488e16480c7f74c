//! Generated code in anonymous shared memory, such as that of PHP's workers.
//!
//! A page that one process can write without a fault is executable in no other one. So each process checks it again
//! after another's write, and keeps all other pages as they are.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use core::cell::{Cell, RefCell};
use core::ops::Range;

use lockstep_runtime::safepoint;

use super::fault::Stale;
use super::frames::PAGE;
use super::page_map::{Access, Mapping};
use super::pages::Pages;
use super::{Backing, Memory, spaces};

/// The code in one shared memory.
#[derive(Default)]
pub(super) struct SharedCode {
    /// The pages that have been executed, and whether a mapping of each may be writable.
    executed: RefCell<BTreeMap<u64, bool>>,
    /// Covers the memory's addresses in all processes. Forked ones have the same, among hundreds of other areas.
    addresses: Cell<Option<(u64, u64)>>,
}

impl SharedCode {
    /// A process maps the memory here.
    pub(super) fn note_area(&self, new: Range<u64>) {
        let (start, end) = self.addresses.get().unwrap_or((new.start, new.end));
        self.addresses.set(Some((start.min(new.start), end.max(new.end))));
    }

    /// Whether page `index` has been executed. Then only a write fault makes a mapping of it writable.
    pub(super) fn contains(&self, index: u64) -> bool {
        self.executed.borrow().contains_key(&index)
    }

    /// These pages are freed.
    pub(super) fn forget(&self, range: Range<u64>) {
        self.executed.borrow_mut().extract_if(range, |_, _| true).for_each(drop);
    }
}

impl Memory {
    /// Write-protects all other mappings of a page that is about to be checked, if it is shared.
    pub(super) fn before_shared_execution(&self, page: u64) {
        let Some((pages, index)) = self.shared_page(page) else { return };
        // Its own mapping stays writable, or an instruction that writes to its own page would fault forever.
        let had_writers = pages.code.executed.borrow_mut().insert(index, self.is_present(page, true)).unwrap_or(true);
        if had_writers {
            let protect = |old: Mapping| Mapping { access: old.access.min(Access::Read), ..old };
            self.change_in_others(pages, index, protect);
            if self.change_mappings(pages, index, |at, old| if at == page { old } else { protect(old) }) {
                self.map.flush();
            }
        }
    }

    /// Completes a write fault, if the page has shared code.
    pub(super) fn before_shared_write(&self, page: u64) -> Stale {
        let code = self.shared_page(page).filter(|(pages, index)| pages.code.contains(*index));
        let Some((pages, index)) = code else { return Stale::Nothing };
        pages.code.executed.borrow_mut().insert(index, true);
        self.change_in_others(pages, index, |old| Mapping::new(old.frame, old.access, false));
        // The writing instruction may be in an alias of the page, so that stays executable until its next `mprotect`.
        self.change_mappings(pages, index, |at, old| {
            Mapping::new(old.frame, if at == page { Access::Write } else { old.access }, old.execute)
        });
        Stale::Rights
    }

    /// The anonymous shared memory at this address, and the index of the page in it.
    fn shared_page(&self, page: u64) -> Option<(&Rc<Pages>, u64)> {
        let (start, area) = self.area_at(page).filter(|(_, area)| area.shared && area.file.is_none())?;
        let Backing::Pages(pages, first) = &area.backing else { return None };
        Some((pages, first + (page - start) / PAGE))
    }

    /// Changes each mapping of page `index` in the other address spaces, of which the TLB has nothing.
    fn change_in_others(&self, pages: &Rc<Pages>, index: u64, with: impl Fn(Mapping) -> Mapping) {
        for other in spaces().iter().filter(|other| !core::ptr::eq(other.as_ptr(), self)) {
            other.borrow().change_mappings(pages, index, |_, old| with(old));
        }
    }

    /// The same in this one. Returns whether any has changed.
    fn change_mappings(&self, pages: &Rc<Pages>, index: u64, with: impl Fn(u64, Mapping) -> Mapping) -> bool {
        safepoint();
        let (lowest, highest) = pages.code.addresses.get().unwrap_or_default();
        let mut changed = false;
        for (start, area) in self.areas_in(&(lowest..highest)) {
            if let Backing::Pages(own, first) = &area.backing
                && Rc::ptr_eq(own, pages)
                && let Some(offset) = index.checked_sub(*first).filter(|&offset| offset < (area.end - start) / PAGE)
            {
                let page = start + offset * PAGE;
                changed |= self.map.change(page..page + PAGE, |at, old| Some(with(at, old)));
            }
        }
        changed
    }
}
