//! Allocation of blocks and inodes.
//!
//! Blocks that the running transaction has freed are not reused before the commit. Data are written to their final
//! location at once, and after a crash the old owner may exist again.

use crate::error::{Error, Result, corrupt};
use crate::{Device, FileSystem};
use alloc::vec;
use core::ops::Range;

/// A shorter run of free blocks is used only if no group has a longer one.
const GOOD_RUN: u32 = 16;

/// The purpose of an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// New data and names. Refused when only the reserve is left.
    Growth,
    /// Extents of data that were accepted before. May use the reserve.
    Upkeep,
}

/// 64 bits of a bitmap.
pub(crate) fn word(bitmap: &[u8], at: u32) -> u64 {
    let at = at as usize * 8;
    u64::from_le_bytes(bitmap[at..at + 8].try_into().expect("8 bytes"))
}

/// The first bit with this value in a range, or else its end.
pub(crate) fn find_bit(word: impl Fn(u32) -> u64, Range { start: mut at, end }: Range<u32>, value: bool) -> u32 {
    while at < end {
        let bits = word(at / 64) ^ if value { 0 } else { !0 };
        match bits >> (at % 64) {
            0 => at = (at / 64 + 1) * 64,
            rest => return end.min(at + rest.trailing_zeros()),
        }
    }
    end
}

/// The first free run of `want` bits in `from..end`, or else the longest one.
fn find_run(word: impl Fn(u32) -> u64, from: u32, end: u32, want: u32) -> Option<(u32, u32)> {
    let find = |at: u32, value: bool| find_bit(&word, at..end, value);
    let mut best = None;
    let mut at = find(from, false);
    while at < end {
        let stop = find(at, true).min(at.saturating_add(want));
        if best.is_none_or(|(_, length)| stop - at > length) {
            best = Some((at, stop - at));
        }
        if stop - at == want {
            break;
        }
        at = find(stop, false);
    }
    best
}

impl<D: Device> FileSystem<D> {
    /// Allocates up to `want` adjacent blocks, as close after `goal` as possible. Returns the first one and their
    /// number.
    pub(crate) fn take_blocks(&mut self, goal: u64, want: u32, purpose: Purpose) -> Result<(u64, u32)> {
        let free = self.free_blocks()?;
        let kept = if purpose == Purpose::Growth { self.kept_blocks() } else { 0 };
        let want = u64::from(want).min(free.saturating_sub(kept)).min(u64::from(self.layout.group_blocks)) as u32;
        if want == 0 {
            return Err(Error::NoSpace);
        }
        let (home, goal) =
            self.layout.group_of(if self.layout.holds(goal, 1) { goal } else { self.layout.first_block });
        for least in [want.min(GOOD_RUN), 1] {
            for distance in 0..self.layout.groups {
                let number = (home + distance) % self.layout.groups;
                let mut group = self.group(number)?;
                if group.free_blocks < least {
                    continue;
                }
                let bitmap = self.block_bitmap(&mut group)?;
                let freed = self.freed.get(&number);
                let word = |at: u32| word(&bitmap, at) | freed.map_or(0, |freed| word(freed, at));
                let end = self.layout.group_length(number);
                let near = if distance == 0 { find_run(word, goal, end, want) } else { None };
                let good = |run: &(u32, u32)| run.1 >= least;
                let Some((first, count)) = near.filter(good).or_else(|| find_run(word, 0, end, want).filter(good))
                else {
                    continue;
                };
                let block = self.layout.group_start(number) + u64::from(first);
                if !self.for_files(block, count.into()) {
                    return corrupt("block bitmap, with a system block free, of group", number.into());
                }
                self.mark_blocks(&mut group, first, count, true)?;
                self.count_free(-i64::from(count), 0)?;
                return Ok((block, count));
            }
        }
        Err(Error::NoSpace)
    }

    /// Frees blocks of data.
    pub(crate) fn release_blocks(&mut self, first: u64, count: u64) -> Result<()> {
        if !self.for_files(first, count) {
            return corrupt("a file that has a system block, block", first);
        }
        let mut first = first;
        let end = first + count;
        while first < end {
            let (number, bit) = self.layout.group_of(first);
            let now = (end - first).min(u64::from(self.layout.group_length(number) - bit)) as u32;
            let mut group = self.group(number)?;
            self.block_bitmap(&mut group)?;
            self.mark_blocks(&mut group, bit, now, false)?;
            let bytes = self.layout.block_bytes;
            let freed = self.freed.entry(number).or_insert_with(|| vec![0; bytes]);
            for bit in bit..bit + now {
                freed[bit as usize / 8] |= 1 << (bit % 8);
            }
            first += u64::from(now);
        }
        self.count_free(count as i64, 0)
    }

    /// Frees a metadata block of a directory, symbolic link or extent tree.
    pub(crate) fn release_metadata(&mut self, block: u64) -> Result<()> {
        self.release_blocks(block, 1)?;
        self.store.revoke(block);
        Ok(())
    }

    /// Allocates an inode near its directory.
    pub(crate) fn take_inode(&mut self, parent: u32, directory: bool) -> Result<u32> {
        let home = (parent - 1) / self.layout.group_inodes;
        for distance in 0..self.layout.groups {
            let number = (home + distance) % self.layout.groups;
            let mut group = self.group(number)?;
            if group.free_inodes == 0 {
                continue;
            }
            // A group with used inodes must also have an initialised block bitmap.
            self.block_bitmap(&mut group)?;
            let bitmap = self.inode_bitmap(&mut group)?;
            // The first inodes of the file system are reserved.
            let first = if number == 0 { self.layout.first_inode - 1 } else { 0 };
            let bits = self.layout.group_inodes;
            let Some((index, _)) = find_run(|at| word(&bitmap, at), first, bits, 1) else {
                continue;
            };
            group.unused_inodes = group.unused_inodes.min(bits - index - 1);
            group.directories += u32::from(directory);
            self.mark_inode(&mut group, index, true)?;
            self.count_free(0, -1)?;
            return Ok(number * bits + index + 1);
        }
        Err(Error::NoSpace)
    }

    pub(crate) fn release_inode(&mut self, inode: u32, directory: bool) -> Result<()> {
        let (number, index) = ((inode - 1) / self.layout.group_inodes, (inode - 1) % self.layout.group_inodes);
        let mut group = self.group(number)?;
        self.inode_bitmap(&mut group)?;
        group.directories = group.directories.saturating_sub(u32::from(directory));
        self.mark_inode(&mut group, index, false)?;
        self.count_free(0, 1)
    }
}

#[cfg(test)]
mod tests {
    use super::find_run;

    #[test]
    fn the_first_long_enough_run_is_found_else_the_longest() {
        // Taken: 0 to 9, 12 to 69, 75 to 127.
        let words = [!0 ^ 0b11 << 10, 0b11_1111 | !0 << 11];
        let word = |at: u32| words[at as usize];
        assert_eq!(find_run(word, 0, 128, 2), Some((10, 2)));
        assert_eq!(find_run(word, 0, 128, 4), Some((70, 4)));
        assert_eq!(find_run(word, 0, 128, 9), Some((70, 5)));
        assert_eq!(find_run(word, 11, 128, 1), Some((11, 1)));
        assert_eq!(find_run(word, 75, 128, 1), None);
        assert_eq!(find_run(word, 0, 72, 9), Some((10, 2)));
    }
}
