//! Makes a mounted file system as large as its device.
//!
//! With `meta_bg`, a new group has all its structures, and at times a block of descriptors, in its own blocks. So nothing
//! moves, and each step is an ordinary operation of the journal.

use crate::error::{Error, Result};
use crate::superblock::Layout;
use crate::{Device, FileSystem};

/// The most groups that one operation adds.
const STEP_GROUPS: u32 = 32;
/// A last group that would have fewer blocks for files is left out.
const LEAST_FREE_BLOCKS: u64 = 64;

impl<D: Device> FileSystem<D> {
    /// Adds the space that the device has behind the file system, durably. After a crash or a failure, a part of it may
    /// have been added.
    pub fn grow(&mut self) -> Result<()> {
        let (blocks, old_groups) = (self.usable_blocks(), self.layout.groups);
        if blocks <= self.layout.blocks {
            return Ok(());
        }
        if !self.layout.can_grow() {
            return Err(Error::Unsupported {
                feature: "a layout that cannot grow while it is mounted",
                remedy: "`resize2fs` enlarges it when no VM has it",
            });
        }
        let mut grown = Ok(());
        while grown.is_ok() && self.layout.blocks < blocks {
            let old = self.layout.clone();
            let new = old.with_blocks(blocks.min(old.group_start(old.groups.saturating_add(STEP_GROUPS))));
            grown = self.operation(|fs| fs.extend(&old, &new)).inspect_err(|_| self.layout = old.clone());
        }
        self.find_system_blocks()?;
        grown?;
        self.commit()?;
        self.write_backups(old_groups - 1)
    }

    /// The number of the device's blocks that the file system can have.
    fn usable_blocks(&self) -> u64 {
        let layout = &self.layout;
        let numbered = if layout.wide() { u64::MAX } else { u32::MAX.into() };
        let most = layout.group_start(u32::MAX / layout.group_inodes).min(numbered);
        let whole = layout.with_blocks((self.store.device.bytes() / layout.block_bytes as u64).min(most));
        let last = whole.groups - 1;
        let needed = whole.backup_blocks(last) + 2 + self.inode_table_blocks() + LEAST_FREE_BLOCKS;
        let is_useful = last < layout.groups || u64::from(whole.group_length(last)) >= needed;
        if is_useful { whole.blocks } else { whole.group_start(last) }
    }

    fn extend(&mut self, old: &Layout, new: &Layout) -> Result<()> {
        self.layout = old.clone();
        let mut last = self.group(old.groups - 1)?;
        self.block_bitmap(&mut last)?;
        self.layout = new.clone();
        // The bits behind the end of a group are set.
        let length = old.group_length(last.number);
        let more = new.group_length(last.number) - length;
        self.mark_blocks(&mut last, length, more, false)?;
        self.count_free(more.into(), 0)?;
        (old.groups..new.groups).try_for_each(|number| self.add_group(number))?;
        self.put_size()
    }

    /// Writes the copies of the superblock, and those of the descriptors from the group `first` on. Only `e2fsck` reads
    /// them, after damage, so they bypass the journal.
    pub(crate) fn write_backups(&mut self, first: u32) -> Result<()> {
        let per_block = self.layout.descriptors_per_block();
        for number in 1..self.layout.groups {
            let (start, has_superblock) = (self.layout.group_start(number), self.layout.has_superblock(number));
            if has_superblock {
                let copy = self.superblock_copy(number)?;
                self.store.write(start, &copy)?;
            }
            if number / per_block >= first / per_block && [1, per_block - 1].contains(&(number % per_block)) {
                let descriptors = self.store.block(self.descriptor_place(number).0)?;
                self.store.write(start + u64::from(has_superblock), &descriptors)?;
            }
        }
        Ok(self.store.device.flush()?)
    }
}
