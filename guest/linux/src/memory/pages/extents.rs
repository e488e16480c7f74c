//! Maps pages of a file to blocks of a disk. A run of consecutive pages in consecutive blocks takes one entry.

use alloc::collections::BTreeMap;
use core::ops::Range;

/// Consecutive pages, from the block `block` on.
#[derive(Clone)]
pub struct Extent {
    pub pages: Range<u64>,
    pub block: u64,
}

impl Extent {
    pub fn count(&self) -> u64 {
        self.pages.end - self.pages.start
    }

    pub fn blocks(&self) -> Range<u64> {
        self.block..self.block + self.count()
    }

    fn part(&self, pages: Range<u64>) -> Extent {
        Extent { block: self.block + (pages.start - self.pages.start), pages }
    }
}

#[derive(Default)]
pub(super) struct Extents {
    /// The first page and the first block of each, by its end.
    by_end: BTreeMap<u64, (u64, u64)>,
    count: u64,
}

impl Extents {
    /// The number of pages that have a block.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The first extent that has a page from `index` on.
    fn reaching(&self, index: u64) -> Option<Extent> {
        let (&end, &(start, block)) = self.by_end.range(index.checked_add(1)?..).next()?;
        Some(Extent { pages: start..end, block })
    }

    /// The same, without its pages before `index`.
    pub fn starting_at(&self, index: u64) -> Option<Extent> {
        self.reaching(index).map(|extent| extent.part(extent.pages.start.max(index)..extent.pages.end))
    }

    pub fn get(&self, index: u64) -> Option<u64> {
        self.starting_at(index).filter(|extent| extent.pages.start == index).map(|extent| extent.block)
    }

    /// Adds pages that have no block yet.
    pub fn insert(&mut self, new: Extent) {
        self.count += new.count();
        let continues = |(start, block): &(u64, u64)| block + (new.pages.start - start) == new.block;
        let before = self.by_end.get(&new.pages.start).copied().filter(continues);
        if before.is_some() {
            self.by_end.remove(&new.pages.start);
        }
        self.by_end.insert(new.pages.end, before.unwrap_or((new.pages.start, new.block)));
    }

    /// Removes and returns the first run of these pages that has blocks.
    pub fn take_first(&mut self, pages: &Range<u64>) -> Option<Extent> {
        let old = self.reaching(pages.start).filter(|extent| extent.pages.start < pages.end && !pages.is_empty())?;
        let taken = old.part(old.pages.start.max(pages.start)..old.pages.end.min(pages.end));
        self.by_end.remove(&old.pages.end);
        for rest in [old.pages.start..taken.pages.start, taken.pages.end..old.pages.end] {
            if !rest.is_empty() {
                self.by_end.insert(rest.end, (rest.start, old.part(rest).block));
            }
        }
        self.count -= taken.count();
        Some(taken)
    }
}
