//! Block groups: their descriptors and bitmaps, including those that `mke2fs` has not initialised.

use crate::bytes::{crc16, crc32c, le16, le32, put16, put32};
use crate::error::{Result, corrupt};
use crate::store::Block;
use crate::superblock::Layout;
use crate::{Device, FileSystem};
use alloc::vec;
use alloc::vec::Vec;

const INODES_UNINITIALISED: u16 = 1;
const BLOCKS_UNINITIALISED: u16 = 2;
const CHECKSUM: usize = 0x1e;

/// Offsets of the lower and the upper half of each field. Only descriptors of 64 bytes have the upper half.
const BLOCK_BITMAP: (usize, usize) = (0x00, 0x20);
const INODE_BITMAP: (usize, usize) = (0x04, 0x24);
const INODE_TABLE: (usize, usize) = (0x08, 0x28);
const FREE_BLOCKS: (usize, usize) = (0x0c, 0x2c);
const FREE_INODES: (usize, usize) = (0x0e, 0x2e);
const DIRECTORIES: (usize, usize) = (0x10, 0x30);
const FLAGS: usize = 0x12;
const BLOCK_BITMAP_CHECKSUM: (usize, usize) = (0x18, 0x38);
const INODE_BITMAP_CHECKSUM: (usize, usize) = (0x1a, 0x3a);
const UNUSED_INODES: (usize, usize) = (0x1c, 0x32);

/// A group descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) number: u32,
    pub(crate) block_bitmap: u64,
    pub(crate) inode_bitmap: u64,
    pub(crate) inode_table: u64,
    pub(crate) free_blocks: u32,
    pub(crate) free_inodes: u32,
    pub(crate) directories: u32,
    /// Number of inodes at the end of the table that were never used. Their blocks may have any contents.
    pub(crate) unused_inodes: u32,
    flags: u16,
    block_bitmap_checksum: u32,
    inode_bitmap_checksum: u32,
}

fn halves16(raw: &[u8], (low, high): (usize, usize)) -> u32 {
    u32::from(le16(raw, low)) | if raw.len() >= 64 { u32::from(le16(raw, high)) << 16 } else { 0 }
}

fn put_halves16(raw: &mut [u8], (low, high): (usize, usize), value: u32) {
    put16(raw, low, value as u16);
    if raw.len() >= 64 {
        put16(raw, high, (value >> 16) as u16);
    }
}

fn halves32(raw: &[u8], (low, high): (usize, usize)) -> u64 {
    u64::from(le32(raw, low)) | if raw.len() >= 64 { u64::from(le32(raw, high)) << 32 } else { 0 }
}

impl Layout {
    /// The checksum of the first `bits` bits of a bitmap. Descriptors of 32 bytes have only its lower half.
    fn bitmap_checksum(&self, bitmap: &[u8], bits: u32) -> u32 {
        let checksum = crc32c(self.seed, &bitmap[..bits as usize / 8]);
        if self.descriptor_bytes >= 64 { checksum } else { checksum & 0xffff }
    }
}

impl<D: Device> FileSystem<D> {
    /// The block with a group's descriptor, and the offset there.
    pub(crate) fn descriptor_place(&self, group: u32) -> (u64, usize) {
        (self.layout.descriptor_block(group), group as usize * self.layout.descriptor_bytes % self.layout.block_bytes)
    }

    /// Describes an empty group of the layout, which has its bitmaps and inodes at its start.
    pub(crate) fn add_group(&mut self, number: u32) -> Result<()> {
        let (layout, (block, at)) = (&self.layout, self.descriptor_place(number));
        let (inodes, first) = (layout.group_inodes, layout.group_start(number) + layout.backup_blocks(number));
        let end = layout.group_start(number) + u64::from(layout.group_length(number));
        let mut group = Group {
            number,
            block_bitmap: first,
            inode_bitmap: first + 1,
            inode_table: first + 2,
            free_blocks: (end - first - 2 - self.inode_table_blocks()) as u32,
            free_inodes: inodes,
            directories: 0,
            unused_inodes: inodes,
            flags: INODES_UNINITIALISED | BLOCKS_UNINITIALISED,
            block_bitmap_checksum: 0,
            inode_bitmap_checksum: 0,
        };
        let bytes = if at == 0 { self.store.fresh_block(block, 0) } else { self.store.block_mut(block)? };
        let raw = &mut bytes[at..at + layout.descriptor_bytes];
        raw.fill(0);
        for ((low, high), value) in [(BLOCK_BITMAP, first), (INODE_BITMAP, first + 1), (INODE_TABLE, first + 2)] {
            put32(raw, low, value as u32);
            if raw.len() >= 64 {
                put32(raw, high, (value >> 32) as u32);
            }
        }
        // `e2fsck` wants the last group to have its bitmap.
        if number == layout.groups - 1 {
            self.block_bitmap(&mut group)?;
        }
        self.put_group(&group)?;
        self.count_free(group.free_blocks.into(), inodes as i32)
    }

    fn descriptor_checksum(&self, group: u32, raw: &[u8]) -> u16 {
        let number = group.to_le_bytes();
        if self.layout.checksums() {
            let seed = crc32c(crc32c(self.layout.seed, &number), &raw[..CHECKSUM]);
            crc32c(crc32c(seed, &[0; 2]), &raw[CHECKSUM + 2..]) as u16
        } else {
            crc16(&[&self.layout.uuid, &number, &raw[..CHECKSUM], &raw[CHECKSUM + 2..]])
        }
    }

    pub(crate) fn group(&mut self, number: u32) -> Result<Group> {
        let (block, at) = self.descriptor_place(number);
        let bytes = self.store.block(block)?;
        let raw = &bytes[at..at + self.layout.descriptor_bytes];
        if self.layout.group_checksums() && self.descriptor_checksum(number, raw) != le16(raw, CHECKSUM) {
            return corrupt("checksum of the descriptor of group", number.into());
        }
        let layout = &self.layout;
        let group = Group {
            number,
            block_bitmap: halves32(raw, BLOCK_BITMAP),
            inode_bitmap: halves32(raw, INODE_BITMAP),
            inode_table: halves32(raw, INODE_TABLE),
            free_blocks: halves16(raw, FREE_BLOCKS),
            free_inodes: halves16(raw, FREE_INODES),
            directories: halves16(raw, DIRECTORIES),
            unused_inodes: if layout.group_checksums() { halves16(raw, UNUSED_INODES) } else { 0 },
            flags: if layout.group_checksums() { le16(raw, FLAGS) } else { 0 },
            block_bitmap_checksum: halves16(raw, BLOCK_BITMAP_CHECKSUM),
            inode_bitmap_checksum: halves16(raw, INODE_BITMAP_CHECKSUM),
        };
        let right = layout.holds(group.block_bitmap, 1)
            && layout.holds(group.inode_bitmap, 1)
            && layout.holds(group.inode_table, self.inode_table_blocks())
            && group.free_blocks <= layout.group_length(number)
            && group.free_inodes <= layout.group_inodes
            && group.unused_inodes <= layout.group_inodes;
        if right { Ok(group) } else { corrupt("descriptor of group", number.into()) }
    }

    pub(crate) fn put_group(&mut self, group: &Group) -> Result<()> {
        let (block, at) = self.descriptor_place(group.number);
        let length = self.layout.descriptor_bytes;
        let mut raw = self.store.block(block)?[at..at + length].to_vec();
        put_halves16(&mut raw, FREE_BLOCKS, group.free_blocks);
        put_halves16(&mut raw, FREE_INODES, group.free_inodes);
        put_halves16(&mut raw, DIRECTORIES, group.directories);
        if self.layout.group_checksums() {
            put16(&mut raw, FLAGS, group.flags);
            put_halves16(&mut raw, UNUSED_INODES, group.unused_inodes);
            if self.layout.checksums() {
                put_halves16(&mut raw, BLOCK_BITMAP_CHECKSUM, group.block_bitmap_checksum);
                put_halves16(&mut raw, INODE_BITMAP_CHECKSUM, group.inode_bitmap_checksum);
            }
            let checksum = self.descriptor_checksum(group.number, &raw);
            put16(&mut raw, CHECKSUM, checksum);
        }
        self.store.block_mut(block)?[at..at + length].copy_from_slice(&raw);
        Ok(())
    }

    pub(crate) fn inode_table_blocks(&self) -> u64 {
        let layout = &self.layout;
        (u64::from(layout.group_inodes) * layout.inode_bytes as u64).div_ceil(layout.block_bytes as u64)
    }

    fn read_bitmap(&mut self, block: u64, bits: u32, checksum: u32, group: u32) -> Result<Block> {
        let bitmap = self.store.block(block)?;
        if !self.store.is_checked(block, 0) {
            if self.layout.checksums() && self.layout.bitmap_checksum(&bitmap, bits) != checksum {
                return corrupt("checksum of a bitmap of group", group.into());
            }
            self.store.set_checked(block, 0);
        }
        Ok(bitmap)
    }

    /// The block bitmap of a group. If `mke2fs` has not written it, creates it from the layout.
    pub(crate) fn block_bitmap(&mut self, group: &mut Group) -> Result<Block> {
        let bitmap = self.peek_block_bitmap(group)?;
        if group.flags & BLOCKS_UNINITIALISED != 0 {
            self.store.fresh_block(group.block_bitmap, 0).copy_from_slice(&bitmap);
            group.flags &= !BLOCKS_UNINITIALISED;
            group.block_bitmap_checksum = self.layout.bitmap_checksum(&bitmap, self.layout.group_blocks);
        }
        Ok(bitmap)
    }

    /// The same without a change of the file system.
    pub(crate) fn peek_block_bitmap(&mut self, group: &Group) -> Result<Block> {
        let layout = &self.layout;
        if group.flags & BLOCKS_UNINITIALISED == 0 {
            let (bits, checksum) = (layout.group_blocks, group.block_bitmap_checksum);
            return self.read_bitmap(group.block_bitmap, bits, checksum, group.number);
        }
        let (start, length) = (layout.group_start(group.number), u64::from(layout.group_length(group.number)));
        let table = group.inode_table..group.inode_table + self.inode_table_blocks();
        let taken = [
            (start, start + layout.backup_blocks(group.number)),
            (group.block_bitmap, group.block_bitmap + 1),
            (group.inode_bitmap, group.inode_bitmap + 1),
            (table.start, table.end),
            (start + length, start + 8 * layout.block_bytes as u64),
        ];
        let bits = 8 * layout.block_bytes as u64;
        let mut bitmap = vec![0; layout.block_bytes];
        for (first, end) in taken {
            for bit in first.max(start)..end.min(start + bits) {
                bitmap[(bit - start) as usize / 8] |= 1 << ((bit - start) % 8);
            }
        }
        Ok(Block::new(bitmap.into()))
    }

    /// The inode bitmap of a group.
    pub(crate) fn inode_bitmap(&mut self, group: &mut Group) -> Result<Block> {
        let (layout, bits) = (&self.layout, self.layout.group_inodes);
        if group.flags & INODES_UNINITIALISED == 0 {
            return self.read_bitmap(group.inode_bitmap, bits, group.inode_bitmap_checksum, group.number);
        }
        let bitmap = self.store.fresh_block(group.inode_bitmap, 0);
        bitmap[bits as usize / 8..].fill(0xff);
        group.flags &= !INODES_UNINITIALISED;
        group.inode_bitmap_checksum = layout.bitmap_checksum(bitmap, bits);
        self.store.block(group.inode_bitmap)
    }

    /// Sets or clears bits in a bitmap. All of them must have the opposite value.
    fn flip(&mut self, bitmap: u64, group: u32, first: u32, count: u32, value: bool) -> Result<()> {
        let bytes = self.store.block_mut(bitmap)?;
        for bit in first..first + count {
            let (byte, mask) = (&mut bytes[bit as usize / 8], 1 << (bit % 8));
            if (*byte & mask != 0) == value {
                return corrupt("bitmap, with something taken or freed twice, of group", group.into());
            }
            *byte ^= mask;
        }
        Ok(())
    }

    /// Marks blocks of a group as used or free. Call [`FileSystem::block_bitmap`] first.
    pub(crate) fn mark_blocks(&mut self, group: &mut Group, first: u32, count: u32, taken: bool) -> Result<()> {
        self.flip(group.block_bitmap, group.number, first, count, taken)?;
        group.free_blocks = group.free_blocks.wrapping_add_signed(if taken { -(count as i32) } else { count as i32 });
        if group.free_blocks > self.layout.group_length(group.number) {
            return corrupt("number of free blocks of group", group.number.into());
        }
        let bitmap = self.store.block(group.block_bitmap)?;
        group.block_bitmap_checksum = self.layout.bitmap_checksum(&bitmap, self.layout.group_blocks);
        self.put_group(group)
    }

    /// Marks an inode of a group as used or free. Call [`FileSystem::inode_bitmap`] first.
    pub(crate) fn mark_inode(&mut self, group: &mut Group, index: u32, taken: bool) -> Result<()> {
        self.flip(group.inode_bitmap, group.number, index, 1, taken)?;
        group.free_inodes = group.free_inodes.wrapping_add_signed(if taken { -1 } else { 1 });
        if group.free_inodes > self.layout.group_inodes {
            return corrupt("number of free inodes of group", group.number.into());
        }
        let bitmap = self.store.block(group.inode_bitmap)?;
        group.inode_bitmap_checksum = self.layout.bitmap_checksum(&bitmap, self.layout.group_inodes);
        self.put_group(group)
    }

    /// Checks all descriptors, and lists the blocks of the file system's own structures, which no file may use.
    pub(crate) fn find_system_blocks(&mut self) -> Result<()> {
        let mut found: Vec<(u64, u64)> = Vec::new();
        for number in 0..self.layout.groups {
            let group = self.group(number)?;
            let start = self.layout.group_start(number);
            found.push((start, start + self.layout.backup_blocks(number)));
            found.push((group.block_bitmap, group.block_bitmap + 1));
            found.push((group.inode_bitmap, group.inode_bitmap + 1));
            found.push((group.inode_table, group.inode_table + self.inode_table_blocks()));
        }
        found.retain(|(first, end)| first < end);
        found.sort_unstable();
        let mut merged: Vec<(u64, u64)> = Vec::new();
        for (first, end) in found {
            match merged.last_mut() {
                Some(last) if first < last.1 => return corrupt("structures of two groups in block", first),
                Some(last) if first == last.1 => last.1 = end,
                _ => merged.push((first, end)),
            }
        }
        self.system_blocks = merged;
        Ok(())
    }

    /// Whether a file may use these blocks.
    pub(crate) fn for_files(&self, first: u64, count: u64) -> bool {
        let next = self.system_blocks.partition_point(|&(_, end)| end <= first);
        self.layout.holds(first, count)
            && self.system_blocks.get(next).is_none_or(|&(system, _)| system >= first.saturating_add(count))
    }
}
