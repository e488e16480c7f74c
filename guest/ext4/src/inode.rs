//! Inodes: their fields on the disk, and their attributes for the kernel.

use crate::bytes::{crc32c, le16, le32, put16, put32};
use crate::error::{Error, Result, corrupt};
use crate::{Device, FileSystem};
use alloc::vec;
use alloc::vec::Vec;

const MODE: usize = 0x00;
const UID: (usize, usize) = (0x02, 0x78);
const SIZE: (usize, usize) = (0x04, 0x6c);
const ACCESSED: (usize, usize) = (0x08, 0x8c);
const CHANGED: (usize, usize) = (0x0c, 0x84);
const MODIFIED: (usize, usize) = (0x10, 0x88);
const CREATED: (usize, usize) = (0x90, 0x94);
/// The time of the removal, or the next inode in the orphan list.
const REMOVED: usize = 0x14;
const GID: (usize, usize) = (0x18, 0x7a);
const LINKS: usize = 0x1a;
const SECTORS: (usize, usize) = (0x1c, 0x74);
const FLAGS: usize = 0x20;
/// 60 bytes: the root of the extents, the target of a short symbolic link, or a device's number.
pub(crate) const CONTENTS: core::ops::Range<usize> = 0x28..0x64;
const GENERATION: usize = 0x64;
const ATTRIBUTES_BLOCK: (usize, usize) = (0x68, 0x76);
const CHECKSUM: (usize, usize) = (0x7c, 0x82);
const EXTRA_BYTES: usize = 0x80;

pub(crate) const FLAG_INDEX: u32 = 0x1000;
const FLAG_HUGE: u32 = 0x4_0000;
pub(crate) const FLAG_EXTENTS: u32 = 0x8_0000;
const TYPE_MASK: u16 = 0xf000;

/// The type of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileType {
    /// A regular file.
    Regular,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A unix socket.
    Socket,
    /// A character device.
    CharacterDevice,
    /// A block device.
    BlockDevice,
}

/// Each type, with its bits in the mode and its number in directories.
const TYPES: [(FileType, u16, u8); 7] = [
    (FileType::Regular, 0x8000, 1),
    (FileType::Directory, 0x4000, 2),
    (FileType::Symlink, 0xa000, 7),
    (FileType::Fifo, 0x1000, 5),
    (FileType::Socket, 0xc000, 6),
    (FileType::CharacterDevice, 0x2000, 3),
    (FileType::BlockDevice, 0x6000, 4),
];

impl FileType {
    /// The bits in the mode: `S_IFREG` and so on.
    pub fn mode(self) -> u16 {
        TYPES.iter().find(|entry| entry.0 == self).map_or(0, |entry| entry.1)
    }

    pub(crate) fn in_directory(self) -> u8 {
        TYPES.iter().find(|entry| entry.0 == self).map_or(0, |entry| entry.2)
    }

    pub(crate) fn from_directory(number: u8) -> Option<Self> {
        TYPES.iter().find(|entry| entry.2 == number).map(|entry| entry.0)
    }
}

/// The attributes for `stat`. Times are in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// The type.
    pub file_type: FileType,
    /// Permissions, with set-user-ID, set-group-ID and sticky bit: 12 bits.
    pub permissions: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Number of names. 1 for a directory with very many subdirectories.
    pub links: u16,
    /// Size in bytes.
    pub size: u64,
    /// Allocated space in units of 512 bytes.
    pub sectors: u64,
    /// Major and minor number of a device.
    pub device: (u32, u32),
    /// Last access.
    pub accessed: i64,
    /// Last change of the contents.
    pub modified: i64,
    /// Last change of the inode.
    pub changed: i64,
    /// Creation, or 0 if the inodes have no field for it.
    pub created: i64,
    /// A number that distinguishes files that have used the same inode.
    pub generation: u32,
}

/// The changes of [`FileSystem::set_attributes`]. `None` keeps the old value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Permissions: 12 bits.
    pub permissions: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Last access, in nanoseconds since 1970.
    pub accessed: Option<i64>,
    /// Last change of the contents.
    pub modified: Option<i64>,
    /// Last change of the inode. `None`: the file system's time, see [`FileSystem::set_time`].
    pub changed: Option<i64>,
}

/// An inode in its format on the disk.
#[derive(Clone, Debug)]
pub(crate) struct Inode {
    pub(crate) number: u32,
    pub(crate) raw: Vec<u8>,
}

impl Inode {
    /// Whether the inode has a field that ends at this offset.
    fn has(&self, end: usize) -> bool {
        end <= 128 || (self.raw.len() > 128 && end <= 128 + usize::from(le16(&self.raw, EXTRA_BYTES)))
    }

    fn halves(&self, (low, high): (usize, usize)) -> u32 {
        u32::from(le16(&self.raw, low)) | u32::from(le16(&self.raw, high)) << 16
    }

    fn put_halves(&mut self, (low, high): (usize, usize), value: u32) {
        put16(&mut self.raw, low, value as u16);
        put16(&mut self.raw, high, (value >> 16) as u16);
    }

    fn time(&self, (seconds, extra): (usize, usize)) -> i64 {
        if !self.has(seconds + 4) {
            return 0;
        }
        let low = i64::from(le32(&self.raw, seconds) as i32);
        let extra = if self.has(extra + 4) { le32(&self.raw, extra) } else { 0 };
        (low + (i64::from(extra & 3) << 32)).saturating_mul(1_000_000_000).saturating_add((extra >> 2).into())
    }

    fn put_time(&mut self, (at, extra): (usize, usize), time: i64) {
        let (seconds, nanoseconds) = (time.div_euclid(1_000_000_000), time.rem_euclid(1_000_000_000));
        if self.has(at + 4) {
            put32(&mut self.raw, at, seconds as u32);
        }
        if self.has(extra + 4) {
            let epoch = (seconds - i64::from(seconds as i32)) >> 32 & 3;
            put32(&mut self.raw, extra, (nanoseconds as u32) << 2 | epoch as u32);
        }
    }

    pub(crate) fn file_type(&self) -> Option<FileType> {
        let mode = le16(&self.raw, MODE) & TYPE_MASK;
        TYPES.iter().find(|entry| entry.1 == mode).map(|entry| entry.0)
    }

    pub(crate) fn is(&self, file_type: FileType) -> bool {
        self.file_type() == Some(file_type)
    }

    pub(crate) fn size(&self) -> u64 {
        u64::from(le32(&self.raw, SIZE.0)) | u64::from(le32(&self.raw, SIZE.1)) << 32
    }

    pub(crate) fn set_size(&mut self, size: u64) {
        put32(&mut self.raw, SIZE.0, size as u32);
        put32(&mut self.raw, SIZE.1, (size >> 32) as u32);
    }

    pub(crate) fn links(&self) -> u16 {
        le16(&self.raw, LINKS)
    }

    pub(crate) fn set_links(&mut self, links: u16) {
        put16(&mut self.raw, LINKS, links);
    }

    pub(crate) fn flags(&self) -> u32 {
        le32(&self.raw, FLAGS)
    }

    pub(crate) fn set_flags(&mut self, flags: u32) {
        put32(&mut self.raw, FLAGS, flags);
    }

    /// Whether its contents are in extents.
    pub(crate) fn has_extents(&self) -> bool {
        self.flags() & FLAG_EXTENTS != 0
    }

    pub(crate) fn next_orphan(&self) -> u32 {
        le32(&self.raw, REMOVED)
    }

    pub(crate) fn set_next_orphan(&mut self, next: u32) {
        put32(&mut self.raw, REMOVED, next);
    }

    /// The block with extended attributes that do not fit into the inode; 0 if there is none.
    pub(crate) fn attributes_block(&self) -> u64 {
        u64::from(le32(&self.raw, ATTRIBUTES_BLOCK.0)) | u64::from(le16(&self.raw, ATTRIBUTES_BLOCK.1)) << 32
    }

    pub(crate) fn set_attributes_block(&mut self, block: u64) {
        put32(&mut self.raw, ATTRIBUTES_BLOCK.0, block as u32);
        put16(&mut self.raw, ATTRIBUTES_BLOCK.1, (block >> 32) as u16);
    }

    /// Where the space for extended attributes begins, after the fields. Without any, this is the inode's end.
    pub(crate) fn rest(&self) -> usize {
        match if self.raw.len() > 128 { usize::from(le16(&self.raw, EXTRA_BYTES)) } else { 0 } {
            extra if extra > 0 && extra.is_multiple_of(4) => 128 + extra,
            _ => self.raw.len(),
        }
    }

    /// Updates the times after a change of the contents.
    pub(crate) fn touch(&mut self, time: i64) {
        self.put_time(MODIFIED, time);
        self.put_time(CHANGED, time);
    }

    pub(crate) fn touch_inode(&mut self, time: i64) {
        self.put_time(CHANGED, time);
    }

    fn sectors(&self, block_bytes: usize) -> u64 {
        let number = u64::from(le32(&self.raw, SECTORS.0)) | u64::from(le16(&self.raw, SECTORS.1)) << 32;
        if self.flags() & FLAG_HUGE == 0 { number } else { number * (block_bytes / 512) as u64 }
    }

    /// Updates the number of allocated blocks.
    pub(crate) fn count_blocks(&mut self, blocks: i64, block_bytes: usize) {
        let unit = if self.flags() & FLAG_HUGE == 0 { block_bytes as i64 / 512 } else { 1 };
        let number = u64::from(le32(&self.raw, SECTORS.0)) | u64::from(le16(&self.raw, SECTORS.1)) << 32;
        let number = number.saturating_add_signed(blocks * unit);
        put32(&mut self.raw, SECTORS.0, number as u32);
        put16(&mut self.raw, SECTORS.1, (number >> 32) as u16);
    }

    /// The seed for the checksums of this inode and of its blocks.
    pub(crate) fn seed(&self, seed: u32) -> u32 {
        crc32c(crc32c(seed, &self.number.to_le_bytes()), &self.raw[GENERATION..GENERATION + 4])
    }

    fn checksum(&self, seed: u32) -> u32 {
        let mut raw = self.raw.clone();
        put16(&mut raw, CHECKSUM.0, 0);
        let wide = self.has(CHECKSUM.1 + 2) && raw.len() > 128;
        if wide {
            put16(&mut raw, CHECKSUM.1, 0);
        }
        let checksum = crc32c(self.seed(seed), &raw);
        if wide { checksum } else { checksum & 0xffff }
    }

    fn stored_checksum(&self) -> u32 {
        let high = if self.raw.len() > 128 && self.has(CHECKSUM.1 + 2) { le16(&self.raw, CHECKSUM.1) } else { 0 };
        u32::from(le16(&self.raw, CHECKSUM.0)) | u32::from(high) << 16
    }

    fn device(&self) -> (u32, u32) {
        let (old, new) = (le32(&self.raw, CONTENTS.start), le32(&self.raw, CONTENTS.start + 4));
        match self.file_type() {
            Some(FileType::CharacterDevice | FileType::BlockDevice) if old != 0 => (old >> 8 & 0xff, old & 0xff),
            Some(FileType::CharacterDevice | FileType::BlockDevice) => {
                (new >> 8 & 0xfff, new & 0xff | new >> 12 & 0xf_ff00)
            }
            _ => (0, 0),
        }
    }

    pub(crate) fn set_device(&mut self, major: u32, minor: u32) {
        let (old, new) = if major < 256 && minor < 256 {
            (major << 8 | minor, 0)
        } else {
            (0, minor & 0xff | major << 8 | (minor & !0xff) << 12)
        };
        put32(&mut self.raw, CONTENTS.start, old);
        put32(&mut self.raw, CONTENTS.start + 4, new);
    }
}

impl<D: Device> FileSystem<D> {
    fn inode_place(&mut self, number: u32) -> Result<(u64, usize)> {
        let layout = &self.layout;
        if number == 0 || number > layout.inodes {
            return corrupt("reference to inode", number.into());
        }
        let (group, index) = ((number - 1) / layout.group_inodes, (number - 1) % layout.group_inodes);
        let (offset, block_bytes) = (index as usize * layout.inode_bytes, layout.block_bytes);
        let table = self.group(group)?.inode_table;
        Ok((table + (offset / block_bytes) as u64, offset % block_bytes))
    }

    /// Reads an inode that is in use.
    pub(crate) fn inode(&mut self, number: u32) -> Result<Inode> {
        let (block, at) = self.inode_place(number)?;
        let raw = self.store.block(block)?[at..at + self.layout.inode_bytes].to_vec();
        let inode = Inode { number, raw };
        if inode.raw.len() > 128 && usize::from(le16(&inode.raw, EXTRA_BYTES)) > inode.raw.len() - 128 {
            return corrupt("inode", number.into());
        }
        if self.layout.checksums() && inode.checksum(self.layout.seed) != inode.stored_checksum() {
            return corrupt("checksum of inode", number.into());
        }
        if le16(&inode.raw, MODE) == 0 {
            return Err(Error::NotFound);
        }
        if inode.file_type().is_none() {
            return corrupt("type of inode", number.into());
        }
        Ok(inode)
    }

    pub(crate) fn put_inode(&mut self, inode: &mut Inode) -> Result<()> {
        if self.layout.checksums() {
            let checksum = inode.checksum(self.layout.seed);
            put16(&mut inode.raw, CHECKSUM.0, checksum as u16);
            if inode.raw.len() > 128 && inode.has(CHECKSUM.1 + 2) {
                put16(&mut inode.raw, CHECKSUM.1, (checksum >> 16) as u16);
            }
        }
        let (block, at) = self.inode_place(inode.number)?;
        self.store.block_mut(block)?[at..at + inode.raw.len()].copy_from_slice(&inode.raw);
        Ok(())
    }

    /// Initialises a free inode. The caller writes it.
    pub(crate) fn new_inode(&mut self, number: u32, mode: u16, uid: u32, gid: u32) -> Result<Inode> {
        let (block, at) = self.inode_place(number)?;
        let generation = le32(&self.store.block(block)?, at + GENERATION).wrapping_add(1);
        let mut inode = Inode { number, raw: vec![0; self.layout.inode_bytes] };
        if let room @ 1.. = inode.raw.len() as u16 - 128 {
            put16(&mut inode.raw, EXTRA_BYTES, self.layout.extra_inode_bytes.max(32).min(room));
        }
        put16(&mut inode.raw, MODE, mode);
        inode.put_halves(UID, uid);
        inode.put_halves(GID, gid);
        put32(&mut inode.raw, GENERATION, generation);
        for field in [ACCESSED, MODIFIED, CHANGED, CREATED] {
            inode.put_time(field, self.time);
        }
        Ok(inode)
    }

    /// Frees the inode. Its blocks must already be free.
    pub(crate) fn erase_inode(&mut self, inode: &Inode) -> Result<()> {
        let mut empty = Inode { number: inode.number, raw: vec![0; inode.raw.len()] };
        empty.raw[GENERATION..GENERATION + 4].copy_from_slice(&inode.raw[GENERATION..GENERATION + 4]);
        // The removal time shares its field with the orphan list, so use a value that is not an inode number.
        let time = u32::try_from(self.time / 1_000_000_000).unwrap_or(u32::MAX);
        empty.set_next_orphan(time.max(self.layout.inodes.saturating_add(1)));
        self.put_inode(&mut empty)?;
        self.release_inode(inode.number, inode.is(FileType::Directory))
    }

    /// The attributes of an inode, as for `stat`.
    pub fn attributes(&mut self, inode: u32) -> Result<Attributes> {
        let inode = self.inode(inode)?;
        Ok(Attributes {
            file_type: inode.file_type().ok_or(Error::NotFound)?,
            permissions: le16(&inode.raw, MODE) & !TYPE_MASK,
            uid: inode.halves(UID),
            gid: inode.halves(GID),
            links: inode.links(),
            size: inode.size(),
            sectors: inode.sectors(self.layout.block_bytes),
            device: inode.device(),
            accessed: inode.time(ACCESSED),
            modified: inode.time(MODIFIED),
            changed: inode.time(CHANGED),
            created: inode.time(CREATED),
            generation: le32(&inode.raw, GENERATION),
        })
    }

    /// Changes owner, permissions and times. For the size, use [`FileSystem::truncate`].
    pub fn set_attributes(&mut self, inode: u32, changes: &Changes) -> Result<()> {
        self.operation_in_place(|fs| {
            let mut inode = fs.inode(inode)?;
            if let Some(permissions) = changes.permissions {
                let file_type = le16(&inode.raw, MODE) & TYPE_MASK;
                put16(&mut inode.raw, MODE, file_type | permissions & !TYPE_MASK);
            }
            for (field, value) in [(UID, changes.uid), (GID, changes.gid)] {
                if let Some(value) = value {
                    inode.put_halves(field, value);
                }
            }
            let changed = Some(changes.changed.unwrap_or(fs.time));
            for (field, value) in [(ACCESSED, changes.accessed), (MODIFIED, changes.modified), (CHANGED, changed)] {
                if let Some(value) = value {
                    inode.put_time(field, value);
                }
            }
            fs.put_inode(&mut inode)
        })
    }
}
