//! A range of RAM, and which of its frames are free. All its tables begin as zeros, so RAM that is never used costs the
//! host nothing, not even for them.

use crate::memory::frames::PAGE;

/// Frames of a block, which is one word of each bitmap.
pub const BLOCK: u64 = 64;
/// Bytes of a block.
pub const BLOCK_BYTES: u64 = BLOCK * PAGE;

/// A range of RAM. Frames have numbers from 0 here.
pub struct Zone {
    /// The physical address of frame 0.
    pub start: u64,
    /// One bit for each frame that is in use.
    used: &'static mut [u64],
    /// One bit for each frame that may not be zero.
    written: &'static mut [u64],
    /// One bit for each block without a free frame.
    full: &'static mut [u64],
    /// The reference count of each frame.
    pub users: &'static mut [u32],
    /// The words of `full` before this one have no free frame.
    lowest: usize,
    /// The number of free frames.
    pub free: u64,
    /// The number of blocks of which all frames are free.
    pub empty: u64,
    /// The number of empty blocks for which the host still has memory.
    pub idle: u64,
}

/// The lowest of `count` consecutive bits that are set.
fn run_in(mut bits: u64, count: u64) -> Option<u64> {
    let mut found = 1;
    while found < count {
        let step = found.min(count - found);
        bits &= bits >> step;
        found += step;
    }
    (bits != 0).then(|| bits.trailing_zeros().into())
}

/// The blocks that `count` frames from `first` on belong to, each with the bits of these frames.
fn masks(first: u64, count: u64) -> impl Iterator<Item = (usize, u64)> {
    let end = first + count;
    (first / BLOCK..end.div_ceil(BLOCK)).map(move |block| {
        let (from, to) = (first.max(block * BLOCK), end.min((block + 1) * BLOCK));
        (block as usize, u64::MAX >> (BLOCK - (to - from)) << (from % BLOCK))
    })
}

impl Zone {
    /// A zone without frames.
    pub const fn none() -> Self {
        let start = u64::MAX;
        Zone {
            start,
            used: &mut [],
            written: &mut [],
            full: &mut [],
            users: &mut [],
            lowest: 0,
            free: 0,
            empty: 0,
            idle: 0,
        }
    }

    /// An upper bound for the bytes that the tables of a zone of `bytes` take.
    pub fn table_bytes(bytes: u64) -> u64 {
        bytes / BLOCK_BYTES * (4 * BLOCK + 17) + 8
    }

    /// The free zone from `start` to `end`, which are multiples of a block. Its tables lie at `tables`, which it moves
    /// past them.
    ///
    /// # Safety
    /// [`table_bytes`](Self::table_bytes) at `tables` must be zero, aligned to 8, and given up for good.
    pub unsafe fn new(start: u64, end: u64, tables: &mut u64) -> Self {
        /// # Safety
        /// As above.
        unsafe fn table<T>(at: &mut u64, length: u64) -> &'static mut [T] {
            let start = core::mem::replace(at, *at + length * size_of::<T>() as u64);
            // SAFETY: guaranteed by the caller.
            unsafe { core::slice::from_raw_parts_mut(start as *mut T, length as usize) }
        }
        let blocks = (end - start) / BLOCK_BYTES;
        // SAFETY: guaranteed by the caller.
        let (used, written, full, users) = unsafe {
            (
                table(tables, blocks),
                table(tables, blocks),
                table(tables, blocks.div_ceil(64)),
                table(tables, blocks * BLOCK),
            )
        };
        Zone { start, used, written, full, users, lowest: 0, free: blocks * BLOCK, empty: blocks, idle: 0 }
    }

    /// The number of its frames.
    pub fn frames(&self) -> u64 {
        self.users.len() as u64
    }

    /// The number of the frame at this physical address, if it is in this zone.
    pub fn number(&self, address: u64) -> Option<u64> {
        address.checked_sub(self.start).map(|offset| offset / PAGE).filter(|&number| number < self.frames())
    }

    /// The blocks that have a free frame, upwards.
    fn open_blocks(&self) -> impl Iterator<Item = usize> {
        let in_word = |word: usize| {
            let rest = core::iter::successors(Some(!self.full[word]), |bits| Some(bits & bits.wrapping_sub(1)));
            rest.take_while(|&bits| bits != 0).map(move |bits| word * 64 + bits.trailing_zeros() as usize)
        };
        (self.lowest..self.full.len()).flat_map(in_word).take_while(|&block| block < self.used.len())
    }

    /// The first of the lowest `count` consecutive free frames in one block. `in_empty`: that may be an empty block.
    pub fn find_lowest(&self, count: u64, in_empty: bool) -> Option<u64> {
        let mut blocks = self.open_blocks().filter(|&block| in_empty || self.used[block] != 0);
        blocks.find_map(|block| Some(block as u64 * BLOCK + run_in(!self.used[block], count)?))
    }

    /// A free frame in the highest block that has one. `in_empty`: as above.
    pub fn find_highest(&self, in_empty: bool) -> Option<u64> {
        let in_word = |word: usize| {
            let top = |bits: u64| 63 - (bits | 1).leading_zeros() as usize;
            let rest = core::iter::successors(Some(!self.full[word]), move |&bits| Some(bits & !(1 << top(bits))));
            rest.take_while(|&bits| bits != 0).map(move |bits| word * 64 + top(bits))
        };
        let mut blocks = (self.lowest..self.full.len()).rev().flat_map(in_word);
        let block = blocks.find(|&block| self.used.get(block).is_some_and(|&used| in_empty || used != 0))?;
        Some(block as u64 * BLOCK + u64::from(self.used[block].trailing_ones()))
    }

    /// The first frame of the lowest `count` consecutive empty blocks.
    fn find_blocks(&self, count: u64) -> Option<u64> {
        let mut run = 0;
        let last = self.used.iter().position(|&used| {
            run = if used == 0 { run + 1 } else { 0 };
            run == count
        })?;
        Some((last as u64 + 1 - count) * BLOCK)
    }

    /// Takes `count` consecutive frames, and returns their physical address. `in_empty`: as above.
    pub fn take_run(&mut self, count: u64, in_empty: bool) -> Option<u64> {
        let first = match count.div_ceil(BLOCK) {
            1 => self.find_lowest(count, in_empty)?,
            blocks => in_empty.then(|| self.find_blocks(blocks))??,
        };
        self.take(first, count);
        Some(self.start + first * PAGE)
    }

    /// Marks free frames as used. Returns whether all of them are zero.
    pub fn take(&mut self, first: u64, count: u64) -> bool {
        let mut is_zero = true;
        for (block, mask) in masks(first, count) {
            if self.used[block] == 0 {
                self.empty -= 1;
                self.idle -= u64::from(self.written[block] != 0);
            }
            is_zero &= self.written[block] & mask == 0;
            self.used[block] |= mask;
            self.written[block] |= mask;
            self.full[block / 64] |= u64::from(self.used[block] == u64::MAX) << (block % 64);
        }
        while self.full.get(self.lowest) == Some(&u64::MAX) {
            self.lowest += 1;
        }
        self.free -= count;
        is_zero
    }

    /// Marks used frames as free.
    pub fn release(&mut self, first: u64, count: u64) {
        for (block, mask) in masks(first, count) {
            self.used[block] &= !mask;
            self.full[block / 64] &= !(1 << (block % 64));
            self.lowest = self.lowest.min(block / 64);
            if self.used[block] == 0 {
                self.empty += 1;
                self.idle += 1;
            }
        }
        self.free += count;
    }

    /// Calls `clear` with the address and the number of consecutive idle blocks, at most `at_once`, from the top down
    /// and for at most `most` blocks in all. It must fill them with zeros. Returns their number.
    pub fn clear_idle(&mut self, most: u64, at_once: u64, clear: impl Fn(u64, u64)) -> u64 {
        let (mut end, mut cleared) = (self.used.len(), 0);
        while cleared < most && self.idle > 0 {
            let is_idle = |&block: &usize| self.used[block] == 0 && self.written[block] != 0;
            let Some(last) = (0..end).rfind(is_idle) else { break };
            let count = (0..=last).rev().take(at_once.min(most - cleared) as usize).take_while(is_idle).count();
            end = last + 1 - count;
            self.written[end..=last].fill(0);
            clear(self.start + end as u64 * BLOCK_BYTES, count as u64);
            self.idle -= count as u64;
            cleared += count as u64;
        }
        cleared
    }
}
