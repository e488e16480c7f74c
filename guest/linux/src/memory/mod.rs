//! Memory. This file has the address spaces: their areas, and the pages of them that were accessed so far.

mod area;
pub mod frames;
pub mod page_map;
pub mod pages;
pub mod user;

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::RefCell;
use core::ops::Range;

use lockstep_runtime::single::Single;

use crate::arch::cpu;
use crate::errno::{Answer, EACCES, EEXIST, EFAULT, EINVAL, ENOMEM, ENXIO};
use crate::memory::frames::{Frame, PAGE};
use crate::memory::page_map::{Access, Mapping, PageMap};

pub use area::{Area, Backing, Code, MappedFile, Protection};

/// The identity of a futex.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FutexKey {
    /// The physical address, which is the same for all processes that share the memory.
    Shared(u64),
    /// The page map, and the virtual address. The physical address can change: after a `fork`, at the first write.
    Private(u64, u64),
}

/// `mmap` allocates from here downwards.
const MAP_TOP: u64 = 0x7fff_f000_0000;
/// `mmap` allocates nothing below this.
const MAP_BOTTOM: u64 = 0x7f80_0000_0000;
/// Pages that are mapped together at a page fault.
const AROUND: u64 = 64;

/// An address space.
#[derive(Debug)]
pub struct Memory {
    map: PageMap,
    areas: BTreeMap<u64, Area>,
    /// The heap of `brk`.
    brk: Range<u64>,
    /// The empty name, which all anonymous areas share.
    anonymous: Rc<[u8]>,
}

/// The current address space.
static CURRENT: Single<Option<Rc<RefCell<Memory>>>> = Single::new(None);

/// The running thread's address space.
pub fn current() -> Rc<RefCell<Memory>> {
    CURRENT.borrow_mut().clone().expect("a thread runs")
}

/// Switches to an address space, unless it is the current one.
pub fn enter(memory: &Rc<RefCell<Memory>>) {
    let old = CURRENT.borrow_mut().replace(memory.clone());
    if old.as_ref().is_none_or(|old| !Rc::ptr_eq(old, memory)) {
        memory.borrow().enter();
    }
}

/// The end of a range whose length is rounded up to pages.
fn end_of(start: u64, bytes: u64) -> Answer<u64> {
    let bytes = bytes.checked_next_multiple_of(PAGE).ok_or(ENOMEM)?;
    start.checked_add(bytes).ok_or(ENOMEM)
}

impl Memory {
    /// An empty address space.
    pub fn new() -> Answer<Self> {
        Ok(Memory { map: PageMap::new()?, areas: BTreeMap::new(), brk: 0..0, anonymous: Rc::from(*b"") })
    }

    /// Makes it the current one, or flushes the TLB if it already is.
    pub fn enter(&self) {
        self.map.enter();
    }

    /// All areas, by address.
    pub fn areas(&self) -> impl Iterator<Item = (u64, &Area)> {
        self.areas.iter().map(|(&start, area)| (start, area))
    }

    /// The area that contains this address, and its start.
    pub fn area_at(&self, address: u64) -> Option<(u64, &Area)> {
        let (&start, area) = self.areas.range(..=address).next_back()?;
        (address < area.end).then_some((start, area))
    }

    /// Whose code is at this address.
    pub fn code_at(&self, address: u64) -> Code {
        self.area_at(address).map_or(Code::Program, |(_, area)| area.code)
    }

    /// Makes the page at `address` present, and writable if `write`. Fails with EFAULT if the address is in no area or
    /// the area does not allow the access, and with ENXIO after the end of the mapped file. Returns true if the TLB
    /// may have an old frame or old rights.
    pub fn fault(&mut self, address: u64, write: bool) -> Answer<bool> {
        let page = address & !(PAGE - 1);
        let (start, area) = self.area_at(address).ok_or(EFAULT)?;
        if !(if write { area.protection.write } else { area.protection.read }) {
            return Err(EFAULT);
        }
        // A private page can be written only if no other process uses its frame.
        let access = |frame: Frame| {
            if area.protection.write && (area.shared || frame.users() == 1) { Access::Write } else { Access::Read }
        };
        if let Some(old) = self.map.get(page) {
            if write && access(old.frame) != Access::Write {
                let frame = Frame::copy_of(old.frame).ok_or(ENOMEM)?;
                self.map.set(page, Mapping { frame, access: Access::Write })?;
                old.frame.release();
                return Ok(true);
            }
            // When the other process of a `fork` has ended, the neighbours have only one user again, too.
            let first = (page & !(AROUND * PAGE - 1)).max(start);
            let last = (page | (AROUND * PAGE - 1)).min(area.end - 1);
            self.map.change(first, last, |_, old| Some(Mapping { access: access(old.frame), ..old }));
            // A processor may fault once more for the old rights, on one host and not on the other. KVM's shadow page
            // tables hide such faults.
            return Ok(cpu::get().is_hardware());
        }
        match &area.backing {
            Backing::Zero => {
                // Programs access the neighbours soon, and a page fault costs more than a page.
                let first = (page & !(AROUND * PAGE - 1)).max(start);
                let last = (first + AROUND * PAGE).min(area.end);
                for at in (first..last).step_by(PAGE as usize) {
                    if at != page && self.map.get(at).is_some() {
                        continue;
                    }
                    match Frame::zeroed() {
                        Some(frame) => drop(self.map.set(at, Mapping { frame, access: access(frame) })?),
                        None if at > page => break,
                        None => return Err(ENOMEM),
                    }
                }
            }
            Backing::Pages(pages, first) => {
                let index = first + (page - start) / PAGE;
                if area.file.as_ref().is_some_and(|file| index * PAGE >= file.size()) {
                    return Err(ENXIO);
                }
                let frame = match (area.shared, pages.find(index)?) {
                    (true, old) => {
                        old.into_iter().for_each(Frame::release);
                        pages.find_to_map(index)?
                    }
                    (false, Some(old)) if write => {
                        let new = Frame::copy_of(old);
                        old.release();
                        new.ok_or(ENOMEM)?
                    }
                    (false, Some(frame)) => frame,
                    (false, None) => Frame::zeroed().ok_or(ENOMEM)?,
                };
                self.map.set(page, Mapping { frame, access: access(frame) })?;
                // Map the neighbours that need no disk access, too: a program needs them soon.
                let is_memory = area.shared && area.file.is_none();
                let size = area.file.as_ref().map_or(u64::MAX, |file| file.size());
                let from = (page & !(AROUND * PAGE - 1)).max(start);
                let to = (page | (AROUND * PAGE - 1)).min(area.end - 1);
                for at in (from..to).step_by(PAGE as usize) {
                    let index = first + (at - start) / PAGE;
                    if index * PAGE < size
                        && self.map.get(at).is_none()
                        && let Some(frame) = if is_memory {
                            pages.find_to_map(index).ok()
                        } else {
                            pages.find_in_memory(index, area.shared)
                        }
                    {
                        self.map.set(at, Mapping { frame, access: access(frame) })?;
                    }
                }
            }
        }
        Ok(false)
    }

    /// Makes all pages of a range present.
    pub fn populate(&mut self, start: u64, bytes: u64) -> Answer<()> {
        for page in (start..end_of(start, bytes)?).step_by(PAGE as usize) {
            self.fault(page, false)?;
        }
        Ok(())
    }

    /// Whether the page is mapped with the rights for this access.
    pub fn is_present(&self, address: u64, write: bool) -> bool {
        let needed = if write { Access::Write } else { Access::Read };
        self.map.get(address).is_some_and(|mapping| mapping.access >= needed)
    }

    /// The identity of a futex at this address. Its page must be present.
    pub fn futex_key(&self, address: u64) -> Answer<FutexKey> {
        let (_, area) = self.area_at(address).ok_or(EFAULT)?;
        if area.shared {
            Ok(FutexKey::Shared(self.map.get(address).ok_or(EFAULT)?.frame.0 + address % PAGE))
        } else {
            Ok(FutexKey::Private(self.map.root(), address))
        }
    }

    /// The highest free range of `bytes`, with `spare` more free bytes after it.
    pub fn find_room(&self, bytes: u64, spare: u64) -> Answer<u64> {
        let bytes = end_of(end_of(0, bytes)?, spare)?;
        let mut end = MAP_TOP;
        for (&start, area) in self.areas.range(MAP_BOTTOM..MAP_TOP).rev() {
            if end.saturating_sub(area.end) >= bytes {
                break;
            }
            end = end.min(start);
        }
        end.checked_sub(bytes).filter(|&start| start >= MAP_BOTTOM).ok_or(ENOMEM)
    }

    /// Maps an area and returns its address. `place`: the exact address, and whether existing areas there are replaced.
    /// With `None`, takes free space.
    pub fn map(&mut self, place: Option<(u64, bool)>, bytes: u64, area: Area) -> Answer {
        if bytes == 0 {
            return Err(EINVAL);
        }
        let length = end_of(0, bytes)?;
        let start = match place {
            None => self.find_room(length, 0)?,
            Some((start, replace)) => {
                if !start.is_multiple_of(PAGE) {
                    return Err(EINVAL);
                }
                if !page_map::is_program(start, length) {
                    return Err(ENOMEM);
                }
                if replace {
                    self.unmap(start, length)?;
                } else if !self.is_free(start, length) {
                    return Err(EEXIST);
                }
                start
            }
        };
        self.areas.insert(start, Area { end: start + length, ..area });
        self.merge(start);
        self.merge(start + length);
        Ok(start)
    }

    /// Whether nothing is mapped in this range, and a program may use it.
    pub fn is_free(&self, start: u64, bytes: u64) -> bool {
        let end = start.saturating_add(bytes);
        page_map::is_program(start, bytes)
            && self.areas.range(..end).next_back().is_none_or(|(_, area)| area.end <= start)
    }

    /// An anonymous area with this protection.
    pub fn anonymous(&self, protection: Protection) -> Area {
        let name = self.anonymous.clone();
        Area {
            end: 0,
            protection,
            shared: false,
            may_write: true,
            backing: Backing::Zero,
            code: Code::Program,
            name,
            file: None,
        }
    }

    /// Joins two areas that meet at `address` if they have the same properties. Some system calls accept only a single
    /// area.
    fn merge(&mut self, address: u64) {
        let Some((&below, area)) = self.areas.range(..address).next_back() else { return };
        let above = self.areas.get(&address).filter(|next| area.end == address && area.goes_on_in(below, next));
        let Some(end) = above.map(|next| next.end) else { return };
        self.areas.remove(&address);
        if let Some(area) = self.areas.get_mut(&below) {
            area.end = end;
        }
    }

    /// Splits the area that contains `address`, so that an area begins there.
    fn split(&mut self, address: u64) {
        let Some((start, area)) = self.area_at(address) else { return };
        if start == address {
            return;
        }
        let mut upper = area.clone();
        if let Backing::Pages(_, first) = &mut upper.backing {
            *first += (address - start) / PAGE;
        }
        self.areas.insert(address, upper);
        if let Some(lower) = self.areas.get_mut(&start) {
            lower.end = address;
        }
    }

    /// Removes all mappings in this range.
    pub fn unmap(&mut self, start: u64, bytes: u64) -> Answer<()> {
        let end = end_of(start, bytes)?;
        if !start.is_multiple_of(PAGE) || bytes == 0 {
            return Err(EINVAL);
        }
        self.split(start);
        self.split(end);
        let gone: Vec<u64> = self.areas.range(start..end).map(|(&start, _)| start).collect();
        let mut any = false;
        for at in gone {
            if let Some(area) = self.areas.remove(&at) {
                any |= self.drop_pages(at, area.end);
            }
        }
        if any {
            self.map.enter();
        }
        Ok(())
    }

    /// Releases the pages in this range. Returns whether there were any.
    fn drop_pages(&self, start: u64, end: u64) -> bool {
        let mut any = false;
        self.map.change(start, end, |_, old| {
            old.frame.release();
            any = true;
            None
        });
        any
    }

    /// Whether areas cover the whole range.
    pub fn is_covered(&self, start: u64, bytes: u64) -> bool {
        let end = start.saturating_add(bytes);
        let mut at = start;
        while at < end {
            let Some((_, area)) = self.area_at(at) else { return false };
            at = area.end;
        }
        true
    }

    /// `madvise(MADV_DONTNEED)`: drops the written contents.
    pub fn forget(&mut self, start: u64, bytes: u64) -> Answer<()> {
        if self.drop_pages(start, end_of(start, bytes)?) {
            self.map.enter();
        }
        Ok(())
    }

    /// Changes the protection of the whole range. Fails with ENOMEM, and changes nothing, if parts of it are not
    /// mapped.
    pub fn protect(&mut self, start: u64, bytes: u64, protection: Protection) -> Answer<()> {
        let end = end_of(start, bytes)?;
        if !start.is_multiple_of(PAGE) {
            return Err(EINVAL);
        }
        if !self.is_covered(start, end - start) {
            return Err(ENOMEM);
        }
        let first = self.area_at(start).map_or(start, |(first, _)| first);
        if protection.write && self.areas.range(first..end).any(|(_, area)| !area.may_write) {
            return Err(EACCES);
        }
        self.split(start);
        self.split(end);
        let mut fewer = false;
        for area in self.areas.range_mut(start..end).map(|(_, area)| area) {
            fewer |= area.protection.write && !protection.write || area.protection.read && !protection.read;
            area.protection = protection;
        }
        let inside: Vec<u64> = self.areas.range(start..end).map(|(&at, _)| at).collect();
        inside.into_iter().chain([end]).for_each(|at| self.merge(at));
        if fewer {
            // Pages only lose rights here. They get new rights at the next page fault.
            let most = match protection {
                Protection { write: true, .. } => Access::Write,
                Protection { read: true, .. } => Access::Read,
                _ => Access::None,
            };
            self.map.change(start, end, |_, old| Some(Mapping { access: old.access.min(most), ..old }));
            self.map.enter();
        }
        Ok(())
    }

    /// Sets the start of the heap.
    pub fn set_brk_start(&mut self, start: u64) {
        self.brk = start..start;
    }

    /// Moves the end of the heap if there is room. Returns the end.
    pub fn set_brk(&mut self, end: u64) -> u64 {
        let page_up = |address: u64| address.next_multiple_of(PAGE);
        let (old, start) = (self.brk.end, self.brk.start);
        if end < start || end > page_map::HIGHEST {
            return old;
        }
        if page_up(end) < page_up(old) {
            if self.unmap(page_up(end), page_up(old) - page_up(end)).is_err() {
                return old;
            }
        } else if page_up(end) > page_up(old) {
            let (from, bytes) = (page_up(old), page_up(end) - page_up(old));
            if !self.is_free(from, bytes) {
                return old;
            }
            let below = self.areas.range(..from).next_back().map(|(&at, area)| (at, area.end));
            match below {
                // Extend the existing area, so that the heap is one area.
                Some((at, end)) if end == from && at >= start => {
                    if let Some(area) = self.areas.get_mut(&at) {
                        area.end += bytes;
                    }
                }
                _ => {
                    let heap = Area { name: Rc::from(*b"[heap]"), ..self.anonymous(Protection::READ_WRITE) };
                    if self.map(Some((from, false)), bytes, heap).is_err() {
                        return old;
                    }
                }
            }
        }
        self.brk.end = end;
        end
    }

    /// `mremap`: changes the length from `old_bytes` to `bytes`. May move the mapping if `may_move`, or moves it to
    /// `to`.
    pub fn remap(&mut self, start: u64, old_bytes: u64, bytes: u64, may_move: bool, to: Option<u64>) -> Answer {
        let (old_end, length) = (end_of(start, old_bytes)?, end_of(0, bytes)?);
        if length == 0 || !start.is_multiple_of(PAGE) {
            return Err(EINVAL);
        }
        let (_, area) = self.area_at(start).ok_or(EFAULT)?;
        if area.end < old_end {
            return Err(EFAULT);
        }
        let old_length = old_end - start;
        if to.is_none() {
            if length <= old_length {
                if length < old_length {
                    self.unmap(start + length, old_length - length)?;
                }
                return Ok(start);
            }
            if area.end == old_end && self.is_free(old_end, length - old_length) {
                let (at, _) = self.area_at(start).ok_or(EFAULT)?;
                if let Some(area) = self.areas.get_mut(&at) {
                    area.end = start + length;
                }
                return Ok(start);
            }
            if !may_move {
                return Err(ENOMEM);
            }
        }
        self.split(start);
        self.split(old_end);
        let area = self.areas.get(&start).ok_or(EFAULT)?.clone();
        let new = self.map(to.map(|to| (to, true)), length, area)?;
        let mut moved = Vec::new();
        self.map.change(start, start + old_length.min(length), |at, old| {
            moved.push((at - start, old));
            None
        });
        for (offset, mapping) in moved {
            self.map.set(new + offset, mapping)?;
        }
        self.unmap(start, old_length)?;
        self.map.enter();
        Ok(new)
    }

    /// Copies the address space for a new process. The pages are shared until either process writes them.
    pub fn fork(&self) -> Answer<Self> {
        let new = Memory {
            map: PageMap::new()?,
            areas: self.areas.clone(),
            brk: self.brk.clone(),
            anonymous: self.anonymous.clone(),
        };
        let mut result = Ok(());
        // Shared areas need no copy: page faults of the child find their pages.
        for (&start, area) in self.areas.iter().filter(|(_, area)| !area.shared) {
            self.map.change(start, area.end, |at, old| {
                let both = Mapping { access: old.access.min(Access::Read), ..old };
                if result.is_ok() {
                    old.frame.share();
                    result = new.map.set(at, both).map(|_| ()).inspect_err(|_| old.frame.release());
                }
                Some(both)
            });
        }
        self.map.enter();
        result.map(|()| new)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        for (&start, area) in &self.areas {
            self.drop_pages(start, area.end);
        }
    }
}
