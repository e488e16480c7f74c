//! Makes a new file system that can [grow](FileSystem::grow).
//!
//! Until the file system is complete, with its first contents, a marker stands in the place of its superblock. So nothing
//! mounts a file system that a crash has left incomplete, and nothing but that or zeros is taken for a blank device.

use crate::allocation::Purpose;
use crate::bytes::{put16, put32};
use crate::error::{Error, Result};
use crate::extents::{self, Extent};
use crate::features::{compatible, incompatible, read_only_compatible};
use crate::hash::HALF_MD4;
use crate::inode::{CONTENTS, FileType};
use crate::journal;
use crate::store::{REQUEST_BYTES, Store};
use crate::superblock::{Layout, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET};
use crate::{Device, FileSystem, New, Node, ROOT};
use alloc::vec;
use alloc::vec::Vec;

/// The name of the directory in the root to which `e2fsck` moves files that have lost their names.
pub const LOST_AND_FOUND: &[u8] = b"lost+found";
/// The size of the smallest device that can get a file system, in bytes.
pub const LEAST_BYTES: u64 = 16 << 20;

const MARKER: &[u8] = b"lockstep is making a file system here\n";
/// A power failure leaves each sector old or new.
const SECTOR_BYTES: usize = 512;
/// A device is blank if it begins with this many zeros. Descriptors, bitmaps and inodes of an ext4 file system would be
/// among them, even if its superblock was erased.
const BLANK_BYTES: u64 = 1 << 20;

const BLOCK_BYTES: usize = 4096;
const GROUP_BLOCKS: u32 = 8 * BLOCK_BYTES as u32;
/// One for 16 KiB, as with `mke2fs`.
const GROUP_INODES: u32 = GROUP_BLOCKS / 4;
const JOURNAL_INODE: u32 = 8;
const FIRST_INODE: u32 = 11;

/// Whether [`FileSystem::format`] would destroy nothing: the device is empty, or an earlier call was not finished.
pub fn is_blank(device: &mut impl Device) -> Result<bool> {
    let mut raw = vec![0; SUPERBLOCK_BYTES];
    device.read(SUPERBLOCK_OFFSET, &mut raw)?;
    if raw.iter().any(|&byte| byte != 0) {
        return Ok(raw.starts_with(MARKER));
    }
    for offset in (0..BLANK_BYTES.min(device.bytes())).step_by(REQUEST_BYTES) {
        let mut bytes = vec![0; REQUEST_BYTES.min((device.bytes() - offset) as usize)];
        device.read(offset, &mut bytes)?;
        if bytes.iter().any(|&byte| byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The superblock of a file system with one group, which has nothing free yet.
fn superblock(blocks: u32, random: &[u8; 32], time: i64) -> Vec<u8> {
    use {incompatible as i, read_only_compatible as r};
    let (mut raw, seconds) = (vec![0; SUPERBLOCK_BYTES], (time / 1_000_000_000) as u32);
    for (at, value) in [
        (0x00, GROUP_INODES),
        (0x04, blocks),
        (0x18, BLOCK_BYTES.ilog2() - 10),
        (0x1c, BLOCK_BYTES.ilog2() - 10),
        (0x20, GROUP_BLOCKS),
        (0x24, GROUP_BLOCKS),
        (0x28, GROUP_INODES),
        (0x30, seconds), // written
        (0x40, seconds), // checked
        (0x4c, 1),       // revision
        (0x54, FIRST_INODE),
        (0x5c, compatible::HAS_JOURNAL | compatible::EXT_ATTR | compatible::DIR_INDEX),
        (0x60, i::FILETYPE | i::META_BG | i::EXTENTS | i::WIDE),
        (0x64, r::SPARSE_SUPER | r::LARGE_FILE | r::HUGE_FILE | r::DIR_NLINK | r::EXTRA_ISIZE | r::METADATA_CSUM),
        (0xe0, JOURNAL_INODE),
        (0x108, seconds), // made
        (0x160, 1),       // names are hashed as signed bytes
    ] {
        put32(&mut raw, at, value);
    }
    for (at, value) in [
        (0x36, u16::MAX), // no check after some number of mounts
        (0x38, 0xef53),
        (0x3a, 1),   // clean
        (0x3c, 1),   // Linux continues after errors
        (0x58, 256), // bytes of an inode
        (0xfe, 64),  // bytes of a descriptor
        (0x15c, 32), // extra bytes of an inode: needed
        (0x15e, 32), // and wanted
    ] {
        put16(&mut raw, at, value);
    }
    raw[0x68..0x78].copy_from_slice(&random[..16]); // UUID
    raw[0xec..0xfc].copy_from_slice(&random[16..]); // the seed of hashes
    raw[0xfc] = HALF_MD4;
    raw[0x175] = 1; // checksums are CRC-32C
    raw
}

/// A superblock whose first sector is the marker.
fn marked(superblock: &[u8]) -> Vec<u8> {
    let mut raw = superblock.to_vec();
    raw[..SECTOR_BYTES].fill(0);
    raw[..MARKER.len()].copy_from_slice(MARKER);
    raw
}

impl<D: Device> FileSystem<D> {
    /// Makes an empty file system, and mounts it. The device stays [blank](is_blank) until
    /// [`finish_format`](Self::finish_format). `time` is in nanoseconds since 1970.
    pub fn format(mut device: D, random: &[u8; 32], time: i64) -> Result<Self> {
        if device.bytes() < LEAST_BYTES {
            return Err(Error::NoSpace);
        }
        device.write(SUPERBLOCK_OFFSET, &marked(&[0; SUPERBLOCK_BYTES]))?;
        device.flush()?;
        let blocks = device.bytes() / BLOCK_BYTES as u64;
        let raw = superblock(blocks.min(GROUP_BLOCKS.into()) as u32, random, time);
        let layout = Layout::parse(&raw, device.bytes(), false)?;
        let mut fs = Self::new(Store::new(device, BLOCK_BYTES), layout);
        fs.time = time;
        fs.store.withheld = Some(vec![0; BLOCK_BYTES]);
        fs.store.fresh_block(0, 0)[SUPERBLOCK_OFFSET as usize..][..SUPERBLOCK_BYTES].copy_from_slice(&raw);
        fs.add_group(0)?;
        fs.find_system_blocks()?;
        fs.reserve_inodes()?;
        fs.make_root()?;
        // The journal does not grow with the file system.
        fs.make_journal((blocks / 32).clamp(1024, 8192) as u32)?;
        let journal = fs.open_journal(false, false)?.expect("the mount is writable");
        fs.start_journal(journal)?;
        fs.create(ROOT, LOST_AND_FOUND, &New { node: Node::Directory, permissions: 0o700, uid: 0, gid: 0 })?;
        fs.grow()?;
        Ok(fs)
    }

    /// Makes a new file system durable with all that it has now.
    pub fn finish_format(&mut self) -> Result<()> {
        self.commit()?;
        let first = self.store.withheld.take().ok_or(Error::Invalid)?;
        // This is the superblock of the last checkpoint. The journal has what came later.
        let superblock = &first[SUPERBLOCK_OFFSET as usize..][..SUPERBLOCK_BYTES];
        for step in [&marked(superblock), superblock] {
            self.store.device.write(SUPERBLOCK_OFFSET, step)?;
            self.store.device.flush()?;
        }
        Ok(())
    }

    fn reserve_inodes(&mut self) -> Result<()> {
        let mut group = self.group(0)?;
        self.inode_bitmap(&mut group)?;
        self.store.fresh_block(group.inode_table, 0);
        let reserved = FIRST_INODE - 1;
        (group.unused_inodes, group.directories) = (GROUP_INODES - reserved, 1);
        (0..reserved).try_for_each(|index| self.mark_inode(&mut group, index, true))?;
        self.count_free(0, -(reserved as i32))
    }

    fn make_root(&mut self) -> Result<()> {
        let mut root = self.new_inode(ROOT, FileType::Directory.mode() | 0o755, 0, 0)?;
        self.begin_directory(&mut root, ROOT)?;
        self.put_inode(&mut root)
    }

    fn make_journal(&mut self, blocks: u32) -> Result<()> {
        let (block, length) = self.take_blocks(0, blocks, Purpose::Growth)?;
        let mut inode = self.new_inode(JOURNAL_INODE, FileType::Regular.mode() | 0o600, 0, 0)?;
        inode.set_links(1);
        inode.set_size(u64::from(length) * BLOCK_BYTES as u64);
        inode.count_blocks(length.into(), BLOCK_BYTES);
        extents::clear(&mut inode);
        self.replace(&mut inode, 0, length, Some(Extent { logical: 0, length, block, unwritten: false }))?;
        self.put_inode(&mut inode)?;
        // With this copy, `e2fsck` finds the journal although its inode is damaged.
        self.change_superblock(|raw| {
            raw[0xfd] = 1;
            raw[0x10c..][..CONTENTS.len()].copy_from_slice(&inode.raw[CONTENTS]);
            put32(raw, 0x14c, inode.size() as u32);
        })?;
        Ok(self.store.write(block, &journal::new_superblock(BLOCK_BYTES, length, &self.layout.uuid))?)
    }
}
