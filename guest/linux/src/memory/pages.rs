//! The page cache: the contents of a file or of shared memory in page frames. `read`, `write` and `mmap` use the same
//! frames.
//!
//! Only [`Pages::prepare`], [`Pages::load`] and [`Pages::sync`] wait for a disk. The others fail with [`ABSENT`] if
//! they need a page that is only on the disk. The caller then drops its borrows, calls `prepare`, and tries again.

mod extents;
pub mod spill;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::ops::Range;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_heap::for_cache;

use self::spill::Spill;
use crate::errno::{ABSENT, Answer, ENOMEM, ENOSPC, ENXIO};
use crate::memory::disk_use::{self, DiskUse};
use crate::memory::frames::{self, Frame, PAGE};
use crate::memory::shared_code::SharedCode;

/// The contents of pages that were never written.
pub enum Source {
    /// Zeros.
    Zero,
    /// A file of the root image: its first frame, its size in bytes, and the image. The rest of the last page is zero.
    Image(Frame, u64, #[expect(dead_code, reason = "it keeps the frames")] Rc<super::images::Mapped>),
    /// Another file's pages, with the contents they have at the first access. That file owns these pages. A range
    /// of them may instead come from the root image, from this frame on.
    Pages(Weak<Pages>, Option<(Range<u64>, Frame)>),
    /// A file on a disk, and its size in bytes.
    Stored(Stored, u64),
}

/// How a thread waits for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    /// Other threads run meanwhile.
    WithOthers,
    /// Nothing changes meanwhile but the state of the volumes, so the caller may keep its borrows.
    Alone,
}

/// A file on a disk, as the page cache uses it.
pub trait Store {
    /// Loads these pages into the cache.
    fn load(&self, pages: Range<u64>, waiting: Waiting) -> Answer<()>;
    /// Notes that a program writes through a mapping. Only this method does not wait for the disk.
    fn modified(&self);
    /// Allocates disk space for these pages.
    fn reserve(&self, pages: Range<u64>) -> Answer<()>;
    /// Makes all written data durable.
    fn sync(&self) -> Answer<()>;
}

/// The state of a file on a disk, in addition to its pages.
pub struct Stored {
    store: Weak<dyn Store>,
    /// Pages that were written and are not on the disk yet.
    dirty: RefCell<BTreeSet<u64>>,
    /// Range of pages that surely have disk space.
    reserved: Cell<(u64, u64)>,
    /// Pages that programs can write through mappings. Each copy has the contents on the disk, so that a comparison
    /// finds writes.
    mapped: RefCell<BTreeMap<u64, Frame>>,
}

impl Stored {
    /// The state of an unchanged file.
    pub fn new(store: Weak<dyn Store>) -> Self {
        Stored { store, dirty: RefCell::default(), reserved: Cell::new((0, 0)), mapped: RefCell::default() }
    }

    fn store(&self) -> Answer<Rc<dyn Store>> {
        self.store.upgrade().ok_or(ABSENT)
    }

    fn mark(&self, index: u64) {
        if for_cache(|| self.dirty.borrow_mut().insert(index)) {
            DIRTY.fetch_add(1, Relaxed);
            disk_use::note(DiskUse { dirtied: PAGE, ..DiskUse::NONE });
        }
    }

    /// Drops the state of the pages from `first` on.
    fn forget_from(&self, first: u64) {
        let gone = self.dirty.borrow_mut().extract_if(first.., |_| true).count();
        DIRTY.fetch_sub(gone as u64, Relaxed);
        disk_use::note(DiskUse { cancelled: gone as u64 * PAGE, ..DiskUse::NONE });
        self.mapped.borrow_mut().extract_if(first.., |_, _| true).for_each(|(_, copy)| copy.release());
        self.reserved.set((0, 0));
    }
}

/// Number of pages of all files that are not written back yet.
static DIRTY: AtomicU64 = AtomicU64::new(0);

/// The number of pages that must be written back.
pub fn dirty() -> u64 {
    DIRTY.load(Relaxed)
}

/// Numbers of cached pages: of files on a disk, and of those that exist only in RAM.
static CACHED: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// The numbers of cached pages: of files on a disk, and of those that exist only in RAM.
pub fn cached() -> (u64, u64) {
    (CACHED[0].load(Relaxed), CACHED[1].load(Relaxed))
}

/// Maximum number of pages in one write to the disk.
const RUN: usize = 64;

/// How many pages the files of a file system in RAM may have.
pub struct Quota {
    /// That number.
    pub pages: u64,
    used: Cell<u64>,
}

impl Quota {
    /// One of which nothing is used.
    pub fn new(pages: u64) -> Self {
        Quota { pages, used: Cell::new(0) }
    }

    /// The pages that are not used.
    pub fn left(&self) -> u64 {
        self.pages.saturating_sub(self.used.get())
    }
}

/// The pages of one file.
pub struct Pages {
    source: Source,
    /// Number of bytes that still come from the source. A truncation reduces it for good.
    from_source: Cell<u64>,
    cached: RefCell<BTreeMap<u64, Frame>>,
    /// See [`derived`](Self::derived).
    derived: RefCell<Option<Rc<dyn Any>>>,
    /// How often the contents have changed.
    changes: Cell<u64>,
    /// Whether the next change must be noticed. Then no shared mapping has a writable page.
    is_write_protected: Cell<bool>,
    pub(super) code: SharedCode,
    quota: Option<Rc<Quota>>,
    spill: Option<Spill>,
}

impl core::fmt::Debug for Pages {
    fn fmt(&self, f: &mut core::fmt::Formatter) -> core::fmt::Result {
        write!(f, "{} pages", self.cached.borrow().len())
    }
}

/// The bytes of a frame. They are valid until somebody writes or releases it.
fn bytes_of(frame: &Frame) -> &[u8] {
    // SAFETY: one page of the direct map. Callers run no other thread while they use it.
    unsafe { core::slice::from_raw_parts(frame.data(), PAGE as usize) }
}

impl Pages {
    /// The pages of `source`.
    pub fn new(source: Source) -> Self {
        let bytes = match source {
            Source::Zero => 0,
            Source::Image(_, bytes, _) | Source::Stored(_, bytes) => bytes,
            Source::Pages(..) => u64::MAX,
        };
        Pages {
            is_write_protected: Cell::new(matches!(source, Source::Image(..))),
            source,
            from_source: Cell::new(bytes),
            cached: RefCell::new(BTreeMap::new()),
            derived: RefCell::new(None),
            changes: Cell::new(0),
            code: SharedCode::default(),
            quota: None,
            spill: None,
        }
    }

    /// Those of a new file in RAM.
    pub fn within(quota: Option<Rc<Quota>>) -> Self {
        let mut pages = Self::new(Source::Zero);
        pages.quota = quota;
        pages
    }

    /// The first `size` bytes of the file as one slice, if all of them are still in the root image.
    pub fn as_slice(&self, size: u64) -> Option<&'static [u8]> {
        match self.source {
            Source::Image(start, ..) if self.allocated_bytes() == 0 && size <= self.from_source.get() => {
                // SAFETY: the image's memory is never written, and lasts as long as `self`.
                Some(unsafe { core::slice::from_raw_parts(start.data(), size as usize) })
            }
            _ => None,
        }
    }

    /// A value that is computed from the contents: the rewritten code of an ELF file. Made at the first call, and again
    /// after a write to the file. `make` may wait. All callers must ask for the same type.
    pub fn derived<T: Any>(&self, make: impl FnOnce() -> Answer<T>) -> Answer<Rc<T>> {
        let known = self.derived.borrow().clone();
        if let Some(known) = known {
            return Ok(known.downcast().expect("callers ask for one type"));
        }
        self.write_protect();
        let changes = self.changes.get();
        let made = Rc::new(make()?);
        if changes == self.changes.get() {
            self.derived.replace(Some(made.clone()));
        }
        Ok(made)
    }

    /// Whether a value is [derived](Self::derived) from it, so that it is a program or a library.
    pub fn has_derived(&self) -> bool {
        self.derived.borrow().is_some()
    }

    /// Makes the next write through a shared mapping fault.
    fn write_protect(&self) {
        if !self.is_write_protected.replace(true) && self.cached.borrow().values().any(|frame| frame.users() > 1) {
            super::unmap_everywhere(false, |area, pages| {
                (area.shared && area.protection.write && core::ptr::eq(pages, self)).then_some(0..u64::MAX)
            });
        }
    }

    fn change(&self) {
        self.is_write_protected.set(false);
        self.changes.set(self.changes.get() + 1);
        self.derived.take();
        self.note_change();
    }

    /// Whether it is a file on a disk.
    pub fn is_stored(&self) -> bool {
        matches!(self.source, Source::Stored(..))
    }

    fn cache(&self, index: u64, frame: Frame) {
        CACHED[usize::from(!self.is_stored())].fetch_add(1, Relaxed);
        self.quota.iter().for_each(|quota| quota.used.update(|used| used + 1));
        self.spill.iter().for_each(Spill::gains_frame);
        // A mapping may write the page without a fault.
        self.note_change();
        let insert = || _ = self.cached.borrow_mut().insert(index, frame);
        if self.is_stored() { for_cache(insert) } else { insert() }
    }

    /// Releases a frame that was removed from the cache.
    fn uncache(&self, frame: Frame) {
        CACHED[usize::from(!self.is_stored())].fetch_sub(1, Relaxed);
        self.quota.iter().for_each(|quota| quota.used.update(|used| used - 1));
        self.spill.iter().for_each(Spill::loses_frame);
        frame.release();
    }

    /// Whether page `index` has a frame.
    pub fn is_in_memory(&self, index: u64) -> bool {
        self.find_in_memory(index, false).map(Frame::release).is_some()
    }

    /// Whether this is the frame of page `index`.
    pub fn has_frame(&self, index: u64, frame: Frame) -> bool {
        self.find_in_memory(index, false).inspect(|own| own.release()) == Some(frame)
    }

    /// The frame of page `index`, with a new user who only reads it. `None`: the page is zero and has no frame.
    pub fn find(&self, index: u64) -> Answer<Option<Frame>> {
        if self.has_derived() {
            super::shown::reads_code();
        }
        if let Some(frame) = self.cached.borrow().get(&index) {
            return Ok(Some(frame.share()));
        }
        let in_source = index * PAGE < self.from_source.get();
        match &self.source {
            _ if self.block(index).is_some() => Err(ABSENT),
            Source::Image(start, ..) if in_source => Ok(Some(Frame(start.0 + index * PAGE))),
            Source::Pages(_, Some((range, first))) if range.contains(&index) => {
                Ok(Some(Frame(first.0 + (index - range.start) * PAGE)))
            }
            Source::Pages(pages, _) => pages.upgrade().map_or(Ok(None), |pages| pages.find(index)),
            Source::Stored(..) if in_source => Err(ABSENT),
            _ => Ok(None),
        }
    }

    /// Like [`find`](Self::find) for a debugger: it changes nothing. `None`: the page is on the disk, or being changed.
    pub fn peek(&self, index: u64) -> Option<Option<Frame>> {
        let (cached, in_source) =
            (self.cached.try_borrow().ok()?.get(&index).copied(), index * PAGE < self.from_source.get());
        match &self.source {
            _ if cached.is_some() => Some(cached),
            _ if self.may_have_block(index) => None,
            Source::Image(start, ..) if in_source => Some(Some(Frame(start.0 + index * PAGE))),
            Source::Pages(_, Some((range, first))) if range.contains(&index) => {
                Some(Some(Frame(first.0 + (index - range.start) * PAGE)))
            }
            Source::Pages(..) => self.original()?.peek(index),
            Source::Stored(..) if in_source => None,
            _ => Some(None),
        }
    }

    /// The file of which these pages are a changed copy.
    pub fn original(&self) -> Option<Rc<Pages>> {
        if let Source::Pages(file, _) = &self.source { file.upgrade() } else { None }
    }

    /// Whether it is a file of the root image that has this size there, and was never written.
    pub fn is_as_in_image(&self, size: u64) -> bool {
        matches!(self.source, Source::Image(_, bytes, _) if bytes == size) && self.changes.get() == 0
    }

    /// The frame of page `index` with a new user, if it is in memory. `shared`: the user must see later writes.
    pub fn find_in_memory(&self, index: u64, shared: bool) -> Option<Frame> {
        if shared {
            self.cached.borrow().get(&index).map(|frame| frame.share())
        } else {
            self.find(index).ok().flatten()
        }
    }

    /// The frame of page `index` in this cache, with a new user, who sees all later writes.
    pub fn own(&self, index: u64) -> Answer<Frame> {
        self.own_page(index, false)
    }

    /// The same. Copies it from the source, unless `whole`: then the caller overwrites the whole page.
    fn own_page(&self, index: u64, whole: bool) -> Answer<Frame> {
        if let Some(frame) = self.cached.borrow().get(&index) {
            return Ok(frame.share());
        }
        if self.quota.as_ref().is_some_and(|quota| quota.left() == 0) {
            // A fault becomes SIGBUS, and a write ENOSPC.
            return Err(ENXIO);
        }
        let old = if whole { None } else { self.find(index)? };
        let new = match old {
            Some(old) => {
                let new = Frame::copy_of(old);
                old.release();
                new
            }
            None => Frame::zeroed(),
        };
        let new = new.ok_or(ENOMEM)?.share();
        self.forget_blocks(index..index + 1);
        self.cache(index, new);
        Ok(new)
    }

    /// Whether programs may write page `index` through a shared mapping without a fault.
    pub fn may_be_written(&self, index: u64) -> bool {
        match &self.source {
            _ if self.is_write_protected.get() || self.block(index).is_some() => false,
            Source::Stored(stored, _) => stored.mapped.borrow().contains_key(&index),
            _ => !self.code.contains(index),
        }
    }

    /// Lets programs write page `index`, which has this frame, through shared mappings.
    pub fn allow_writes(&self, index: u64, frame: Frame) -> Answer<()> {
        self.change();
        self.forget_blocks(index..index + 1);
        if let Source::Stored(stored, _) = &self.source
            && !self.may_be_written(index)
        {
            let copy = Frame::copy_of(frame).ok_or(ENOMEM)?;
            for_cache(|| stored.mapped.borrow_mut().insert(index, copy));
            stored.store()?.modified();
        }
        Ok(())
    }

    /// Reads bytes from `offset` on. Bytes after the last page are zero.
    pub fn read(&self, mut offset: u64, mut to: &mut [u8]) -> Answer<()> {
        while !to.is_empty() {
            let within = offset % PAGE;
            let (part, rest) = to.split_at_mut(to.len().min((PAGE - within) as usize));
            match self.find(offset / PAGE)? {
                Some(frame) => {
                    // SAFETY: the part lies within the frame, which has a user until the copy is done.
                    unsafe { part.as_mut_ptr().copy_from(frame.data().add(within as usize), part.len()) };
                    frame.release();
                }
                None => part.fill(0),
            }
            offset += part.len() as u64;
            to = rest;
        }
        Ok(())
    }

    /// Writes bytes from `offset` on. Returns their number, which is smaller if memory is used up.
    pub fn write(&self, mut offset: u64, from: &[u8]) -> Answer<usize> {
        self.change();
        if let Source::Stored(stored, _) = &self.source
            && !from.is_empty()
        {
            let (first, end) = (offset / PAGE, (offset + from.len() as u64).div_ceil(PAGE));
            let (from, to) = stored.reserved.get();
            if first < from || end > to {
                return Err(ABSENT);
            }
        }
        self.claim_edges(offset..offset + from.len() as u64)?;
        let mut left = from;
        while !left.is_empty() {
            let within = offset % PAGE;
            let (part, rest) = left.split_at(left.len().min((PAGE - within) as usize));
            let fits = self.is_stored() || self.is_cached(offset / PAGE) || self.may_grow();
            let frame = match if fits { self.own_page(offset / PAGE, part.len() as u64 == PAGE) } else { Err(ENOSPC) } {
                Ok(frame) => frame,
                Err(_) if left.len() < from.len() => break,
                Err(ABSENT) => return Err(ABSENT),
                Err(_) => return Err(ENOSPC),
            };
            self.forget_blocks(offset / PAGE..offset / PAGE + 1);
            // SAFETY: as in `read`.
            unsafe { frame.data().add(within as usize).copy_from(part.as_ptr(), part.len()) };
            frame.release();
            if let Source::Stored(stored, _) = &self.source {
                stored.mark(offset / PAGE);
            }
            offset += part.len() as u64;
            left = rest;
        }
        Ok(from.len() - left.len())
    }

    /// Whether a file in RAM may take another frame.
    fn may_grow(&self) -> bool {
        spill::dirty() < 2 * spill::MIN_DIRTY && self.can_spill() || frames::has_room_for_files()
    }

    /// Drops everything after `size` bytes, so that it is zero when the file grows again.
    pub fn truncate(&self, size: u64) -> Answer<()> {
        self.claim_edges(size..size)?;
        self.change();
        let within = size % PAGE;
        // If the last page is only on the disk, the file system truncates it there.
        if within != 0
            && let Ok(Some(frame)) = self.find(size / PAGE)
        {
            frame.release();
            let last = self.own(size / PAGE)?;
            // SAFETY: the rest of a page in the cache.
            unsafe { last.data().add(within as usize).write_bytes(0, (PAGE - within) as usize) };
            last.release();
        }
        self.from_source.set(self.from_source.get().min(size));
        if let Source::Stored(stored, _) = &self.source {
            stored.forget_from(size.div_ceil(PAGE));
        }
        self.release(size.div_ceil(PAGE)..u64::MAX, |_| true, true);
        Ok(())
    }

    /// Frees a range of pages, which then are zero. Returns false if the file is not only in RAM.
    pub fn remove(&self, range: Range<u64>) -> bool {
        let is_in_ram = matches!(self.source, Source::Zero);
        if is_in_ram {
            self.change();
            self.code.forget(range.clone());
            self.release(range, |_| true, false);
        }
        is_in_ram
    }

    /// Makes these bytes zero, and frees the pages that need no frame for that. Of a file on a disk, this changes only
    /// the cache.
    pub fn punch_hole(&self, bytes: Range<u64>) -> Answer<()> {
        self.claim_edges(bytes.clone())?;
        self.change();
        let (touched, source_end) =
            (bytes.start / PAGE..bytes.end.div_ceil(PAGE), self.from_source.get().div_ceil(PAGE));
        match &self.source {
            Source::Image(..) => self.cover_source(touched.start..touched.end.min(source_end))?,
            Source::Stored(stored, _) => {
                stored.reserved.set((0, 0));
                stored.mapped.borrow().range(touched.clone()).for_each(|(index, _)| stored.mark(*index));
            }
            _ => {}
        }
        let may_go = |index: u64| match &self.source {
            Source::Stored(stored, _) => !stored.dirty.borrow().contains(&index),
            _ => index >= source_end,
        };
        let first = bytes.start.div_ceil(PAGE);
        let whole = first..first.max(bytes.end / PAGE);
        self.release(whole, may_go, false);
        for (index, frame) in self.cached.borrow().range(touched) {
            let (from, to) = (bytes.start.saturating_sub(index * PAGE), (bytes.end - index * PAGE).min(PAGE));
            // SAFETY: a part of a page in the cache.
            unsafe { frame.data().add(from as usize).write_bytes(0, (to - from) as usize) };
        }
        Ok(())
    }

    /// Gives each of these pages a dirty frame, for a caller that makes them zero unless they are edges.
    fn cover_source(&self, range: Range<u64>) -> Answer<()> {
        self.allocate(range.clone())?;
        for index in range {
            let frame = self.own_page(index, true)?;
            self.forget_blocks(index..index + 1);
            frame.release();
        }
        Ok(())
    }

    /// Gives each of these pages of a file in RAM a frame, unless it has a block.
    pub fn allocate(&self, range: Range<u64>) -> Answer<()> {
        // What cannot succeed must not use up all memory first.
        let missing = range.end.saturating_sub(range.start).saturating_sub(self.allocated_bytes() / PAGE);
        if !frames::has_room(missing * PAGE) || self.quota.as_ref().is_some_and(|quota| missing > quota.left()) {
            return Err(ENOSPC);
        }
        range.filter(|index| self.block(*index).is_none()).try_for_each(|index| {
            let fits = self.is_cached(index) || frames::has_room_for_files();
            fits.then(|| self.own(index).ok()).flatten().map(Frame::release).ok_or(ENOSPC)
        })
    }

    /// The first page from `index` on that has data, or that has none. All that is on a disk counts as data.
    pub fn next(&self, index: u64, has_data: bool) -> u64 {
        let (cached, source_end) = (self.cached.borrow(), self.from_source.get().div_ceil(PAGE));
        let mut from = index.max(source_end);
        if has_data {
            let next = [cached.range(from..).next().map(|it| *it.0), self.extent_from(from).map(|it| it.pages.start)];
            return if index < source_end { index } else { next.into_iter().flatten().min().unwrap_or(u64::MAX) };
        }
        loop {
            from += cached.range(from..).zip(from..).take_while(|((a, _), b)| *a == b).count() as u64;
            match self.extent_from(from) {
                Some(extent) if extent.pages.start == from => from = extent.pages.end,
                _ => return from,
            }
        }
    }

    /// Releases the pages of a range that `may_go`, and takes them from the programs that have mapped them. `copies`:
    /// they also lose their private copies.
    fn release(&self, range: Range<u64>, may_go: impl Fn(u64) -> bool, copies: bool) {
        self.forget_blocks(range.clone());
        let mut is_mapped = false;
        for (_, frame) in self.cached.borrow_mut().extract_if(range.clone(), |index, _| may_go(*index)) {
            is_mapped |= frame.users() > 1;
            self.uncache(frame);
        }
        if is_mapped {
            super::unmap_everywhere(copies, |_, pages| core::ptr::eq(pages, self).then(|| range.clone()));
        }
    }

    /// Bytes of RAM in use.
    pub fn bytes(&self) -> u64 {
        self.cached.borrow().len() as u64 * PAGE
    }

    /// The same, with the pages that have spilled.
    pub fn allocated_bytes(&self) -> u64 {
        self.bytes() + self.absent_count() * PAGE
    }
}

/// Methods for files on a disk.
impl Pages {
    /// Prepares a read or write of these bytes that has failed with [`ABSENT`]. Waits for the disk.
    pub fn prepare(&self, offset: u64, bytes: usize, write: bool) -> Answer<()> {
        let end = offset.saturating_add(bytes as u64);
        let pages = offset / PAGE..end.div_ceil(PAGE);
        if !write {
            return self.load(pages, Waiting::WithOthers);
        }
        if let Source::Stored(stored, _) = &self.source
            && let (from, to) = stored.reserved.get()
            && (pages.start < from || pages.end > to)
        {
            stored.store()?.reserve(pages.clone())?;
            let joined = pages.start <= to && from <= pages.end;
            // Another thread may have truncated the file while this one waited.
            let (from, to) = stored.reserved.get();
            stored.reserved.set(if joined && from < to {
                (from.min(pages.start), to.max(pages.end))
            } else {
                (pages.start, pages.end)
            });
        }
        for (edge, page) in [(offset, pages.start), (end, pages.end.saturating_sub(1))] {
            if !edge.is_multiple_of(PAGE) {
                self.load(page..page + 1, Waiting::WithOthers)?;
            }
        }
        Ok(())
    }

    /// Loads these pages from the disk, as far as they are only there.
    pub fn load(&self, pages: Range<u64>, waiting: Waiting) -> Answer<()> {
        match &self.source {
            Source::Stored(stored, _) => stored.store()?.load(pages, waiting),
            Source::Pages(file, _) => file.upgrade().ok_or(ABSENT)?.load(pages, waiting),
            Source::Zero | Source::Image(..) => self.load_spilled(pages, waiting),
        }
    }

    /// Like [`read`](Self::read), but waits for the disk.
    pub fn fetch(&self, offset: u64, to: &mut [u8]) -> Answer<()> {
        const PART: usize = RUN * PAGE as usize;
        for (at, part) in (offset..).step_by(PART).zip(to.chunks_mut(PART)) {
            lockstep_runtime::safepoint();
            while self.read(at, part) == Err(ABSENT) {
                self.prepare(at, part.len(), false)?;
            }
        }
        Ok(())
    }

    /// Makes written data durable.
    pub fn sync(&self) -> Answer<()> {
        match &self.source {
            // Another thread may have unmapped a deleted file meanwhile.
            Source::Stored(stored, _) => stored.store.upgrade().map_or(Ok(()), |store| store.sync()),
            _ => Ok(()),
        }
    }

    /// The first range of pages that are only on the disk. It starts in `first..end`, and has at most `most` pages.
    pub fn absent(&self, first: u64, end: u64, most: u64) -> Option<Range<u64>> {
        let stored_end = self.from_source.get().div_ceil(PAGE);
        let cached = self.cached.borrow();
        let start = (first..end.min(stored_end)).find(|index| !cached.contains_key(index))?;
        let last = (start..stored_end.min(start + most)).find(|index| cached.contains_key(index));
        Some(start..last.unwrap_or(stored_end.min(start + most)))
    }

    /// Whether a page is in memory.
    pub fn is_cached(&self, index: u64) -> bool {
        self.cached.borrow().contains_key(&index)
    }

    /// Adds pages to the cache, from page `first` on. Skips pages that are already there, because they
    /// may be newer.
    pub fn fill(&self, first: u64, bytes: &[u8]) -> Answer<()> {
        for (index, part) in (first..).zip(bytes.chunks(PAGE as usize)) {
            if self.is_cached(index) {
                continue;
            }
            self.cache(index, Frame::starting_with(part).ok_or(ENOMEM)?);
        }
        Ok(())
    }

    /// Whether programs may have written pages that [`look_at_mapped`](Self::look_at_mapped) has yet to find.
    pub fn may_have_mapped_writes(&self) -> bool {
        matches!(&self.source, Source::Stored(stored, _) if !stored.mapped.borrow().is_empty())
    }

    /// Marks pages as dirty that programs have written through mappings. Returns whether any page is still mapped.
    pub fn look_at_mapped(&self) -> bool {
        let Source::Stored(stored, _) = &self.source else { return false };
        let cached = self.cached.borrow();
        let mut mapped = stored.mapped.borrow_mut();
        mapped.retain(|index, copy| {
            lockstep_runtime::safepoint();
            let Some(frame) = cached.get(index) else { return true };
            if bytes_of(frame) != bytes_of(copy) {
                stored.mark(*index);
            }
            let stays = frame.users() > 1;
            if !stays {
                copy.release();
            }
            stays
        });
        !mapped.is_empty()
    }

    /// Takes the next run of dirty pages, of a file of `size` bytes, and marks them as clean. Returns their offset and
    /// bytes.
    pub fn take_dirty(&self, size: u64) -> Option<(u64, Vec<u8>)> {
        let Source::Stored(stored, _) = &self.source else { return None };
        let mut dirty = stored.dirty.borrow_mut();
        let first = *dirty.first()?;
        let cached = self.cached.borrow();
        let mut bytes = Vec::with_capacity(dirty.range(first..first + RUN as u64).count() * PAGE as usize);
        for index in first..first + RUN as u64 {
            if !dirty.remove(&index) {
                break;
            }
            DIRTY.fetch_sub(1, Relaxed);
            let frame = &cached[&index];
            bytes.extend_from_slice(bytes_of(frame));
            if let Some(copy) = stored.mapped.borrow().get(&index) {
                // SAFETY: two different frames, and only this module uses the second one.
                unsafe { copy.data().copy_from_nonoverlapping(frame.data(), PAGE as usize) };
            }
        }
        bytes.truncate(size.saturating_sub(first * PAGE).try_into().unwrap_or(usize::MAX));
        // From now on, these pages may be read from the disk again. The caller holds the file system's lock until they
        // are written.
        self.from_source.set(self.from_source.get().max(first * PAGE + bytes.len() as u64));
        Some((first * PAGE, bytes))
    }

    /// An upper bound for how many times [`take_dirty`](Self::take_dirty) will return a run.
    pub fn dirty_runs(&self) -> usize {
        match &self.source {
            Source::Stored(stored, _) => stored.dirty.borrow().len().div_ceil(RUN),
            _ => 0,
        }
    }

    /// Frees those of these pages that can be read from the disk again. Returns false if they are borrowed.
    pub fn evict(&self, pages: Range<u64>) -> bool {
        let Source::Stored(stored, _) = &self.source else { return true };
        let borrowed = (self.cached.try_borrow_mut(), stored.dirty.try_borrow(), stored.mapped.try_borrow());
        let (Ok(mut cached), Ok(dirty), Ok(mapped)) = borrowed else { return false };
        let may_go = |index: &u64, frame: &mut Frame| {
            frame.users() <= 1 && !dirty.contains(index) && !mapped.contains_key(index)
        };
        cached.extract_if(pages, may_go).for_each(|(_, frame)| self.uncache(frame));
        true
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if let Source::Stored(stored, _) = &self.source {
            stored.forget_from(0);
        }
        self.forget_blocks(0..u64::MAX);
        self.cached.take().into_values().for_each(|frame| self.uncache(frame));
    }
}
