//! Which blocks of the hidden volume are in use. They are handed out by *segments*, so that writes are large.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;

use lockstep_abi::layers::BYTES;

use crate::errno::{Answer, ENOSPC};
use crate::memory::frames::PAGE;

/// The blocks of a segment: one bit of a word for each.
pub const SEGMENT: u64 = u64::BITS as u64;
pub const SEGMENT_BYTES: u64 = SEGMENT * PAGE;
pub const SEGMENTS: u64 = BYTES / SEGMENT_BYTES;

/// The segments that these blocks are in, each with their bits.
fn masks(blocks: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
    let segments = if blocks.is_empty() { 0..0 } else { blocks.start / SEGMENT..blocks.end.div_ceil(SEGMENT) };
    segments.map(move |segment| {
        let (from, to) =
            (blocks.start.saturating_sub(segment * SEGMENT), (blocks.end - segment * SEGMENT).min(SEGMENT));
        (segment, u64::MAX >> (SEGMENT - (to - from)) << from)
    })
}

/// Some blocks: their bits, by segment.
#[derive(Clone, Default)]
pub struct BlockSet(pub BTreeMap<u64, u64>);

impl BlockSet {
    pub fn add(&mut self, blocks: Range<u64>) {
        masks(blocks).for_each(|(segment, mask)| *self.0.entry(segment).or_default() |= mask);
    }

    pub fn contains(&self, blocks: Range<u64>) -> bool {
        masks(blocks).all(|(segment, mask)| self.0.get(&segment).is_some_and(|own| own & mask == mask))
    }
}

#[derive(Clone, Copy, Default)]
struct Segment {
    /// Pages of files have these blocks.
    live: u64,
    /// The next boot may need these.
    saved: u64,
    /// These may take space on the storage.
    written: u64,
}

impl Segment {
    fn unused(&self) -> u64 {
        self.written & !self.live & !self.saved
    }
}

/// The segments that were ever used. The first one has the headers, and is not handed out.
#[derive(Default)]
pub struct Blocks {
    segments: Vec<Segment>,
    /// No segment before this one is free.
    first_free: usize,
    live: u64,
}

impl Blocks {
    /// Those of a volume on which earlier boots may have written so many segments.
    pub fn new(segments: u64) -> Self {
        let mut all = alloc::vec![Segment { written: u64::MAX, ..Segment::default() }; segments.max(1) as usize];
        all[0].written = 0;
        Blocks { segments: all, first_free: 1, live: 0 }
    }

    /// The number of segments up to the last one that may take space.
    pub fn end(&self) -> u64 {
        self.segments.iter().rposition(|it| it.written | it.live | it.saved != 0).map_or(1, |last| last as u64 + 1)
    }

    /// The number of blocks that pages have.
    pub fn live(&self) -> u64 {
        self.live
    }

    /// Finds a free segment. The caller must mark some of it before it asks again.
    pub fn free_segment(&mut self) -> Answer<u64> {
        let free = self.segments[self.first_free..].iter().position(|segment| segment.live | segment.saved == 0);
        self.first_free = free.map_or(self.segments.len(), |offset| self.first_free + offset);
        if self.first_free as u64 == SEGMENTS {
            return Err(ENOSPC);
        }
        if free.is_none() {
            self.segments.push(Segment::default());
        }
        Ok(self.first_free as u64)
    }

    pub fn mark_live(&mut self, blocks: Range<u64>) {
        for (index, mask) in masks(blocks) {
            let segment = &mut self.segments[index as usize];
            self.live += u64::from((mask & !segment.live).count_ones());
            segment.live |= mask;
            segment.written |= mask;
        }
    }

    pub fn release(&mut self, blocks: Range<u64>) {
        for (index, mask) in masks(blocks) {
            let segment = &mut self.segments[index as usize];
            self.live -= u64::from((mask & segment.live).count_ones());
            segment.live &= !mask;
            self.first_free = self.first_free.min(index as usize);
        }
    }

    /// Keeps these blocks until the next [`keep_only`](Self::keep_only).
    pub fn keep(&mut self, blocks: &BlockSet) {
        for (index, mask) in &blocks.0 {
            let segment = &mut self.segments[*index as usize];
            segment.saved |= mask;
            segment.written |= mask;
        }
    }

    pub fn keep_only<'a>(&mut self, sets: impl Iterator<Item = &'a BlockSet>) {
        self.segments.iter_mut().for_each(|segment| segment.saved = 0);
        self.first_free = 1;
        sets.for_each(|blocks| self.keep(blocks));
    }

    /// The first run of blocks from `from` on that take space in vain. The caller discards it.
    pub fn take_unused(&mut self, from: u64) -> Option<Range<u64>> {
        let first = (from / SEGMENT) as usize;
        let index = first + self.segments.get(first..)?.iter().position(|segment| segment.unused() != 0)?;
        let start = index as u64 * SEGMENT + u64::from(self.segments[index].unused().trailing_zeros());
        let mut end = start;
        while let Some(segment) = self.segments.get_mut((end / SEGMENT) as usize)
            && let count @ 1.. = u64::from((segment.unused() >> (end % SEGMENT)).trailing_ones())
        {
            masks(end..end + count).for_each(|(_, mask)| segment.written &= !mask);
            end += count;
        }
        Some(start..end)
    }
}
