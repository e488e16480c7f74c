//! Tells the device which blocks are free, so that its storage gets their space back.
//!
//! A block is discarded only while it is free both now and in the last commit, to which a crash would return. The bitmaps
//! decide that at the moment of the discard. So the backlog only says where to look, and may be coarse.

use crate::allocation::{find_bit, word};
use crate::error::{Error, Result, corrupt};
use crate::{Device, FileSystem};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;

/// The chunks of a group's bitmap. With blocks of 4 KiB, each stands for 1 MiB.
const CHUNKS: u32 = u128::BITS;

/// Where committed transactions have freed blocks that were not discarded yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// For each group, a bit for each such chunk. No value is 0.
    chunks: BTreeMap<u32, u128>,
    /// The group that the current pass has reached, and the chunks that it has left there.
    pass: Option<(u32, u128)>,
    /// The rest of the adjacent chunks that it is at.
    blocks: Range<u64>,
}

impl Backlog {
    /// Adds the bitmaps of the blocks that a transaction has freed.
    pub(crate) fn add(&mut self, freed: BTreeMap<u32, Vec<u8>>) {
        for (group, bitmap) in freed {
            for (chunk, bytes) in bitmap.chunks(bitmap.len() / CHUNKS as usize).enumerate() {
                if bytes.iter().any(|&byte| byte != 0) {
                    *self.chunks.entry(group).or_default() |= 1 << chunk;
                }
            }
        }
    }

    /// Takes the next adjacent chunks, with their group. A pass visits each group once, so it ends under any load.
    fn take(&mut self) -> Option<(u32, Range<u32>)> {
        if self.pass.is_none_or(|(_, left)| left == 0) {
            let from = self.pass.take().map_or(0, |(group, _)| group + 1);
            let group = *self.chunks.range(from..).next()?.0;
            self.pass = self.chunks.remove_entry(&group);
        }
        let (group, left) = self.pass.as_mut()?;
        let first = left.trailing_zeros();
        let end = first + (*left >> first).trailing_ones();
        *left &= u128::MAX.unbounded_shl(end);
        Some((*group, first..end))
    }
}

/// The progress of a [`FileSystem::trim`].
#[derive(Debug)]
pub struct Trim {
    blocks: Range<u64>,
    min_blocks: u64,
    /// The bytes that were discarded so far.
    pub discarded_bytes: u64,
}

impl<D: Device> FileSystem<D> {
    fn chunk_blocks(&self) -> u32 {
        8 * self.layout.block_bytes as u32 / CHUNKS
    }

    /// An upper bound of the bytes that [`discard_freed`](Self::discard_freed) has yet to discard.
    pub fn backlog_bytes(&self) -> u64 {
        let Backlog { chunks, pass, blocks } = &self.backlog;
        let masks = chunks.values().copied().chain(pass.map(|(_, left)| left));
        let count: u64 = masks.map(|mask| u64::from(mask.count_ones())).sum();
        (count * u64::from(self.chunk_blocks()) + (blocks.end - blocks.start)) * self.layout.block_bytes as u64
    }

    /// A step of a pass over what commits have freed since the mount: at most one discard. Returns false at the end of
    /// the pass. It also works after [`unmount`](Self::unmount). What fails is not tried again.
    pub fn discard_freed(&mut self) -> Result<bool> {
        let mut blocks = core::mem::take(&mut self.backlog.blocks);
        if blocks.is_empty() {
            let Some((group, chunks)) = self.backlog.take() else { return Ok(false) };
            let (start, length) = (self.layout.group_start(group), self.layout.group_length(group));
            let block = |chunk: u32| start + u64::from(length.min(chunk * self.chunk_blocks()));
            blocks = block(chunks.start)..block(chunks.end);
        }
        self.discard_run(&mut blocks, 1)?;
        self.backlog.blocks = blocks;
        Ok(true)
    }

    /// Begins to discard the free runs of at least `min_bytes` in a range of bytes. The arguments are those of `FITRIM`.
    pub fn begin_trim(&self, start: u64, length: u64, min_bytes: u64) -> Result<Trim> {
        let layout = &self.layout;
        let [first, count, min_blocks] = [start, length, min_bytes].map(|bytes| bytes / layout.block_bytes as u64);
        if self.journal.is_none() {
            return Err(Error::ReadOnly);
        }
        if first >= layout.blocks || count == 0 || min_blocks > layout.group_blocks.into() {
            return Err(Error::Invalid);
        }
        let blocks = first.max(layout.first_block)..layout.blocks.min(first + count);
        Ok(Trim { blocks, min_blocks: min_blocks.max(1), discarded_bytes: 0 })
    }

    /// A step of that: at most one discard. Returns false at the end.
    pub fn trim(&mut self, trim: &mut Trim) -> Result<bool> {
        trim.discarded_bytes += self.discard_run(&mut trim.blocks, trim.min_blocks)?;
        Ok(!trim.blocks.is_empty())
    }

    /// Discards the first free run of at least `min_blocks` in the first group of `blocks`, and returns its bytes.
    /// Advances `blocks` past it, or past the group if that has none.
    fn discard_run(&mut self, blocks: &mut Range<u64>, min_blocks: u64) -> Result<u64> {
        if self.stopped {
            return Err(Error::Stopped);
        }
        if blocks.is_empty() {
            return Ok(0);
        }
        self.store.sweep();
        let (number, mut at) = self.layout.group_of(blocks.start);
        let (group, start) = (self.group(number)?, self.layout.group_start(number));
        let (bitmap, freed) = (self.peek_block_bitmap(&group)?, self.freed.get(&number));
        let is_needed = |at: u32| word(&bitmap, at) | freed.map_or(0, |freed| word(freed, at));
        let end = (blocks.end - start).min(self.layout.group_length(number).into()) as u32;
        while at < end {
            let first = find_bit(is_needed, at..end, false);
            at = find_bit(is_needed, first..end, true);
            blocks.start = start + u64::from(at);
            let (first, count) = (start + u64::from(first), u64::from(at - first));
            if count >= min_blocks {
                if !self.for_files(first, count) {
                    return corrupt("block bitmap, with a system block free, of group", number.into());
                }
                let [offset, bytes] = [first, count].map(|blocks| blocks * self.layout.block_bytes as u64);
                self.store.device.discard(offset, bytes)?;
                return Ok(bytes);
            }
        }
        Ok(0)
    }
}
