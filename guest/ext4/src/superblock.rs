//! The superblock: the geometry, which changes only when the file system grows, and the counters.

use crate::bytes::{crc32c, le16, le32, le32x2, put16, put32};
use crate::error::{Error, Result, corrupt};
use crate::features::{self, compatible, incompatible, read_only_compatible};
use crate::hash::{HALF_MD4, TEA};
use crate::{Device, FileSystem};
use alloc::vec::Vec;

/// Offset of the superblock on the device, and its size in bytes.
pub(crate) const SUPERBLOCK_OFFSET: u64 = 1024;
pub(crate) const SUPERBLOCK_BYTES: usize = 1024;

const FREE_BLOCKS: (usize, usize) = (0x0c, 0x158);
const FREE_INODES: usize = 0x10;
const STATE: usize = 0x3a;
const STATE_ERRORS: u16 = 2;
const INCOMPATIBLE: usize = 0x60;
const LAST_ORPHAN: usize = 0xe8;
const CHECKSUM: usize = 0x3fc;

/// The geometry and features from the superblock.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) block_bytes: usize,
    pub(crate) blocks: u64,
    /// The first block of the first group: 1 for blocks of 1 KiB, because block 0 is the boot sector, and otherwise 0.
    pub(crate) first_block: u64,
    pub(crate) groups: u32,
    pub(crate) group_blocks: u32,
    pub(crate) group_inodes: u32,
    pub(crate) inodes: u32,
    pub(crate) first_inode: u32,
    pub(crate) inode_bytes: usize,
    pub(crate) extra_inode_bytes: u16,
    pub(crate) descriptor_bytes: usize,
    /// Reserved blocks after the group descriptors.
    pub(crate) reserved_descriptor_blocks: u64,
    /// With `meta_bg`: the number of descriptor blocks that still follow the superblock.
    first_meta_group: Option<u32>,
    pub(crate) backup_groups: [u32; 2],
    pub(crate) journal_inode: u32,
    pub(crate) uuid: [u8; 16],
    /// The seed of all metadata checksums.
    pub(crate) seed: u32,
    pub(crate) hash_seed: [u32; 4],
    pub(crate) hash_version: u8,
    /// Whether names are hashed as unsigned bytes.
    pub(crate) hash_unsigned: bool,
    compatible: u32,
    incompatible: u32,
    read_only_compatible: u32,
}

impl Layout {
    /// Reads the superblock, and checks everything except its checksum. `device_bytes`: the size of the device.
    pub(crate) fn parse(raw: &[u8], device_bytes: u64, read_only: bool) -> Result<Self> {
        if le16(raw, 0x38) != 0xef53 {
            return Err(Error::NotExt4);
        }
        let bad = |what| corrupt(what, 0);
        let [compatible, incompatible, read_only_compatible] = [0x5c, 0x60, 0x64].map(|at| le32(raw, at));
        features::check(compatible, incompatible, read_only_compatible, read_only)?;
        let log_block = le32(raw, 0x18);
        if log_block > 2 {
            return Err(Error::Unsupported {
                feature: "blocks larger than 4 KiB",
                remedy: "make the file system with `mke2fs -t ext4 -b 4096`",
            });
        }
        let block_bytes = 1024_usize << log_block;
        let most_bits = 8 * block_bytes as u32;
        let wide = incompatible & incompatible::WIDE != 0;
        let uuid: [u8; 16] = raw[0x68..0x78].try_into().expect("16 bytes");
        let seed = if incompatible & incompatible::CSUM_SEED != 0 { le32(raw, 0x270) } else { crc32c(!0, &uuid) };
        let mut layout = Self {
            block_bytes,
            blocks: if wide { le32x2(raw, 0x4, 0x150) } else { u64::from(le32(raw, 0x4)) },
            first_block: u64::from(le32(raw, 0x14)),
            groups: 0,
            group_blocks: le32(raw, 0x20),
            group_inodes: le32(raw, 0x28),
            inodes: le32(raw, 0x0),
            first_inode: le32(raw, 0x54),
            inode_bytes: usize::from(le16(raw, 0x58)),
            extra_inode_bytes: le16(raw, 0x15e),
            descriptor_bytes: if wide { usize::from(le16(raw, 0xfe)) } else { 32 },
            reserved_descriptor_blocks: u64::from(le16(raw, 0xce)),
            first_meta_group: (incompatible & incompatible::META_BG != 0).then(|| le32(raw, 0x104)),
            backup_groups: [le32(raw, 0x24c), le32(raw, 0x250)],
            journal_inode: le32(raw, 0xe0),
            uuid,
            seed,
            hash_seed: [0xec, 0xf0, 0xf4, 0xf8].map(|at| le32(raw, at)),
            hash_version: if raw[0xfc] <= TEA { raw[0xfc] } else { HALF_MD4 },
            hash_unsigned: le32(raw, 0x160) & 2 != 0,
            compatible,
            incompatible,
            read_only_compatible,
        };
        if le32(raw, 0x4c) == 0 {
            return Err(Error::Unsupported { feature: "revision 0", remedy: "`tune2fs -r 1` changes it" });
        }
        if layout.first_block != u64::from(block_bytes == 1024) {
            return bad("first data block in superblock");
        }
        if !(8..=most_bits).contains(&layout.group_blocks) || !layout.group_blocks.is_multiple_of(8) {
            return bad("blocks per group in superblock");
        }
        if layout.blocks <= layout.first_block || layout.blocks > device_bytes / block_bytes as u64 {
            return bad("file system larger than its device, in superblock");
        }
        let groups = (layout.blocks - layout.first_block).div_ceil(u64::from(layout.group_blocks));
        if !(8..=most_bits).contains(&layout.group_inodes)
            || groups * u64::from(layout.group_inodes) != u64::from(layout.inodes)
        {
            return bad("number of inodes in superblock");
        }
        layout.groups = groups as u32;
        if !layout.inode_bytes.is_power_of_two() || !(128..=block_bytes).contains(&layout.inode_bytes) {
            return bad("size of inodes in superblock");
        }
        if usize::from(layout.extra_inode_bytes) > layout.inode_bytes - 128
            || !layout.extra_inode_bytes.is_multiple_of(4)
        {
            return bad("extra size of inodes in superblock");
        }
        let least = if wide { 64 } else { 32 };
        if !layout.descriptor_bytes.is_power_of_two() || !(least..=1024).contains(&layout.descriptor_bytes) {
            return bad("size of group descriptors in superblock");
        }
        if layout.first_block + 1 + layout.descriptor_blocks() >= layout.blocks {
            return bad("group descriptors larger than the file system, in superblock");
        }
        if !read_only && le16(raw, STATE) & STATE_ERRORS != 0 {
            return bad("Linux found errors, as is noted in superblock");
        }
        Ok(layout)
    }

    /// Sets the checksum of a superblock.
    fn seal(&self, raw: &mut [u8]) {
        if self.checksums() {
            put32(raw, CHECKSUM, crc32c(!0, &raw[..CHECKSUM]));
        }
    }

    /// Whether the checksum of this superblock is correct.
    pub(crate) fn is_whole(&self, raw: &[u8]) -> bool {
        !self.checksums() || crc32c(!0, &raw[..CHECKSUM]) == le32(raw, CHECKSUM)
    }

    /// Whether a power failure has mixed the superblock's sectors from before and after [`FileSystem::mark_recovery`].
    /// All other fields are correct then.
    pub(crate) fn is_torn(&self, raw: &[u8]) -> bool {
        let mut other = raw.to_vec();
        put32(&mut other, INCOMPATIBLE, le32(raw, INCOMPATIBLE) ^ incompatible::RECOVER);
        self.is_whole(&other)
    }

    pub(crate) fn checksums(&self) -> bool {
        self.read_only_compatible & read_only_compatible::METADATA_CSUM != 0
    }

    /// Whether group descriptors have checksums. Only then they can be marked as not initialised.
    pub(crate) fn group_checksums(&self) -> bool {
        self.read_only_compatible & (read_only_compatible::METADATA_CSUM | read_only_compatible::GDT_CSUM) != 0
    }

    pub(crate) fn wide(&self) -> bool {
        self.incompatible & incompatible::WIDE != 0
    }

    pub(crate) fn directory_index(&self) -> bool {
        self.compatible & compatible::DIR_INDEX != 0
    }

    pub(crate) fn many_directories(&self) -> bool {
        self.read_only_compatible & read_only_compatible::DIR_NLINK != 0
    }

    pub(crate) fn needs_recovery(&self) -> bool {
        self.incompatible & incompatible::RECOVER != 0
    }

    pub(crate) fn has_extended_attributes(&self) -> bool {
        self.compatible & compatible::EXT_ATTR != 0
    }

    pub(crate) fn has_journal(&self) -> bool {
        self.compatible & compatible::HAS_JOURNAL != 0
    }

    /// Whether groups can be added without a change of the others.
    pub(crate) fn can_grow(&self) -> bool {
        let has_fixed_copies = self.compatible & compatible::SPARSE_SUPER2 != 0 || self.reserved_descriptor_blocks > 0;
        self.first_meta_group == Some(0) && self.group_checksums() && !has_fixed_copies
    }

    /// The same layout with another size.
    pub(crate) fn with_blocks(&self, blocks: u64) -> Self {
        let groups = (blocks - self.first_block).div_ceil(self.group_blocks.into()) as u32;
        Self { blocks, groups, inodes: groups * self.group_inodes, ..self.clone() }
    }

    pub(crate) fn descriptors_per_block(&self) -> u32 {
        (self.block_bytes / self.descriptor_bytes) as u32
    }

    /// The number of descriptor blocks that follow the superblock.
    pub(crate) fn descriptor_blocks(&self) -> u64 {
        self.first_meta_group.unwrap_or_else(|| self.groups.div_ceil(self.descriptors_per_block())).into()
    }

    /// The block with a group's descriptor.
    pub(crate) fn descriptor_block(&self, group: u32) -> u64 {
        let index = group / self.descriptors_per_block();
        if u64::from(index) < self.descriptor_blocks() {
            return self.first_block + 1 + u64::from(index);
        }
        let first = index * self.descriptors_per_block();
        self.group_start(first) + u64::from(self.has_superblock(first))
    }

    /// Number of blocks for the superblock and the group descriptors, or their copies, at the start of this group.
    pub(crate) fn backup_blocks(&self, group: u32) -> u64 {
        let (per_block, superblock) = (self.descriptors_per_block(), u64::from(self.has_superblock(group)));
        if u64::from(group / per_block) < self.descriptor_blocks() {
            return superblock * (1 + self.descriptor_blocks() + self.reserved_descriptor_blocks);
        }
        superblock + u64::from([0, 1, per_block - 1].contains(&(group % per_block)))
    }

    /// Whether this group begins with the superblock or a copy.
    pub(crate) fn has_superblock(&self, group: u32) -> bool {
        let power = |base: u32| {
            let mut power = base;
            while power < group {
                power = power.saturating_mul(base);
            }
            power == group
        };
        if group == 0 {
            true
        } else if self.compatible & compatible::SPARSE_SUPER2 != 0 {
            self.backup_groups.contains(&group)
        } else if self.read_only_compatible & read_only_compatible::SPARSE_SUPER != 0 {
            group == 1 || power(3) || power(5) || power(7)
        } else {
            true
        }
    }

    /// The first block of a group.
    pub(crate) fn group_start(&self, group: u32) -> u64 {
        self.first_block + u64::from(group) * u64::from(self.group_blocks)
    }

    /// Number of blocks in a group. The last one may be shorter.
    pub(crate) fn group_length(&self, group: u32) -> u32 {
        (self.blocks - self.group_start(group)).min(u64::from(self.group_blocks)) as u32
    }

    /// The group of a block, and its index there.
    pub(crate) fn group_of(&self, block: u64) -> (u32, u32) {
        let number = block.saturating_sub(self.first_block);
        let length = u64::from(self.group_blocks);
        ((number / length) as u32, (number % length) as u32)
    }

    /// Whether these blocks exist.
    pub(crate) fn holds(&self, first: u64, count: u64) -> bool {
        first >= self.first_block && first.checked_add(count).is_some_and(|end| end <= self.blocks)
    }
}

/// Sizes and free space, as for `statfs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Statistics {
    /// Size of a block in bytes.
    pub block_bytes: u32,
    /// Number of blocks for data and metadata.
    pub blocks: u64,
    /// Number of free blocks.
    pub free_blocks: u64,
    /// Number of free blocks for new data. The rest is reserved for metadata, so that data that were accepted can
    /// always be written.
    pub available_blocks: u64,
    /// Number of inodes.
    pub inodes: u32,
    /// Number of free inodes.
    pub free_inodes: u32,
}

impl<D: Device> FileSystem<D> {
    /// The block with the superblock, and the offset there.
    fn superblock_place(&self) -> (u64, usize) {
        let block_bytes = self.layout.block_bytes as u64;
        (SUPERBLOCK_OFFSET / block_bytes, (SUPERBLOCK_OFFSET % block_bytes) as usize)
    }

    pub(crate) fn superblock<T>(&mut self, read: impl FnOnce(&[u8]) -> T) -> Result<T> {
        let (block, at) = self.superblock_place();
        let bytes = self.store.block(block)?;
        Ok(read(&bytes[at..at + SUPERBLOCK_BYTES]))
    }

    pub(crate) fn change_superblock(&mut self, change: impl FnOnce(&mut [u8])) -> Result<()> {
        let (block, at) = self.superblock_place();
        let bytes = &mut self.store.block_mut(block)?[at..at + SUPERBLOCK_BYTES];
        change(bytes);
        self.layout.seal(bytes);
        Ok(())
    }

    /// The copy of the superblock for this group.
    pub(crate) fn superblock_copy(&mut self, group: u32) -> Result<Vec<u8>> {
        let mut raw = self.superblock(<[u8]>::to_vec)?;
        put16(&mut raw, 0x5a, group.min(u16::MAX.into()) as u16);
        put32(&mut raw, INCOMPATIBLE, self.layout.incompatible & !incompatible::RECOVER);
        put32(&mut raw, LAST_ORPHAN, 0);
        self.layout.seal(&mut raw);
        Ok(raw)
    }

    /// Stores the layout's numbers of blocks and inodes.
    pub(crate) fn put_size(&mut self) -> Result<()> {
        let (inodes, blocks) = (self.layout.inodes, self.layout.blocks);
        self.change_superblock(|raw| {
            for (at, value) in [(0x0, inodes), (0x4, blocks as u32), (0x150, (blocks >> 32) as u32)] {
                put32(raw, at, value);
            }
        })
    }

    pub(crate) fn free_blocks(&mut self) -> Result<u64> {
        let wide = self.layout.wide();
        self.superblock(|raw| {
            if wide { le32x2(raw, FREE_BLOCKS.0, FREE_BLOCKS.1) } else { u64::from(le32(raw, FREE_BLOCKS.0)) }
        })
    }

    /// Updates the numbers of free blocks and inodes. Negative values are allocations.
    pub(crate) fn count_free(&mut self, blocks: i64, inodes: i32) -> Result<()> {
        let free = self.free_blocks()?.saturating_add_signed(blocks);
        let wide = self.layout.wide();
        self.change_superblock(|raw| {
            put32(raw, FREE_BLOCKS.0, free as u32);
            if wide {
                put32(raw, FREE_BLOCKS.1, (free >> 32) as u32);
            }
            let free_inodes = le32(raw, FREE_INODES).saturating_add_signed(inodes);
            put32(raw, FREE_INODES, free_inodes);
        })
    }

    /// The first inode of the orphan list; 0 if it is empty.
    pub(crate) fn first_orphan(&mut self) -> Result<u32> {
        self.superblock(|raw| le32(raw, LAST_ORPHAN))
    }

    pub(crate) fn set_first_orphan(&mut self, inode: u32) -> Result<()> {
        self.change_superblock(|raw| put32(raw, LAST_ORPHAN, inode))
    }

    /// Marks whether the journal may need recovery. Written directly to the device, and not through the journal.
    pub(crate) fn mark_recovery(&mut self, needed: bool) -> Result<()> {
        self.change_superblock(|raw| {
            let others = le32(raw, INCOMPATIBLE) & !incompatible::RECOVER;
            put32(raw, INCOMPATIBLE, others | if needed { incompatible::RECOVER } else { 0 });
        })?;
        self.store.keep();
        self.store.committed();
        self.store.checkpoint()
    }

    /// Sizes and free space.
    pub fn statistics(&mut self) -> Result<Statistics> {
        let free_blocks = self.free_blocks()?;
        let free_inodes = self.superblock(|raw| le32(raw, FREE_INODES))?;
        let layout = &self.layout;
        let overhead: u64 = self.system_blocks.iter().map(|(first, end)| end - first).sum();
        Ok(Statistics {
            block_bytes: layout.block_bytes as u32,
            blocks: layout.blocks.saturating_sub(layout.first_block + overhead),
            free_blocks,
            available_blocks: free_blocks.saturating_sub(self.kept_blocks()),
            inodes: layout.inodes,
            free_inodes,
        })
    }

    /// Number of free blocks that are reserved for metadata. A write to allocated blocks must succeed, but may need a
    /// block for the file's extents.
    pub(crate) fn kept_blocks(&self) -> u64 {
        (self.layout.blocks / 50).min(4096)
    }
}
