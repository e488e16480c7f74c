//! Gives pages their frames at the first access.

use alloc::rc::Rc;
use core::cell::RefCell;
use core::ops::Range;

use lockstep_runtime::safepoint;

use super::{Area, Backing, Code, Memory, Protection, STACK_GUARD, limits};
use crate::arch::cpu;
use crate::errno::{ABSENT, Answer, EACCES, EFAULT, ENOMEM, ENXIO};
use crate::memory::frames::{self, Frame, PAGE};
use crate::memory::page_map::{self, Access, Mapping};
use crate::memory::pages::{Pages, Waiting};

/// Pages of a file that are mapped together, if they are in memory.
const AROUND: u64 = 64;
/// The same for anonymous shared memory: one page table. Each new process of a database reads its buffers at random.
const SHARED_AROUND: u64 = 512;
/// The most pages of a private, writable part of a file that are copied together: a program's or a library's data.
pub(super) const SMALL_DATA: u64 = 16;
/// A program that makes at most so many pages of code writable is expected to write them all.
const SMALL_CODE: u64 = 2;
/// Pages of a file that are read from the disk together.
const READ_AROUND: u64 = 16;
/// The fewest and the most anonymous pages that are mapped together.
const AHEAD: (u64, u64) = (16, 512);

/// What a program does with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It reads.
    Read,
    /// It writes.
    Write,
    /// It executes.
    Execute,
}

/// What the TLB may still have after a fault was handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stale {
    /// Nothing: the pages were not mapped.
    Nothing,
    /// Fewer rights. A processor may fault once more for them, on one host and not on the other. KVM's shadow page
    /// tables hide such faults.
    Rights,
    /// The page's previous frame. The processor's own fault has removed it.
    Frame,
    /// The previous frames of other pages, or more rights.
    Neighbours,
}

impl Stale {
    /// Flushes the TLB if that is necessary. `has_faulted`: the processor has raised a page fault for the page.
    pub fn flush(self, has_faulted: bool) {
        if self != Stale::Nothing {
            self.flush_in(&super::current().borrow(), has_faulted);
        }
    }

    /// The same for a caller that has borrowed the current address space.
    pub(super) fn flush_in(self, memory: &Memory, has_faulted: bool) {
        let least = match (cpu::get().is_hardware(), has_faulted) {
            (true, _) => Stale::Rights,
            (false, false) => Stale::Frame,
            (false, true) => Stale::Neighbours,
        };
        if self >= least {
            memory.map.flush();
        } else {
            page_map::flush_real_tlb();
        }
    }
}

/// The multiple of `pages` pages that contains `page`, as far as it is in `within`.
fn around(page: u64, pages: u64, within: &Range<u64>) -> Range<u64> {
    let first = page - page % (pages * PAGE);
    first.max(within.start)..(first + pages * PAGE).min(within.end)
}

impl Area {
    /// The number of pages of its file, after which nothing is accessible.
    fn file_pages(&self) -> u64 {
        self.file.as_ref().map_or(u64::MAX, |file| file.size().div_ceil(PAGE))
    }

    /// How `frame` is mapped at `offset` bytes from the area's start.
    pub(super) fn mapping(&self, offset: u64, frame: Frame) -> Mapping {
        let Protection { read, write, execute } = self.protection;
        let is_writable = || match &self.backing {
            Backing::Pages(pages, first) if self.shared => pages.may_be_written(first + offset / PAGE),
            // A private page can be written only if nobody else uses its frame.
            _ => frame.users() == 1,
        };
        let access = match (write && is_writable(), read || write || execute) {
            (true, _) => Access::Write,
            (false, true) => Access::Read,
            (false, false) => Access::None,
        };
        Mapping::new(frame, access, execute && !self.is_checked_at_fetch())
    }

    /// How the page at `address` is mapped after the area, which begins at `start`, has got another protection. JIT
    /// compilers make a whole buffer writable to add one function. So checked code stays write-protected, and needs no
    /// new check unless it is written. A file's pages can change without a fault.
    pub(super) fn reprotected(&self, start: u64, address: u64, old: Mapping) -> Mapping {
        let new = self.mapping(address - start, old.frame);
        let is_written_soon = self.protection.write && self.end - start <= SMALL_CODE * PAGE;
        match old.is_checked && self.file.is_none() && !is_written_soon {
            true => Mapping { access: new.access.min(Access::Read), execute: self.protection.execute, ..old },
            false => new,
        }
    }

    /// Whether no file and no other mapping has its bytes.
    pub fn is_private_memory(&self) -> bool {
        matches!(self.backing, Backing::Zero) && !self.shared
    }

    /// Whether its pages are executable only after [`Memory::allow_execution`]. Hardware virtualisation traps what
    /// would not replay, but the next host may lack it.
    pub fn is_checked_at_fetch(&self) -> bool {
        self.code == Code::Program && (cpu::get().is_portable() || !cpu::get().is_hardware())
    }
}

impl Memory {
    /// Whether the page is mapped with the rights for this access.
    pub fn is_present(&self, address: u64, write: bool) -> bool {
        let needed = if write { Access::Write } else { Access::Read };
        self.map.get(address).is_some_and(|mapping| mapping.access >= needed)
    }

    /// The same, and it is not hidden, so that the access does not fault.
    pub fn is_accessible(&self, address: u64, write: bool) -> bool {
        let needed = if write { Access::Write } else { Access::Read };
        self.map.get(address).is_some_and(|mapping| mapping.access >= needed && !mapping.is_hidden)
    }

    /// Makes the page at `address` accessible. Fails with EFAULT if it is in no area, with EACCES if its area does not
    /// allow the access, with ENXIO after the end of the mapped file, and with ABSENT if it is only on the disk.
    pub fn fault(&mut self, address: u64, intent: Intent) -> Answer<Stale> {
        let page = address & !(PAGE - 1);
        if self.area_at(page).is_none() {
            self.grow_down(page)?;
        }
        let (start, area) = self.area_at(page).ok_or(EFAULT)?;
        let Protection { read, write, execute } = area.protection;
        let is_allowed = match intent {
            Intent::Read => read || write || execute,
            Intent::Write => write,
            Intent::Execute => execute,
        };
        let write = intent == Intent::Write;
        self.reveal(page);
        let stale = match (self.map.get(page).filter(|old| old.is_resident() || !write), &area.backing) {
            _ if !is_allowed => Err(EACCES),
            (Some(old), _) => self.fault_in_mapped(start, area, page, old.frame, write),
            (None, Backing::Zero) => self.fault_in_anonymous(start, area, page, write),
            (None, Backing::Pages(pages, first)) => self.fault_in_file(start, area, page, (pages, *first), write),
        }?;
        Ok(if write && area.shared { stale.max(self.before_shared_write(page)) } else { stale })
    }

    /// Sets whether the program can execute the page at `address` without a fault. After `false`, flush the TLB.
    pub fn allow_execution(&self, address: u64, execute: bool) {
        let page = address & !(PAGE - 1);
        if execute {
            self.before_shared_execution(page);
        }
        self.map.change(page..page + PAGE, |_, old| {
            Some(Mapping { execute, is_checked: execute && old.access != Access::Write, ..old })
        });
    }

    /// Has a page of generated code checked again after its next change. The caller flushes the TLB.
    pub fn watch_writes(&self, page: u64) {
        self.map.change(page..page + PAGE, |_, old| Some(Mapping { access: old.access.min(Access::Read), ..old }));
    }

    /// Changes a byte of a private, anonymous page that is mapped, whatever its rights. The caller flushes the TLB.
    pub fn patch(&self, address: u64, byte: u8) -> Answer<()> {
        let page = address & !(PAGE - 1);
        let old = self.map.get(page).ok_or(EFAULT)?;
        // Another process may share the old frame.
        let frame = Frame::copy_of(old.frame).ok_or(ENOMEM)?;
        // SAFETY: the offset is within the frame, which nothing else uses yet.
        unsafe { frame.data().add((address - page) as usize).write(byte) };
        self.map.set(page, Mapping { frame, ..old })
    }

    /// Maps the start of each file in a new address space, which saves its program a fault for each.
    pub fn map_starts(&self) {
        for (start, area) in self.areas().filter(|(_, area)| area.protection.read && !frames::is_short()) {
            if let Backing::Pages(pages, first) = &area.backing
                && self.map.get(start).is_none()
            {
                // The program gets the error if it ever needs this page.
                let _ = self.fault_in_file(start, area, start, (pages, *first), area.protection.write);
            }
        }
    }

    /// Extends the stack above `page` down to it, if there is one and its limits allow that.
    fn grow_down(&mut self, page: u64) -> Answer<()> {
        let (&start, stack) =
            self.areas.range(page..).next().filter(|(_, area)| area.traits.grows_down).ok_or(EFAULT)?;
        let below = self.areas.range(..page).next_back().map_or(0, |(_, below)| {
            let is_guarded = below.protection != Protection::NONE && !below.traits.grows_down;
            below.end + if is_guarded { STACK_GUARD } else { 0 }
        });
        let lowest = stack.end.saturating_sub(limits().stack).next_multiple_of(PAGE).max(below);
        let new = (page - page % (AHEAD.0 * PAGE)).max(lowest);
        if page < lowest || !page_map::is_program(new, start - new) || self.admit(stack, start - new).is_err() {
            return Err(EFAULT);
        }
        let stack = self.areas.remove(&start).ok_or(EFAULT)?;
        self.areas.insert(new, stack);
        Ok(())
    }

    fn fault_in_mapped(&self, start: u64, area: &Area, page: u64, old: Frame, write: bool) -> Answer<Stale> {
        if write && area.mapping(page - start, old).access != Access::Write {
            match &area.backing {
                Backing::Pages(pages, first) if area.shared => {
                    pages.allow_writes(first + (page - start) / PAGE, old)?
                }
                _ => {
                    self.map.set(page, area.mapping(page - start, Frame::copy_of(old).ok_or(ENOMEM)?))?;
                    return Ok(Stale::Frame);
                }
            }
        }
        let was_checked = area.is_checked_at_fetch() && self.map.get(page).is_some_and(|old| old.execute);
        // When the other process of a `fork` has ended, the neighbours have only one user again, too.
        self.map.change(around(page, AROUND, &(start..area.end)), |at, old| {
            let new = area.mapping(at - start, old.frame);
            // Code that was checked keeps its rights until it is written.
            let is_checked = old.is_checked || old.execute && !new.execute;
            // Shared code stays writable: one instruction or system call may need several pages.
            let is_being_written = area.shared && area.file.is_none() && old.access > new.access;
            Some(if (is_checked || is_being_written) && !(write && at == page) { old } else { new })
        });
        Ok(if was_checked && write { Stale::Neighbours } else { Stale::Rights })
    }

    /// A fault costs more than a page, so this maps the neighbours too: the more, the longer the run of pages that the
    /// program seems to be extending. Pages that are only read share one frame.
    fn fault_in_anonymous(&self, start: u64, area: &Area, page: u64, write: bool) -> Answer<Stale> {
        let (within, (fewest, most)) = (start..area.end, AHEAD);
        let is_done = |at: &u64| self.map.get(*at).is_some_and(|old| old.is_resident() || !write);
        let pages_from = |step: i64| {
            (1..).map(move |count| page.wrapping_add_signed(count * step)).take_while(|at| within.contains(at))
        };
        let (up, down) = (PAGE as i64, -(PAGE as i64));
        let run = |step| pages_from(step).take(most as usize / 2).take_while(is_done).count() as u64;
        let ahead = |run: u64| (2 * run).clamp(fewest, most) - 1;
        let (before, after) = match (run(down), run(up)) {
            _ if frames::is_short() => (0, 0),
            (below, _) if below > 0 || page == start => (0, ahead(below)),
            (_, above) if above > 0 || page + PAGE == area.end => (ahead(above), 0),
            _ => (page / PAGE % fewest, fewest - 1 - page / PAGE % fewest),
        };
        let fill = |at: u64| -> Answer<bool> {
            let replaces = self.map.get(at).is_some();
            let frame = if write { Frame::zeroed().ok_or(ENOMEM)? } else { Frame::zeros() };
            self.map.set(at, area.mapping(at - start, frame)).map(|()| replaces)
        };
        let mut stale = if fill(page)? { Stale::Frame } else { Stale::Nothing };
        for (step, count) in [(up, after), (down, before)] {
            for at in pages_from(step).take(count as usize).take_while(|at| !is_done(at) && !frames::is_short()) {
                if fill(at) == Ok(true) {
                    stale = Stale::Neighbours;
                }
            }
        }
        Ok(stale)
    }

    fn fault_in_file(&self, start: u64, area: &Area, page: u64, file: (&Pages, u64), write: bool) -> Answer<Stale> {
        let stale = self.map_from_file(start, area, page, file, write)?;
        if area.is_data() && file.0.has_derived() && area.end - start <= SMALL_DATA * PAGE && !frames::is_short() {
            for at in (start..area.end).step_by(PAGE as usize).filter(|&at| self.map.get(at).is_none()) {
                // The program gets the error if it ever needs this page.
                let _ = self.map_from_file(start, area, at, file, true);
            }
        }
        self.map_neighbours(start, area, page, file);
        Ok(stale)
    }

    fn map_from_file(&self, start: u64, area: &Area, page: u64, file: (&Pages, u64), write: bool) -> Answer<Stale> {
        let (pages, first) = file;
        let index = |at: u64| first + (at - start) / PAGE;
        if index(page) >= area.file_pages() {
            return Err(ENXIO);
        }
        let found = match if area.shared { None } else { pages.find(index(page))? } {
            Some(frame) => frame,
            None if area.shared || area.traits.locked => pages.own(index(page))?,
            None => Frame::zeros(),
        };
        let frame = match (write, area.shared) {
            (false, _) => found,
            (true, true) => pages.allow_writes(index(page), found).map(|()| found).inspect_err(|_| found.release())?,
            (true, false) => {
                let copy = Frame::copy_of(found);
                found.release();
                copy.ok_or(ENOMEM)?
            }
        };
        let stale = if self.map.get(page).is_some() { Stale::Frame } else { Stale::Nothing };
        self.map.set(page, area.mapping(page - start, frame)).map(|()| stale)
    }

    /// Maps the neighbours that need no disk access: a program needs them soon.
    fn map_neighbours(&self, start: u64, area: &Area, page: u64, (pages, first): (&Pages, u64)) {
        let (index, end) = (|at: u64| first + (at - start) / PAGE, area.file_pages());
        let near = |count| around(page, count, &(start..area.end));
        let fills = area.file.is_none() && area.end - start >= AROUND * PAGE && !frames::is_short();
        // Those that are `filled` get a frame if they have none.
        let (mapped, filled) = match (area.shared, fills) {
            (true, true) => (near(SHARED_AROUND), near(AROUND)),
            (true, false) => (near(AROUND), 0..0),
            (false, _) => (near(4 * AROUND), 0..0),
        };
        let frame_at = |at| match filled.contains(&at) {
            true => pages.own(index(at)).ok(),
            false => pages.find_in_memory(index(at), area.shared),
        };
        for at in mapped.step_by(PAGE as usize) {
            if index(at) < end
                && self.map.get(at).is_none()
                && let Some(frame) = frame_at(at)
                && self.map.set(at, area.mapping(at - start, frame)).is_err()
            {
                break;
            }
        }
    }
}

/// Reads the page at `address` from the disk after a fault has failed with ABSENT. Fails with ENXIO if the disk does.
pub fn load(memory: &RefCell<Memory>, address: u64, waiting: Waiting) -> Answer<()> {
    let (area, index) = {
        let memory = memory.borrow();
        let (start, area) = memory.area_at(address).ok_or(EFAULT)?;
        (area.clone(), (area.file_offset() + (address - start)) / PAGE)
    };
    let Backing::Pages(pages, _) = &area.backing else { return Ok(()) };
    let first = index - index % READ_AROUND;
    pages.load(first..first + READ_AROUND, waiting).map_err(|error| if error == ENOMEM { error } else { ENXIO })
}

/// [`Memory::fault`] in the current address space, but it waits for the disk. Other threads run meanwhile.
pub fn resolve(memory: &RefCell<Memory>, address: u64, intent: Intent) -> Answer<Stale> {
    loop {
        let answer = memory.borrow_mut().fault(address, intent);
        if answer != Err(ABSENT) {
            return answer;
        }
        load(memory, address, Waiting::WithOthers)?;
    }
}

/// Makes all pages of a range in the current address space accessible, as long as memory is not short.
pub fn populate(memory: &Rc<RefCell<Memory>>, range: Range<u64>, write: bool) -> Answer<()> {
    for page in range.step_by(PAGE as usize) {
        safepoint();
        if !memory.borrow().is_present(page, write) {
            if frames::is_short() {
                return Err(ENOMEM);
            }
            resolve(memory, page, if write { Intent::Write } else { Intent::Read })?.flush(false);
        }
    }
    Ok(())
}
