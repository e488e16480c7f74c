//! What a stub has mapped of one address space of the guest: the counterpart of KVM's shadow page tables.
//!
//! It is a TLB. It may lack any page, and any right to one. It keeps a page after the guest has changed its entry, but
//! only until a flush. The guest writes its page tables natively, so a flush compares them with copies.
//!
//! Changes become system calls, which the stub makes before it runs the guest again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use nix::libc;

use super::paging::{ADDRESS, AddressSpace, Intent, LARGE, LARGE_PAGE};
use super::physical::{Frame, Physical, Source};
use super::storm::REGION_FAULTS;
use super::stub::layout::{Call, MAPPABLE, OWN};
use crate::machine::safepoint::PAGE;

const PAGES: usize = (LARGE_PAGE / PAGE) as usize;

/// The rights to a page, as `mmap` takes them. 0: it is not mapped.
type Rights = u8;
const READ: Rights = libc::PROT_READ as Rights;
const WRITE: Rights = libc::PROT_WRITE as Rights;
const EXECUTE: Rights = libc::PROT_EXEC as Rights;

/// The runs of pages that a fault maps besides its own. One costs about a tenth of a fault.
const RUNS_AHEAD: usize = 12;
/// The longest run of a program's RAM that gets the host's page table entries at once.
const MOST_POPULATED: usize = 32;
/// While writes are logged: the most pages that count as written because a guest writes those before them.
const MOST_WRITTEN_AHEAD: usize = 64;

/// The pages below one entry of level 2.
struct Region {
    /// Its first address.
    start: u64,
    /// That entry, with the rights of those above it.
    level2: u64,
    /// A copy of the table of level 1; empty for a large page.
    entries: Vec<u64>,
    rights: [Rights; PAGES],
    /// No page outside of these is mapped.
    mapped: Range<usize>,
    /// Some page may be writable.
    is_writable: bool,
    /// Its faults in [storms](super::storm), since it was protected or opened.
    storm_faults: u8,
}

/// The table of level 1 below an entry. `None`: there is no memory for it.
fn table(memory: &Physical, level2: u64) -> Option<*const u64> {
    memory.frame(level2 & ADDRESS).map(|frame| frame.as_ptr().cast())
}

fn copy_of_table(memory: &Physical, level2: u64) -> Vec<u64> {
    let mut entries = vec![0; if level2 & LARGE == 0 { PAGES } else { 0 }];
    memory.read(level2 & ADDRESS, zerocopy::IntoBytes::as_mut_bytes(&mut entries[..]));
    entries
}

/// The longest range around `index` whose other indices all pass a test.
fn run_around(index: usize, passes: impl Fn(usize) -> bool) -> Range<usize> {
    index - (0..index).rev().take_while(|&it| passes(it)).count()
        ..index + 1 + (index + 1..PAGES).take_while(|&it| passes(it)).count()
}

impl Region {
    fn new(memory: &Physical, start: u64, level2: u64) -> Self {
        let entries = copy_of_table(memory, level2);
        Region { start, level2, entries, rights: [0; PAGES], mapped: 0..0, is_writable: false, storm_faults: 0 }
    }

    fn address(&self, index: usize) -> u64 {
        self.start + index as u64 * PAGE
    }

    /// The frame of a page, and the rights that the guest has to it. `None`: a stub cannot have the page.
    fn page(&self, memory: &Physical, space: AddressSpace, index: usize) -> Option<(Frame, Rights)> {
        let address = self.address(index);
        let mapping = space.page(self.level2, index, || self.entries[index])?;
        let frame = memory.frame(mapping.address).filter(|_| MAPPABLE.contains(&address) && !OWN.contains(&address))?;
        let write = if mapping.may_write && frame.is_writable { WRITE } else { 0 };
        Some((frame, READ | write | if mapping.may_execute { EXECUTE } else { 0 }))
    }

    fn set_rights(&mut self, pages: Range<usize>, rights: Rights) {
        self.rights[pages.clone()].fill(rights);
        self.is_writable |= rights & WRITE != 0;
        if rights != 0 {
            let known = if self.mapped.is_empty() { pages.clone() } else { self.mapped.clone() };
            self.mapped = known.start.min(pages.start)..known.end.max(pages.end);
        }
    }

    /// Gives mapped pages other rights, or unmaps them.
    fn change(&mut self, pages: Range<usize>, rights: Rights, calls: &mut Vec<Call>) {
        let number = if rights == 0 { libc::SYS_munmap } else { libc::SYS_mprotect };
        calls.push([number as u64, self.address(pages.start), pages.len() as u64 * PAGE, rights.into(), 0, 0, 0]);
        self.set_rights(pages, rights);
    }

    /// Changes the rights of the mapped pages to these, with few calls.
    fn change_all(&mut self, wanted: &[Rights; PAGES], calls: &mut Vec<Call>) {
        let mut index = self.mapped.start;
        while let Some(first) = (index..self.mapped.end).find(|&it| wanted[it] != self.rights[it]) {
            // The stub's own pages must stay.
            let joins = |it: &usize| wanted[*it] == wanted[first] && !OWN.contains(&self.address(*it));
            let alike = first..first + (first..self.mapped.end).take_while(joins).count();
            index = alike.rev().find(|&it| wanted[it] != self.rights[it]).unwrap_or(first) + 1;
            self.change(first..index, wanted[first], calls);
        }
    }

    /// Whether the guest's tables still have the mapped pages as they were.
    fn is_current(&self, memory: &Physical, level2: u64) -> bool {
        if level2 != self.level2 || level2 & LARGE != 0 {
            return level2 == self.level2;
        }
        let known = &self.entries[self.mapped.clone()];
        // SAFETY: the table is a page of guest memory, and has as many entries as its copy.
        table(memory, level2).is_some_and(|table| unsafe {
            libc::memcmp(table.add(self.mapped.start).cast(), known.as_ptr().cast(), size_of_val(known)) == 0
        })
    }

    /// Takes the guest's tables as they are now. Unmaps the pages that have another frame, and adjusts the others' rights.
    fn update(&mut self, memory: &Physical, space: AddressSpace, level2: u64, calls: &mut Vec<Call>) {
        let level2_before = std::mem::replace(&mut self.level2, level2);
        let before = std::mem::replace(&mut self.entries, copy_of_table(memory, level2));
        let mut wanted = self.rights;
        for index in self.mapped.clone().filter(|&index| self.rights[index] != 0) {
            if level2 == level2_before && before.get(index) == self.entries.get(index) {
                continue;
            }
            let address = |level2, entries: &[u64]| space.page(level2, index, || entries[index]).map(|it| it.address);
            let is_same = address(level2_before, &before) == address(level2, &self.entries);
            wanted[index] = self.page(memory, space, index).filter(|_| is_same).map_or(0, |it| granted(memory, it));
        }
        self.change_all(&wanted, calls);
    }

    /// Maps the run of pages around `index` that one call can map, without `left_out`. Returns the run.
    fn map_run(
        &mut self,
        memory: &Physical,
        space: AddressSpace,
        index: usize,
        left_out: u64,
        calls: &mut Vec<Call>,
    ) -> Option<Range<usize>> {
        // Written pages lie scattered in a large page, which would break its run.
        let allowed = if self.entries.is_empty() && memory.is_logged() { !WRITE } else { !0 };
        let wanted = |index: usize| {
            let is_missing = self.rights[index] == 0 && self.address(index) != left_out;
            let page @ (frame, _) = is_missing.then(|| self.page(memory, space, index))??;
            Some((frame.source, frame.offset.wrapping_sub(index as u64 * PAGE), granted(memory, page) & allowed))
        };
        let kind @ (source, origin, rights) = wanted(index)?;
        let run = run_around(index, |other| wanted(other) == Some(kind));
        let populates = source == Source::Ram && !self.entries.is_empty() && run.len() <= MOST_POPULATED;
        let flags = libc::MAP_SHARED | libc::MAP_FIXED | if populates { libc::MAP_POPULATE } else { 0 };
        let (bytes, offset) = (run.len() as u64 * PAGE, origin.wrapping_add(run.start as u64 * PAGE));
        calls.push([
            libc::SYS_mmap as u64,
            self.address(run.start),
            bytes,
            rights.into(),
            flags as u64,
            source.descriptor().into(),
            offset,
        ]);
        self.set_rights(run.clone(), rights);
        Some(run)
    }

    /// Maps a page, and up to `ahead` other runs near it.
    fn map_around(
        &mut self,
        memory: &Physical,
        space: AddressSpace,
        index: usize,
        left_out: u64,
        mut ahead: usize,
        calls: &mut Vec<Call>,
    ) {
        let Some(mut seen) = self.map_run(memory, space, index, left_out, calls) else { return };
        while ahead > 0 && seen.len() < PAGES {
            let goes_up = seen.start == 0 || seen.end < PAGES && seen.end - index <= 2 * (index - seen.start + 1);
            let next = if goes_up { seen.end } else { seen.start - 1 };
            let run = self.map_run(memory, space, next, left_out, calls);
            ahead -= usize::from(run.is_some());
            let run = run.unwrap_or(next..next + 1);
            seen = seen.start.min(run.start)..seen.end.max(run.end);
        }
    }

    /// Counts a fault for the dirty log. In a storm, a few of them make all mapped pages writable.
    fn count_fault(&mut self, memory: &mut Physical, space: AddressSpace, now: Instant, calls: &mut Vec<Call>) {
        // Large pages are the kernel's view of all memory, used or not.
        self.storm_faults += u8::from(!self.entries.is_empty() && memory.storm.on_fault(now));
        if self.storm_faults < REGION_FAULTS {
            return;
        }
        let mut wanted = self.rights;
        for index in self.mapped.clone().filter(|&index| self.rights[index] != 0) {
            if let Some(page) = self.page(memory, space, index).filter(|(_, rights)| rights & WRITE != 0) {
                memory.open(&page.0);
                wanted[index] = granted(memory, page);
            }
        }
        self.change_all(&wanted, calls);
        self.storm_faults = 0;
    }

    /// The guest writes a page. If it has written those beside it, the next ones count as written too.
    fn note_write(&self, memory: &mut Physical, space: AddressSpace, index: usize) {
        let written = run_around(index, |other| self.rights[other] & WRITE != 0);
        let [below, above] = [index - written.start, written.end - 1 - index].map(|run| run.min(MOST_WRITTEN_AHEAD));
        for other in index.saturating_sub(above / 2)..PAGES.min(index + 1 + below / 2) {
            if let Some((frame, _)) = self.page(memory, space, other).filter(|(_, rights)| rights & WRITE != 0) {
                memory.mark(&frame);
            }
        }
    }
}

/// The rights to a page in a stub: writes that must be noticed still fault.
fn granted(memory: &Physical, (frame, rights): (Frame, Rights)) -> Rights {
    if memory.is_open(&frame) { rights } else { rights & !WRITE }
}

/// The mappings of one stub.
#[derive(Default)]
pub struct Shadow {
    pub space: AddressSpace,
    regions: BTreeMap<u64, Region>,
    /// The calls that the stub has not made yet.
    pub calls: Vec<Call>,
    /// The page of the guest's last page fault. The guest may replace its frame without a flush, so it is not mapped ahead.
    faulted: u64,
    /// The stub has had as many mappings as the host allows, so none are made ahead.
    pub is_crowded: bool,
    /// It was flushed at or after the last load of its address space.
    pub has_seen_last_load: bool,
}

impl Shadow {
    pub fn regions(&self) -> usize {
        self.regions.len()
    }

    /// Unmaps everything.
    pub fn clear(&mut self) {
        self.regions.clear();
        let unmap = |range: Range<u64>| [libc::SYS_munmap as u64, range.start, range.end - range.start, 0, 0, 0, 0];
        self.calls = vec![unmap(0..OWN.start), unmap(OWN.end..MAPPABLE.end)];
    }

    /// Makes this the shadow of `space` as it is now. Pages that are the same as before stay mapped.
    pub fn flush(&mut self, memory: &Physical, space: AddressSpace) {
        self.is_crowded &= self.space == space;
        if !self.space.has_same_format(space) {
            self.clear();
        }
        (self.space, self.has_seen_last_load) = (space, true);
        self.flush_range(memory, 0..u64::MAX);
    }

    /// The same for its present address space, in which only these addresses have `changed` since the last flush.
    pub fn flush_range(&mut self, memory: &Physical, changed: Range<u64>) {
        if changed.is_empty() {
            return;
        }
        let has_faulted = changed.contains(&self.faulted);
        let (space, mut level3, calls) = (self.space, (u64::MAX, None), &mut self.calls);
        let emptied = self.regions.extract_if(changed.start & !(LARGE_PAGE - 1)..changed.end, |&start, region| {
            if level3.0 != start >> 30 {
                level3 = (start >> 30, space.level3(memory, start));
            }
            match level3.1.and_then(|level3| space.level2(memory, level3, start)) {
                Some(level2) if region.is_current(memory, level2) => return false,
                Some(level2) => region.update(memory, space, level2, calls),
                None => region.change_all(&[0; PAGES], calls),
            }
            region.rights.iter().all(|&rights| rights == 0)
        });
        emptied.for_each(drop);
        if has_faulted {
            self.map_resolved(memory);
        }
    }

    /// Maps the page of the guest's last fault if it is writable now, which saves the repeated access a trap.
    fn map_resolved(&mut self, memory: &Physical) {
        let (start, index) = (self.faulted & !(LARGE_PAGE - 1), (self.faulted % LARGE_PAGE / PAGE) as usize);
        // A flush compares only the mapped part of a table.
        if let Some(region) = self.regions.get_mut(&start).filter(|region| region.mapped.contains(&index))
            && region.page(memory, self.space, index).is_some_and(|(_, rights)| rights & WRITE != 0)
        {
            region.update(memory, self.space, region.level2, &mut self.calls);
            region.map_run(memory, self.space, index, 0, &mut self.calls);
            self.faulted = 0;
        }
    }

    /// The guest gets a page fault for this address.
    pub fn invalidate(&mut self, address: u64) {
        self.faulted = address & !(PAGE - 1);
        let index = (address % LARGE_PAGE / PAGE) as usize;
        if let Some(region) = self.regions.get_mut(&(address & !(LARGE_PAGE - 1))).filter(|it| it.rights[index] != 0) {
            region.change(index..index + 1, 0, &mut self.calls);
        }
    }

    /// Makes all pages fault at their next write.
    pub fn protect(&mut self) {
        for region in self.regions.values_mut().filter(|region| region.is_writable) {
            region.change_all(&region.rights.map(|rights| rights & !WRITE), &mut self.calls);
            (region.is_writable, region.storm_faults) = (false, 0);
        }
    }

    /// Notes all pages that the stub can write as written.
    pub fn mark_writable(&self, memory: &mut Physical) {
        for region in self.regions.values().filter(|region| region.is_writable) {
            for index in region.mapped.clone().filter(|&index| region.rights[index] & WRITE != 0) {
                region.page(memory, self.space, index).into_iter().for_each(|(frame, _)| memory.mark(&frame));
            }
        }
    }

    /// Maps a page for an access that the guest's tables allow. Returns false if a stub cannot make it.
    pub fn map(&mut self, memory: &mut Physical, address: u64, intent: Intent) -> bool {
        let (space, start, index) = (self.space, address & !(LARGE_PAGE - 1), (address % LARGE_PAGE / PAGE) as usize);
        let level2 = space.level3(memory, start).and_then(|level3| space.level2(memory, level3, start));
        let Some(level2) = level2.filter(|_| MAPPABLE.contains(&address)) else { return false };
        let (region, calls) =
            (self.regions.entry(start).or_insert_with(|| Region::new(memory, start, level2)), &mut self.calls);
        let calls_before = calls.len();
        if region.level2 != level2 || level2 & LARGE == 0 {
            region.update(memory, space, level2, calls);
        }
        let needed = match intent {
            Intent::Read => READ,
            Intent::Write => WRITE,
            Intent::Execute => EXECUTE,
        };
        let Some(page) = region.page(memory, space, index).filter(|(_, rights)| rights & needed != 0) else {
            return false;
        };
        if intent == Intent::Write && memory.is_logged() {
            region.note_write(memory, space, index);
            if region.rights[index] != 0 {
                #[allow(clippy::disallowed_methods, reason = "the time only adds pages to the log")]
                region.count_fault(memory, space, Instant::now(), calls);
            }
        }
        if self.faulted == region.address(index) {
            self.faulted = 0;
        }
        if region.rights[index] & needed != 0 && calls.len() == calls_before {
            // Only the guest's own calls in the stub can have taken the page away.
            region.set_rights(index..index + 1, 0);
        }
        if region.rights[index] == 0 {
            region.map_around(memory, space, index, self.faulted, if self.is_crowded { 0 } else { RUNS_AHEAD }, calls);
        }
        let (had, rights) = (region.rights[index], granted(memory, page));
        if had & needed == 0 {
            let lacks = |other| {
                region.rights[other] == had
                    && region.page(memory, space, other).map(|it| granted(memory, it)) == Some(rights)
            };
            region.change(run_around(index, lacks), rights, calls);
        }
        true
    }
}

#[cfg(test)]
mod tests;
