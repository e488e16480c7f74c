//! The pages of a container's layer, which spill to a disk when memory is short.
//!
//! | a page that has | is |
//! | --- | --- |
//! | a frame | *dirty*: it exists only in memory |
//! | a frame and a block | *clean*: the frame can be freed. No mapping may write it |
//! | a block | *absent* |
//! | neither | as in the file's [`Source`] |
//!
//! A block is never written twice: a page that changes gives its block up. So a saved layer can share them.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::ops::Range;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::safepoint;
use lockstep_runtime::single::Single;

pub use super::extents::Extent;
use super::extents::Extents;
use super::{Pages, Source, Waiting, bytes_of};
use crate::errno::{ABSENT, Answer, EIO};
use crate::memory::frames::{Frame, PAGE};

/// So many dirty pages are not worth spilling. Files may have them even if programs take all other memory.
pub const MIN_DIRTY: u64 = 512;

/// The disk.
pub trait Swap {
    /// Loads those of these pages that are absent.
    fn load(&self, file: &Pages, pages: Range<u64>, waiting: Waiting) -> Answer<()>;
    /// No page has these blocks any more. Does not wait.
    fn release(&self, blocks: Range<u64>);
    /// Whether it is expected to take pages. Does not wait.
    fn is_usable(&self) -> bool;
}

/// What the files of one layer share.
#[derive(Default)]
pub struct Owner {
    /// Whether the layer differs from what is saved of it.
    pub has_changed: Cell<bool>,
}

/// The state of a file that spills, in addition to its frames.
pub(super) struct Spill {
    this: Weak<Pages>,
    owner: Rc<Owner>,
    blocks: RefCell<Extents>,
    clean: Cell<u64>,
    /// Its key in [`FILES`]. 0: it is not there.
    key: Cell<u64>,
}

static SWAP: Single<Option<Rc<dyn Swap>>> = Single::new(None);
/// The files that may have frames, in the order in which they got the first.
static FILES: Single<BTreeMap<u64, Weak<Pages>>> = Single::new(BTreeMap::new());
/// The numbers of their frames, and of the clean ones.
static RESIDENT: AtomicU64 = AtomicU64::new(0);
static CLEAN: AtomicU64 = AtomicU64::new(0);

/// Called once, if the machine has such a disk.
pub fn init(swap: Rc<dyn Swap>) {
    *SWAP.borrow_mut() = Some(swap);
}

fn swap() -> Option<Rc<dyn Swap>> {
    SWAP.borrow_mut().clone()
}

/// The number of dirty pages of all layers.
pub fn dirty() -> u64 {
    RESIDENT.load(Relaxed) - clean()
}

/// The number of their clean pages.
pub fn clean() -> u64 {
    CLEAN.load(Relaxed)
}

/// The files that may have frames, the oldest first.
fn files() -> impl Iterator<Item = Rc<Pages>> {
    let mut key = 0;
    core::iter::from_fn(move || {
        let files = FILES.try_borrow_mut()?;
        let (next, file) = files.range(key + 1..).find_map(|(key, file)| Some((*key, file.upgrade()?)))?;
        key = next;
        Some(file)
    })
}

/// Frees the clean pages that nothing maps. Returns false if some were borrowed.
pub fn reclaim() -> bool {
    clean() == 0
        || FILES.try_borrow_mut().is_some() && files().filter(|file| !file.evict_clean(0..u64::MAX)).count() == 0
}

/// Unmaps the files that have dirty pages, so that these can spill. No system call may be using a program's memory.
pub fn unmap() {
    crate::memory::unmap_everywhere(false, |area, pages| {
        (pages.has_dirty() && !area.traits.locked).then_some(0..u64::MAX)
    });
}

/// Makes the clean pages dirty that programs have mapped, because a save has not taken their right to write.
pub fn distrust_mapped() {
    for file in files() {
        let mut from = 0;
        let next = |from| file.cached.borrow().range(from..).find(|(_, frame)| frame.users() > 1).map(|(at, _)| *at);
        while let Some(index) = next(from) {
            file.forget_blocks(index..index + 1);
            file.note_change();
            from = index + 1;
        }
    }
}

/// A page on its way to the disk. It keeps its frame until it is dropped.
pub struct Outgoing {
    file: Rc<Pages>,
    index: u64,
    frame: Frame,
}

/// Up to `most` dirty pages, of the oldest files: all those of `owner`, or else any that nothing maps.
pub fn outgoing(most: usize, owner: Option<&Rc<Owner>>) -> Vec<Outgoing> {
    let mut found = Vec::new();
    for file in files().filter(|file| file.has_dirty()) {
        safepoint();
        let Some(spill) = file.spill.as_ref().filter(|it| owner.is_none_or(|own| Rc::ptr_eq(own, &it.owner))) else {
            continue;
        };
        let (cached, blocks) = (file.cached.borrow(), spill.blocks.borrow());
        let may_go =
            |(index, frame): &(&u64, &Frame)| (owner.is_some() || frame.users() == 1) && blocks.get(**index).is_none();
        let pages = cached.iter().filter(may_go).take(most - found.len());
        found.extend(pages.map(|(&index, frame)| Outgoing { file: file.clone(), index, frame: frame.share() }));
        if found.len() == most {
            break;
        }
    }
    found
}

impl Outgoing {
    /// Makes the page clean. No other thread may have run since it was [found](outgoing).
    pub fn assign(&self, block: u64) {
        if let Some(spill) = &self.file.spill {
            spill.blocks.borrow_mut().insert(Extent { pages: self.index..self.index + 1, block });
            spill.count_clean(1);
        }
    }

    /// Its contents. If they have changed since it got its block, it has given that up.
    pub fn bytes(&self) -> &[u8] {
        bytes_of(&self.frame)
    }

    /// Frees the page if it is written, and makes it dirty again otherwise.
    pub fn finish(self, is_written: bool) {
        let (file, pages) = (self.file.clone(), self.index..self.index + 1);
        if !is_written {
            file.forget_blocks(pages.clone());
        }
        drop(self);
        file.evict_clean(pages);
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.frame.release();
    }
}

impl Spill {
    fn count_clean(&self, change: i64) {
        self.clean.update(|clean| clean.wrapping_add_signed(change));
        CLEAN.fetch_add(change as u64, Relaxed);
    }

    pub(super) fn gains_frame(&self) {
        RESIDENT.fetch_add(1, Relaxed);
        self.enlist();
    }

    pub(super) fn loses_frame(&self) {
        RESIDENT.fetch_sub(1, Relaxed);
    }

    fn enlist(&self) {
        static LAST_KEY: AtomicU64 = AtomicU64::new(0);
        if self.key.get() == 0 {
            self.key.set(LAST_KEY.fetch_add(1, Relaxed) + 1);
            FILES.borrow_mut().insert(self.key.get(), self.this.clone());
        }
    }

    fn delist(&self) {
        if self.key.get() != 0 {
            FILES.borrow_mut().remove(&self.key.take());
        }
    }
}

impl Drop for Spill {
    fn drop(&mut self) {
        self.delist();
    }
}

/// Methods for the files of a layer. For other files, they find no blocks.
impl Pages {
    /// The pages of a file of a layer.
    pub fn of_layer(source: Source, owner: &Rc<Owner>) -> Rc<Self> {
        Rc::new_cyclic(|this| {
            let (mut pages, (blocks, clean, key)) = (Pages::new(source), Default::default());
            pages.spill = Some(Spill { this: this.clone(), owner: owner.clone(), blocks, clean, key });
            pages
        })
    }

    pub(super) fn note_change(&self) {
        self.spill.iter().for_each(|spill| spill.owner.has_changed.set(true));
    }

    /// Whether its pages can be expected to go to the disk.
    pub fn can_spill(&self) -> bool {
        self.spill.is_some() && swap().is_some_and(|swap| swap.is_usable())
    }

    fn has_dirty(&self) -> bool {
        self.spill.as_ref().is_some_and(|spill| self.cached.borrow().len() as u64 > spill.clean.get())
    }

    /// Whether any of its pages is in memory, and could be freed once it is on the disk.
    pub fn has_frames_to_spill(&self) -> bool {
        self.spill.is_some() && !self.cached.borrow().is_empty()
    }

    /// The number of its absent pages.
    pub(super) fn absent_count(&self) -> u64 {
        self.spill.as_ref().map_or(0, |spill| spill.blocks.borrow().count() - spill.clean.get())
    }

    /// The block of a page.
    pub fn block(&self, index: u64) -> Option<u64> {
        self.spill.as_ref()?.blocks.borrow().get(index)
    }

    /// Like [`block`](Self::block) for a debugger. While the blocks are being changed, every page counts as having one.
    pub(super) fn may_have_block(&self, index: u64) -> bool {
        self.spill.as_ref().is_some_and(|it| it.blocks.try_borrow().map_or(true, |blocks| blocks.get(index).is_some()))
    }

    /// The first run of pages with blocks from `index` on.
    pub fn extent_from(&self, index: u64) -> Option<Extent> {
        self.spill.as_ref()?.blocks.borrow().starting_at(index)
    }

    /// The first run of absent pages that begins in `pages`. It has at most `most` of them.
    pub fn absent_extent(&self, mut pages: Range<u64>, most: u64) -> Option<Extent> {
        loop {
            let run = self.extent_from(pages.start).filter(|run| run.pages.start < pages.end)?;
            if let Some(start) = (run.pages.start..run.pages.end.min(pages.end)).find(|at| !self.is_cached(*at)) {
                let limit = run.pages.end.min(start + most);
                let end = (start..limit).find(|at| self.is_cached(*at)).unwrap_or(limit);
                return Some(Extent { pages: start..end, block: run.block + (start - run.pages.start) });
            }
            pages.start = run.pages.end;
        }
    }

    pub(super) fn load_spilled(&self, pages: Range<u64>, waiting: Waiting) -> Answer<()> {
        match self.absent_extent(pages.clone(), 1) {
            Some(_) => swap().ok_or(EIO)?.load(self, pages, waiting),
            None => Ok(()),
        }
    }

    /// Gives the pages of an extent the `bytes` that were read from its blocks, unless they have changed meanwhile.
    pub fn fill_clean(&self, extent: &Extent, bytes: &[u8]) -> Answer<()> {
        let Some(spill) = &self.spill else { return Ok(()) };
        for ((index, block), page) in extent.pages.clone().zip(extent.blocks()).zip(bytes.chunks(PAGE as usize)) {
            if self.block(index) == Some(block) && !self.is_cached(index) {
                let had_changed = spill.owner.has_changed.get();
                // Counted first: the page may be evicted as soon as it has its frame.
                spill.count_clean(1);
                self.fill(index, page).inspect_err(|_| spill.count_clean(-1))?;
                spill.owner.has_changed.set(had_changed);
            }
        }
        Ok(())
    }

    /// Gives blocks to pages that have neither a block nor a frame.
    pub fn add_extent(&self, extent: Extent) {
        self.spill.iter().for_each(|spill| spill.blocks.borrow_mut().insert(extent.clone()));
    }

    /// Makes the pages dirty that these bytes cover only in part. Fails with [`ABSENT`] if one of them is.
    pub(super) fn claim_edges(&self, bytes: Range<u64>) -> Answer<()> {
        let edges = [bytes.start, bytes.end].into_iter().filter(|edge| !edge.is_multiple_of(PAGE));
        for index in edges.map(|edge| edge / PAGE).filter(|index| self.block(*index).is_some()) {
            if !self.is_cached(index) {
                return Err(ABSENT);
            }
            self.forget_blocks(index..index + 1);
        }
        Ok(())
    }

    /// Gives up the blocks of these pages. Those with a frame become dirty, and the others lose their contents.
    pub(super) fn forget_blocks(&self, pages: Range<u64>) {
        let Some(spill) = self.spill.as_ref().filter(|spill| spill.blocks.borrow().count() > 0) else { return };
        loop {
            let Some(gone) = spill.blocks.borrow_mut().take_first(&pages) else { return };
            spill.count_clean(-(self.cached.borrow().range(gone.pages.clone()).count() as i64));
            swap().iter().for_each(|swap| swap.release(gone.blocks()));
        }
    }

    /// Frees those of these pages that are clean, and that nothing maps. Returns false if they are borrowed.
    fn evict_clean(&self, pages: Range<u64>) -> bool {
        let Some(spill) = self.spill.as_ref().filter(|spill| spill.clean.get() > 0) else { return true };
        let (Ok(mut cached), Ok(blocks)) = (self.cached.try_borrow_mut(), spill.blocks.try_borrow()) else {
            return false;
        };
        for (_, frame) in cached.extract_if(pages, |index, frame| frame.users() == 1 && blocks.get(*index).is_some()) {
            spill.count_clean(-1);
            self.uncache(frame);
        }
        if cached.is_empty() {
            // An empty map keeps a node.
            *cached = BTreeMap::new();
            spill.delist();
        }
        true
    }

    /// The number of bytes that still come from its source.
    pub fn source_bytes(&self) -> u64 {
        self.from_source.get()
    }

    /// Takes all frames and blocks of another file of a layer, which nothing uses any more. This one must be new, and
    /// keeps `source_bytes` of its source.
    pub fn take_over(&self, old: &Pages, source_bytes: u64) {
        let (Some(spill), Some(old_spill)) = (&self.spill, &old.spill) else { return };
        self.change();
        self.from_source.update(|bytes| bytes.min(source_bytes));
        self.cached.swap(&old.cached);
        spill.blocks.swap(&old_spill.blocks);
        spill.clean.swap(&old_spill.clean);
        if self.has_frames_to_spill() {
            spill.enlist();
        }
    }
}
