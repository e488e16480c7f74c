//! Memory. This file has the address spaces, and the changes of their areas.

mod area;
pub mod disk_use;
pub mod fallible;
pub mod fault;
pub mod frames;
pub mod heap;
pub mod images;
pub mod injection;
pub mod kernel_map;
pub mod mapped_cache;
pub mod page_map;
pub mod pages;
mod sample;
mod shared_code;
mod shown;
pub mod tripwires;
pub mod usage;
pub mod user;
mod window;
mod zone;

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::RefCell;
use core::ops::Range;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::safepoint;
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EACCES, EAGAIN, EEXIST, EFAULT, EINVAL, ENOMEM, EPERM};
use crate::memory::frames::PAGE;
use crate::memory::page_map::{Access, Mapping, PageMap};
use crate::memory::pages::Pages;

pub use area::{Area, Backing, Code, MappedFile, Protection, Traits};
pub use frames::is_short;

/// The identity of a futex.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FutexKey {
    /// The address of the [`Pages`], and the offset in them: the same for all processes that share the memory.
    Shared(u64, u64),
    /// The page map, and the virtual address.
    Private(u64, u64),
}

/// The running process's resource limits, in bytes.
#[derive(Clone, Copy)]
pub struct Limits {
    /// `RLIMIT_STACK`
    pub stack: u64,
    /// `RLIMIT_AS`
    pub addresses: u64,
    /// `RLIMIT_DATA`
    pub data: u64,
    /// `RLIMIT_MEMLOCK`, or no limit for a privileged process.
    pub locked: u64,
}

/// The most areas of an address space.
pub static MOST_AREAS: AtomicU64 = AtomicU64::new(262_144);
/// Bytes that stay unmapped below a stack, so that it does not overflow into other memory.
pub const STACK_GUARD: u64 = 1 << 20;
/// The farthest that code can be from its stubs.
const STUBS_REACH: u64 = 2 << 30;

/// An address space.
#[derive(Debug)]
pub struct Memory {
    map: PageMap,
    areas: BTreeMap<u64, Area>,
    /// The heap of `brk`.
    brk: Range<u64>,
    /// `mmap` allocates from here downwards.
    top: u64,
    /// Where the last search for room has ended, and the size of the largest gap above that.
    searched: (u64, u64),
    /// The empty name, which all anonymous areas share.
    anonymous: Rc<[u8]>,
    /// `mlockall(MCL_FUTURE)`: new areas are locked. The value says whether their pages are mapped at once.
    pub locks_new: Option<bool>,
    /// It has code that cannot be replayed. This lasts as long as it, or a copy of it.
    pub unchecked: Option<Rc<dyn Any>>,
    /// How often a page of its generated code was kept under watch after a check.
    pub watches: u32,
    /// Such pages, and that of their caller. They lose their right to execute when the caller runs again.
    pub watched_call: Option<(Range<u64>, u64)>,
    /// Which of its pages fault only to pass a safepoint.
    pub tripwires: tripwires::Tripwires,
}

/// The current address space.
static CURRENT: Single<Option<Rc<RefCell<Memory>>>> = Single::new(None);
/// The address spaces that have run, by their page maps.
static SPACES: Single<BTreeMap<u64, Weak<RefCell<Memory>>>> = Single::new(BTreeMap::new());
static LIMITS: Single<Option<fn() -> Limits>> = Single::new(None);

/// Takes over the RAM. `reclaim` releases cached pages when memory gets short, and `limits` returns those of the
/// running process.
pub fn init(reclaim: fn() -> bool, limits: fn() -> Limits) {
    frames::init(page_map::init(), reclaim);
    lockstep_virtio::set_address_mask(frames::DIRECT_MAP_BYTES - 1);
    lockstep_runtime::memory::hand_over(&heap::Heap);
    *LIMITS.borrow_mut() = Some(limits);
}

/// The running process's limits.
pub fn limits() -> Limits {
    let limits = LIMITS.borrow_mut().expect("`init` was called");
    limits()
}

/// The running thread's address space.
pub fn current() -> Rc<RefCell<Memory>> {
    CURRENT.borrow_mut().clone().expect("a thread runs")
}

/// Switches to an address space, unless it is the current one.
pub fn enter(memory: &Rc<RefCell<Memory>>) {
    let old = CURRENT.borrow_mut().replace(memory.clone());
    if old.as_ref().is_none_or(|old| !Rc::ptr_eq(old, memory)) {
        let map = &memory.borrow().map;
        map.enter();
        SPACES.borrow_mut().entry(map.root()).or_insert_with(|| Rc::downgrade(memory));
    }
}

/// Drops the address space of a process that has ended. The current one lives until another process runs, which may be
/// never, so its pages are freed now if they are worth a flush.
pub fn release(memory: Rc<RefCell<Memory>>) {
    const MIN_BYTES: u64 = 8 << 20;
    let is_only_current = Rc::strong_count(&memory) == 2 && Rc::ptr_eq(&memory, &current());
    if is_only_current && memory.borrow().resident().0 * PAGE >= MIN_BYTES {
        let mut memory = memory.borrow_mut();
        if memory.unmap(0, page_map::HIGHEST).is_err() {
            memory.forget(&(0..page_map::HIGHEST));
        }
    }
}

/// The address spaces that have run.
fn spaces() -> Vec<Rc<RefCell<Memory>>> {
    SPACES.borrow_mut().values().filter_map(Weak::upgrade).collect()
}

/// Unmaps pages of files from all address spaces. `which` gets an area and its pages, and returns the range of pages to
/// unmap. `copies`: also the private copies of these pages.
fn unmap_everywhere(copies: bool, which: impl Fn(&Area, &Pages) -> Option<Range<u64>>) {
    for memory in spaces().iter().filter_map(|memory| memory.try_borrow().ok()) {
        let mut changed = false;
        for (start, area) in memory.areas() {
            safepoint();
            let Backing::Pages(pages, first) = &area.backing else { continue };
            let Some(range) = which(area, pages) else { continue };
            let address = |index: u64| start + index.saturating_sub(*first).min((area.end - start) / PAGE) * PAGE;
            changed |= memory.map.change(address(range.start)..address(range.end), |at, old| {
                let is_gone = copies || area.shared || pages.has_frame(first + (at - start) / PAGE, old.frame);
                if is_gone {
                    old.frame.release();
                }
                (!is_gone).then_some(old)
            });
        }
        if changed {
            memory.map.flush();
        }
    }
}

/// Unmaps all pages that can be read from a disk again, so that the page cache can free them. No system call may be
/// using a program's memory.
pub fn unmap_stored_pages() {
    let has_disk = |pages: &Pages| pages.is_stored() || pages.has_frames_to_spill() && pages.can_spill();
    unmap_everywhere(false, |area, pages| (has_disk(pages) && !area.traits.locked).then_some(0..u64::MAX));
}

/// The end of a range whose length is rounded up to pages.
pub fn end_of(start: u64, bytes: u64) -> Answer<u64> {
    let bytes = bytes.checked_next_multiple_of(PAGE).ok_or(ENOMEM)?;
    start.checked_add(bytes).ok_or(ENOMEM)
}

impl Memory {
    /// An empty address space in which `mmap` allocates below `top`.
    pub fn new(top: u64) -> Answer<Self> {
        Ok(Memory {
            map: PageMap::new()?,
            areas: BTreeMap::new(),
            brk: 0..0,
            top,
            searched: (top, 0),
            anonymous: Rc::from(*b""),
            locks_new: None,
            unchecked: None,
            watches: 0,
            watched_call: None,
            tripwires: Default::default(),
        })
    }

    /// All areas, by address.
    pub fn areas(&self) -> impl Iterator<Item = (u64, &Area)> {
        self.areas.iter().map(|(&start, area)| (start, area))
    }

    /// The areas that overlap a range, by address.
    pub fn areas_in(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, &Area)> + use<'_> {
        let first = self.area_at(range.start).filter(|_| !range.is_empty()).map_or(range.start, |(first, _)| first);
        self.areas.range(first..range.end.max(first)).map(|(&start, area)| (start, area))
    }

    /// The area that contains this address, and its start.
    pub fn area_at(&self, address: u64) -> Option<(u64, &Area)> {
        let (&start, area) = self.areas.range(..=address).next_back()?;
        (address < area.end).then_some((start, area))
    }

    /// The frame that is mapped at this address.
    pub fn frame_at(&self, address: u64) -> Option<frames::Frame> {
        self.map.get(address).map(|mapping| mapping.frame)
    }

    /// The physical address of its top page table.
    pub fn page_map(&self) -> u64 {
        self.map.root()
    }

    /// Whose code is at this address.
    pub fn code_at(&self, address: u64) -> Code {
        self.area_at(address).map_or(Code::Program, |(_, area)| area.code)
    }

    /// The identity of a futex at this address.
    pub fn futex_key(&self, address: u64) -> Answer<FutexKey> {
        let (start, area) = self.area_at(address).ok_or(EFAULT)?;
        Ok(match &area.backing {
            Backing::Pages(pages, _) if area.shared => {
                FutexKey::Shared(Rc::as_ptr(pages) as u64, area.file_offset() + (address - start))
            }
            _ => FutexKey::Private(self.map.root(), address),
        })
    }

    /// Whether nothing is mapped in this range, and a program may use it.
    pub fn is_free(&self, start: u64, bytes: u64) -> bool {
        page_map::is_program(start, bytes) && self.areas_in(&(start..start + bytes)).next().is_none()
    }

    /// Whether areas cover the whole range.
    pub fn is_covered(&self, range: &Range<u64>) -> bool {
        let follows = |end, (start, area): (u64, &Area)| (start <= end).then_some(area.end);
        self.areas_in(range).try_fold(range.start, follows).is_some_and(|end| end >= range.end)
    }

    /// The highest free range of `bytes` that ends at `top` or below, and the size of the largest gap above it.
    fn search(&self, bytes: u64, top: u64) -> Answer<(u64, u64)> {
        let mut largest = 0;
        for part in page_map::PROGRAM.iter().filter(|part| part.start < top) {
            let mut end = part.end.min(top);
            let areas = self.areas.range(part.start..end).rev().map(|(&start, area)| {
                (start.saturating_sub(if area.traits.grows_down { STACK_GUARD } else { 0 }), area.end)
            });
            for (start, gap_start) in areas.chain([(0, part.start)]) {
                safepoint();
                if end.saturating_sub(gap_start) >= bytes {
                    return Ok((end - bytes, largest));
                }
                largest = largest.max(end.saturating_sub(gap_start));
                end = end.min(start);
            }
        }
        Err(ENOMEM)
    }

    /// The start of the highest free range of `bytes` that ends at `top` or below.
    pub fn find_room_below(&self, bytes: u64, top: u64) -> Answer {
        self.search(end_of(0, bytes)?, top).map(|(start, _)| start)
    }

    /// The start of the highest free range of `bytes` for `mmap`.
    pub fn find_room(&mut self, bytes: u64) -> Answer {
        let bytes = end_of(0, bytes)?;
        let (from, above) = if bytes > self.searched.1 { self.searched } else { (self.top, 0) };
        let (start, largest) = self.search(bytes, from)?;
        self.searched = (start + bytes, above.max(largest));
        Ok(start)
    }

    fn has_room_for(&self, areas: u64) -> bool {
        self.areas.len() as u64 + areas <= MOST_AREAS.load(Relaxed)
    }

    /// Fails if a part of the range is sealed.
    fn permit_change(&self, range: &Range<u64>) -> Answer<()> {
        if self.areas_in(range).any(|(_, area)| area.traits.sealed) { Err(EPERM) } else { Ok(()) }
    }

    /// Checks that the limits allow `bytes` more in an area like this one.
    fn admit(&self, area: &Area, bytes: u64) -> Answer<()> {
        let limits = limits();
        if area.traits.locked && self.exceeds(limits.locked, bytes, |area| area.traits.locked) {
            return Err(EAGAIN);
        }
        let is_too_large = self.exceeds(limits.addresses, bytes, |_| true)
            || area.is_data() && self.exceeds(limits.data, bytes, Area::is_data);
        if is_too_large { Err(ENOMEM) } else { Ok(()) }
    }

    /// Whether the areas that `count` and `more` bytes exceed a limit.
    pub fn exceeds(&self, limit: u64, more: u64, count: impl Fn(&Area) -> bool) -> bool {
        limit != u64::MAX && self.bytes_in(&(0..u64::MAX), count).saturating_add(more) > limit
    }

    /// The bytes of a range that are in areas that `count`.
    pub fn bytes_in(&self, range: &Range<u64>, count: impl Fn(&Area) -> bool) -> u64 {
        let areas = self.areas_in(range).inspect(|_| safepoint()).filter(|(_, area)| count(area));
        areas.map(|(start, area)| area.end.min(range.end) - start.max(range.start)).sum()
    }

    /// Maps an area and returns its address. `place`: the exact address, and whether existing areas there are replaced.
    /// With `None`, takes free space.
    pub fn map(&mut self, place: Option<(u64, bool)>, bytes: u64, area: Area) -> Answer {
        let length = end_of(0, bytes)?;
        let (start, replace) = match place {
            Some(place) => place,
            None => (self.find_room(length)?, false),
        };
        if length == 0 || !start.is_multiple_of(PAGE) {
            return Err(EINVAL);
        }
        let is_in_range = start >= page_map::LOWEST && start.saturating_add(length) <= page_map::HIGHEST;
        if !replace && is_in_range && !page_map::is_program(start, length) {
            return Err(EEXIST); // The kernel is there.
        }
        if !page_map::is_program(start, length) || !self.has_room_for(1) {
            return Err(ENOMEM);
        }
        let replaced = self.bytes_in(&(start..start + length), |_| true);
        if replaced > 0 && !replace {
            return Err(EEXIST);
        }
        self.admit(&area, length - replaced)?;
        if replaced > 0 {
            self.unmap(start, length)?;
            if !self.is_free(start, length) {
                return Err(ENOMEM); // Stubs that are still in use.
            }
        }
        self.insert(start, Area { end: start + length, ..area });
        Ok(start)
    }

    fn insert(&mut self, start: u64, area: Area) {
        let end = area.end;
        self.tripwires.note_area(&area);
        if let Backing::Pages(pages, _) = &area.backing {
            pages.code.note_area(start..end);
        }
        self.areas.insert(start, area);
        self.merge(start);
        self.merge(end);
    }

    /// An anonymous area with this protection.
    pub fn anonymous(&self, protection: Protection) -> Area {
        Area {
            end: 0,
            protection,
            shared: false,
            may_write: true,
            backing: Backing::Zero,
            code: Code::Program,
            traits: Traits { locked: self.locks_new.is_some(), ..Traits::default() },
            name: self.anonymous.clone(),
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

    /// Splits the areas at both ends of a range. The program knows nothing of stubs, and their pages must never fault,
    /// so they are left out.
    fn isolate(&mut self, range: &Range<u64>) -> Answer<()> {
        for address in [range.start, range.end] {
            let Some((start, area)) = self.area_at(address) else { continue };
            if start != address && area.code != Code::Stubs {
                if !self.has_room_for(1) {
                    return Err(ENOMEM);
                }
                self.areas.insert(address, area.tail(address - start));
                self.areas.entry(start).and_modify(|lower| lower.end = address);
            }
        }
        Ok(())
    }

    /// The start of the last area that begins in a range, except stubs.
    fn last_in(&self, range: Range<u64>) -> Option<u64> {
        self.areas.range(range).rfind(|(_, area)| area.code != Code::Stubs).map(|(&start, _)| start)
    }

    /// Changes the areas in a range, and the rights of their pages with them.
    pub fn update(&mut self, range: &Range<u64>, change: impl Fn(&mut Area)) -> Answer<()> {
        self.isolate(range)?;
        let (mut next, mut changed) = (range.start, false);
        while let Some((&start, area)) = self.areas.range_mut(next..range.end).find(|(_, it)| it.code != Code::Stubs) {
            next = area.end;
            let before = area.protection;
            change(area);
            self.tripwires.note_area(area);
            if area.protection != before {
                changed |= self.map.change(start..area.end, |at, old| Some(area.reprotected(start, at, old)));
            }
            self.merge(start);
        }
        self.merge(range.end);
        if changed {
            self.map.flush();
        }
        Ok(())
    }

    /// Removes all mappings in this range. Stubs go with the last area of their file.
    pub fn unmap(&mut self, start: u64, bytes: u64) -> Answer<()> {
        let end = end_of(start, bytes).ok().filter(|&end| end <= page_map::HIGHEST).ok_or(EINVAL)?;
        if !start.is_multiple_of(PAGE) || bytes == 0 {
            return Err(EINVAL);
        }
        self.permit_change(&(start..end))?;
        self.isolate(&(start..end))?;
        let (mut unused_stubs, mut changed) = (None, false);
        while let Some(at) = unused_stubs.take().or_else(|| self.last_in(start..end)) {
            let Some(area) = self.areas.remove(&at) else { continue };
            let gap_start = self.areas.range(..at).next_back().map_or(0, |(_, below)| below.end);
            let gap_end = self.areas.range(at..).next().map_or(u64::MAX, |(&above, _)| above);
            changed |= self.map.clear(page_map::extend_to_tables(at..area.end, gap_start..gap_end));
            self.searched.0 = self.searched.0.max(gap_end.min(self.top));
            if let Code::Rewritten(stubs) = area.code
                && self.code_at(stubs) == Code::Stubs
                && !self
                    .areas
                    .range(stubs.saturating_sub(STUBS_REACH)..stubs)
                    .rev()
                    .any(|(_, near)| near.code == area.code)
            {
                unused_stubs = Some(stubs);
            }
        }
        if changed {
            self.map.flush();
        }
        Ok(())
    }

    /// `madvise(MADV_DONTNEED)`: drops the written contents.
    pub fn forget(&mut self, range: &Range<u64>) {
        let areas = self.areas_in(range).filter(|(_, area)| area.code != Code::Stubs);
        let clear = |(start, area): (u64, &Area)| self.map.clear(start.max(range.start)..area.end.min(range.end));
        if areas.map(clear).fold(false, |any, changed| any | changed) {
            self.map.flush();
        }
    }

    /// Changes the protection of the whole range. Fails with ENOMEM, and changes nothing, if parts of it are not
    /// mapped.
    pub fn protect(&mut self, range: &Range<u64>, protection: Protection) -> Answer<()> {
        if !self.is_covered(range) {
            return Err(ENOMEM);
        }
        self.permit_change(range)?;
        if protection.write {
            if self.areas_in(range).any(|(_, area)| !area.may_write) {
                return Err(EACCES);
            }
            let new = self.bytes_in(range, |area| !area.protection.write && !area.shared && !area.traits.grows_down);
            if new > 0 && self.exceeds(limits().data, new, Area::is_data) {
                return Err(ENOMEM);
            }
        }
        self.update(range, |area| area.protection = protection)
    }

    /// Sets the start of the heap.
    pub fn set_brk_start(&mut self, start: u64) {
        self.brk = start..start;
    }

    /// Moves the end of the heap if there is room. Returns the end.
    pub fn set_brk(&mut self, end: u64) -> u64 {
        if (self.brk.start..=page_map::HIGHEST).contains(&end) {
            let (old, new) = (self.brk.end.next_multiple_of(PAGE), end.next_multiple_of(PAGE));
            let is_moved = if new > old {
                let heap = Area { name: Rc::from(*b"[heap]"), ..self.anonymous(Protection::READ_WRITE) };
                (new - old) / PAGE <= frames::usage().1 && self.map(Some((old, false)), new - old, heap).is_ok()
            } else {
                new == old || self.unmap(new, old - new).is_ok()
            };
            if is_moved {
                self.brk.end = end;
            }
        }
        self.brk.end
    }

    /// What `mremap` is to move: the area's part from the start of `old` on. An empty range asks for a second mapping.
    fn part_to_remap(&self, old: &Range<u64>) -> Answer<Area> {
        let fits = |(_, area): &(u64, &Area)| old.end <= area.end && area.code != Code::Stubs;
        let (start, area) = self.area_at(old.start).filter(fits).ok_or(EFAULT)?;
        self.permit_change(&(old.start..old.start + 1))?;
        if old.is_empty() && !area.shared { Err(EINVAL) } else { Ok(area.tail(old.start - start)) }
    }

    /// `mremap` in place. Returns false if the addresses after the mapping are in use.
    pub fn resize(&mut self, old: &Range<u64>, length: u64) -> Answer<bool> {
        let old_length = old.end - old.start;
        self.area_at(old.start).ok_or(EFAULT)?;
        if length < old_length {
            self.unmap(old.start + length, old_length - length)?;
        } else if length > old_length {
            let area = self.part_to_remap(old)?;
            if !self.is_free(old.end, length - old_length) {
                return Ok(false);
            }
            self.map(Some((old.end, false)), length - old_length, area.tail(old_length))?;
        }
        Ok(true)
    }

    /// `mremap` to the address `to`, or to free space. `keeps_old`: the old range stays mapped, without its pages.
    pub fn relocate(&mut self, old: &Range<u64>, length: u64, to: Option<u64>, keeps_old: bool) -> Answer {
        let old_length = old.end - old.start;
        let moved = old.start..old.start + old_length.min(length);
        let area = self.part_to_remap(&moved)?;
        self.permit_change(old)?;
        self.admit(&area, if keeps_old { length } else { length.saturating_sub(old_length) })?;
        let new = to.map_or_else(|| self.find_room(length), Ok)?;
        if !page_map::is_program(new, length) || new < old.end && old.start < new + length {
            return Err(EINVAL);
        }
        self.unmap(new, length)?;
        if !self.is_free(new, length) || !self.has_room_for(4) {
            return Err(ENOMEM);
        }
        let mut prepared = Ok(());
        self.map.each(moved.clone(), |at, _| prepared = prepared.and_then(|()| self.map.prepare(at - old.start + new)));
        if let Err(error) = prepared {
            // Tables are freed with an area.
            self.insert(new, Area { end: new + length, ..area });
            return self.unmap(new, length).and(Err(error));
        }
        let place = |at: u64, mapping| self.map.set(at - old.start + new, mapping).expect("its tables exist");
        if self.map.change(moved, |at, mapping| (place(at, mapping), None).1) {
            self.map.flush();
        }
        self.insert(new, Area { end: new + length, ..area });
        if !keeps_old && old_length > 0 {
            self.unmap(old.start, old_length)?;
        }
        Ok(new)
    }

    /// `remap_file_pages`: makes a range of a shared area show its file from page `first` on.
    pub fn rearrange(&mut self, range: &Range<u64>, first: u64) -> Answer {
        let same = |area: &Area, pages: &Rc<Pages>| {
            area.shared && matches!(&area.backing, Backing::Pages(own, _) if Rc::ptr_eq(own, pages))
        };
        let mut area = self.area_at(range.start).ok_or(EINVAL)?.1.clone();
        match &mut area.backing {
            Backing::Pages(pages, old) if self.bytes_in(range, |area| same(area, pages)) == range.end - range.start => {
                *old = first;
            }
            _ => return Err(EINVAL),
        }
        self.map(Some((range.start, true)), range.end - range.start, area).map(|_| 0)
    }

    /// Copies the address space for a new process. Most pages are shared until either process writes them.
    pub fn fork(&self) -> Answer<Self> {
        // Both write to the top of the stack and to small data at once. A copy costs less than their two faults.
        let is_written_soon = |start: u64, area: &Area, at: u64| {
            area.end - if area.traits.grows_down { at } else { start } <= fault::SMALL_DATA * PAGE
        };
        let mut copies_left = 4 * fault::SMALL_DATA;
        let mut new = Memory::new(self.top)?;
        (new.brk, new.anonymous, new.unchecked) = (self.brk.clone(), self.anonymous.clone(), self.unchecked.clone());
        new.watches = self.watches;
        new.tripwires = self.tripwires.inherited();
        let (mut result, mut changed) = (Ok(()), false);
        for (start, area) in self.areas().filter(|(_, area)| !area.traits.not_inherited) {
            if is_short() {
                result = Err(ENOMEM);
                break;
            }
            new.areas.insert(start, Area { traits: Traits { locked: false, ..area.traits }, ..area.clone() });
            // Shared areas need no copy: page faults of the child find their pages.
            if area.shared || area.traits.wiped_in_child {
                continue;
            }
            changed |= self.map.change(start..area.end, |at, old| {
                if old.access == Access::Write
                    && copies_left > 0
                    && is_written_soon(start, area, at)
                    && let Some(frame) = frames::Frame::copy_of(old.frame)
                {
                    copies_left -= 1;
                    result = new.map.set(at, Mapping { frame, ..old }).and(result);
                    return Some(old);
                }
                let both = Mapping { access: old.access.min(Access::Read), ..old };
                result = result.and_then(|()| new.map.set(at, Mapping { frame: old.frame.share(), ..both }));
                Some(both)
            });
        }
        if changed {
            self.map.flush();
        }
        result.map(|()| new)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        SPACES.borrow_mut().remove(&self.map.root());
    }
}
