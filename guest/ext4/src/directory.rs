//! Directories: blocks with records, each with a name and an inode. Large ones also have an [index](crate::index).

use crate::allocation::Purpose;
use crate::bytes::{crc32c, le16, le32, put16, put32};
use crate::error::{Error, Result, corrupt};
use crate::extents::{Extent, Mapping};
use crate::inode::{FLAG_INDEX, FileType, Inode};
use crate::store::Block;
use crate::{Device, FileSystem};
use alloc::vec::Vec;

/// Size of a record without its name.
const HEADER_BYTES: usize = 8;
/// Size of the record at the end of a block that has the checksum instead of a name.
const TAIL_BYTES: usize = 12;
const TAIL_TYPE: u8 = 0xde;

/// An entry of a directory, from [`FileSystem::read_directory`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The inode.
    pub inode: u32,
    /// The type.
    pub file_type: FileType,
    /// The name, without `/` and zero bytes.
    pub name: Vec<u8>,
    /// Pass this to continue after this entry.
    pub cookie: u64,
}

/// A record in a block. Its inode is 0 if it is unused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record<'a> {
    pub(crate) offset: usize,
    pub(crate) length: usize,
    pub(crate) inode: u32,
    pub(crate) kind: u8,
    pub(crate) name: &'a [u8],
}

impl Record<'_> {
    pub(crate) fn is_dots(&self) -> bool {
        self.name == b"." || self.name == b".."
    }

    fn has_name(&self, name: &[u8]) -> bool {
        self.inode != 0 && self.name == name
    }

    /// Whether another name fits into it, in a block whose records stop at `end`.
    fn has_room(&self, name: &[u8], end: usize) -> bool {
        self.offset < end && self.length >= self.needs() + record_bytes(name)
    }

    fn needs(&self) -> usize {
        if self.inode == 0 { 0 } else { record_bytes(self.name) }
    }
}

/// The records of a block, which must have been checked.
pub(crate) fn records(block: &[u8]) -> impl Iterator<Item = Record<'_>> {
    let mut at = 0;
    core::iter::from_fn(move || {
        let offset = at;
        let header = block.get(offset..offset + HEADER_BYTES)?;
        let length = usize::from(le16(header, 4));
        let name = block.get(offset + HEADER_BYTES..offset + HEADER_BYTES + usize::from(header[6]))?;
        at += length.max(HEADER_BYTES);
        Some(Record { offset, length, inode: le32(header, 0), kind: header[7], name })
    })
}

/// The length of a record with this name.
pub(crate) fn record_bytes(name: &[u8]) -> usize {
    (HEADER_BYTES + name.len()).next_multiple_of(4)
}

pub(crate) fn put_record(block: &mut [u8], offset: usize, length: usize, inode: u32, kind: u8, name: &[u8]) {
    put32(block, offset, inode);
    put16(block, offset + 4, length as u16);
    block[offset + 6] = name.len() as u8;
    block[offset + 7] = kind;
    block[offset + HEADER_BYTES..offset + HEADER_BYTES + name.len()].copy_from_slice(name);
}

/// The position of a name: block and offset of the record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found {
    pub(crate) block: u64,
    pub(crate) offset: usize,
    pub(crate) inode: u32,
}

impl Inode {
    pub(crate) fn indexed(&self) -> bool {
        self.flags() & FLAG_INDEX != 0
    }
}

impl<D: Device> FileSystem<D> {
    pub(crate) fn directory(&mut self, number: u32) -> Result<Inode> {
        let inode = self.inode(number)?;
        if !inode.is(FileType::Directory) {
            return Err(Error::NotDirectory);
        }
        let block_bytes = self.layout.block_bytes as u64;
        if inode.size() == 0 || inode.size() % block_bytes != 0 || inode.size() / block_bytes > u64::from(u32::MAX) {
            return corrupt("size of directory", number.into());
        }
        Ok(inode)
    }

    pub(crate) fn directory_blocks(&self, directory: &Inode) -> u32 {
        (directory.size() / self.layout.block_bytes as u64) as u32
    }

    /// Where the records in a block end.
    pub(crate) fn records_end(&self) -> usize {
        self.layout.block_bytes - if self.layout.checksums() { TAIL_BYTES } else { 0 }
    }

    /// Reads and checks a block of a directory.
    pub(crate) fn directory_block(&mut self, directory: &Inode, logical: u32) -> Result<(u64, Block)> {
        let Mapping::Extent(extent @ Extent { unwritten: false, .. }) = self.mapping(directory, logical)? else {
            return corrupt("hole in directory", directory.number.into());
        };
        let block = extent.block + u64::from(logical - extent.logical);
        let bytes = self.store.block(block)?;
        if !self.store.is_checked(block, directory.number) {
            let mut end = 0;
            while end < bytes.len() {
                let header = &bytes[end..];
                let length = usize::from(le16(header, 4));
                if length < HEADER_BYTES + usize::from(header[6]) || length % 4 != 0 || length > header.len() {
                    return corrupt("entries of directory", directory.number.into());
                }
                end += length;
            }
            if self.layout.checksums() && !self.right_checksum(directory, logical, &bytes) {
                return corrupt("checksum of directory", directory.number.into());
            }
            self.store.set_checked(block, directory.number);
        }
        Ok((block, bytes))
    }

    fn right_checksum(&self, directory: &Inode, logical: u32, block: &[u8]) -> bool {
        let tail = block.len() - TAIL_BYTES;
        if (le32(block, tail), le16(block, tail + 4), block[tail + 7]) == (0, TAIL_BYTES as u16, TAIL_TYPE) {
            crc32c(directory.seed(self.layout.seed), &block[..tail]) == le32(block, tail + 8)
        } else {
            directory.indexed() && self.right_node_checksum(directory, logical, block)
        }
    }

    /// Changes a block with names, and updates its checksum.
    pub(crate) fn change_leaf<T>(
        &mut self,
        directory: &Inode,
        block: u64,
        change: impl FnOnce(&mut [u8]) -> T,
    ) -> Result<T> {
        let seed = self.layout.checksums().then(|| directory.seed(self.layout.seed));
        let bytes = self.store.block_mut(block)?;
        let result = change(bytes);
        if let Some(seed) = seed {
            let tail = bytes.len() - TAIL_BYTES;
            put_record(bytes, tail, TAIL_BYTES, 0, TAIL_TYPE, &[]);
            let checksum = crc32c(seed, &bytes[..tail]);
            put32(bytes, tail + 8, checksum);
        }
        Ok(result)
    }

    /// Adds a block to the directory. Returns its number in the directory, and on the disk.
    pub(crate) fn grow_directory(&mut self, directory: &mut Inode) -> Result<(u32, u64)> {
        let logical = self.directory_blocks(directory);
        let goal = self
            .last_extent(directory)?
            .map_or(self.home(directory.number), |last| last.block + u64::from(last.length));
        let (block, _) = self.take_blocks(goal, 1, Purpose::Growth)?;
        let extent = Extent { logical, length: 1, block, unwritten: false };
        self.replace(directory, logical, logical + 1, Some(extent))?;
        directory.count_blocks(1, self.layout.block_bytes);
        directory.set_size(directory.size() + self.layout.block_bytes as u64);
        self.store.fresh_block(block, directory.number);
        Ok((logical, block))
    }

    /// The first block with such a record. The others need not stay cached: a directory may be larger than the memory.
    fn scan(&mut self, directory: &Inode, is_wanted: impl Fn(Record) -> bool) -> Result<Option<u32>> {
        for logical in 0..self.directory_blocks(directory) {
            let (block, bytes) = self.directory_block(directory, logical)?;
            if records(&bytes).any(&is_wanted) {
                return Ok(Some(logical));
            }
            self.store.unpin(block);
        }
        Ok(None)
    }

    /// Finds a name in one block.
    pub(crate) fn find_in(&mut self, directory: &Inode, logical: u32, name: &[u8]) -> Result<Option<Found>> {
        let (block, bytes) = self.directory_block(directory, logical)?;
        let found = records(&bytes).find(|record| record.has_name(name));
        Ok(found.map(|record| Found { block, offset: record.offset, inode: record.inode }))
    }

    pub(crate) fn find(&mut self, directory: &Inode, name: &[u8]) -> Result<Option<Found>> {
        if name == b"." || name == b".." {
            return self.find_in(directory, 0, name);
        }
        if directory.indexed() {
            return self.find_indexed(directory, name);
        }
        let logical = self.scan(directory, |record| record.has_name(name))?;
        logical.map_or(Ok(None), |logical| self.find_in(directory, logical, name))
    }

    /// Adds a name to a block. Returns false if there is no room.
    pub(crate) fn add_to(
        &mut self,
        directory: &Inode,
        logical: u32,
        name: &[u8],
        inode: u32,
        kind: u8,
    ) -> Result<bool> {
        let (block, bytes) = self.directory_block(directory, logical)?;
        let end = self.records_end();
        let Some(record) = records(&bytes).find(|record| record.has_room(name, end)) else { return Ok(false) };
        let (offset, length, used) = (record.offset, record.length, record.needs());
        self.change_leaf(directory, block, |bytes| {
            if used > 0 {
                put16(bytes, offset + 4, used as u16);
            }
            put_record(bytes, offset + used, length - used, inode, kind, name);
        })?;
        Ok(true)
    }

    /// Adds a new name. The caller writes the directory's inode.
    pub(crate) fn add_name(
        &mut self,
        directory: &mut Inode,
        name: &[u8],
        inode: u32,
        file_type: FileType,
    ) -> Result<()> {
        let kind = file_type.in_directory();
        if directory.indexed() {
            return self.add_indexed(directory, name, inode, kind);
        }
        let end = self.records_end();
        if let Some(logical) = self.scan(directory, |record| record.has_room(name, end))?
            && self.add_to(directory, logical, name, inode, kind)?
        {
            return Ok(());
        }
        if self.directory_blocks(directory) == 1 && self.layout.directory_index() {
            self.make_index(directory)?;
            return self.add_indexed(directory, name, inode, kind);
        }
        let (_, block) = self.grow_directory(directory)?;
        self.change_leaf(directory, block, |bytes| put_record(bytes, 0, end, inode, kind, name))
    }

    /// Removes a name. Its space becomes part of the previous record.
    pub(crate) fn remove_name(&mut self, directory: &Inode, found: Found) -> Result<()> {
        let bytes = self.store.block(found.block)?;
        let mut before = None;
        for record in records(&bytes) {
            if record.offset == found.offset {
                return self.change_leaf(directory, found.block, |bytes| match before {
                    Some((offset, length)) => put16(bytes, offset, (length + record.length) as u16),
                    None => put32(bytes, record.offset, 0),
                });
            }
            before = Some((record.offset + 4, record.length));
        }
        corrupt("entries of directory", directory.number.into())
    }

    /// Changes the inode of a name.
    pub(crate) fn change_name(
        &mut self,
        directory: &Inode,
        found: Found,
        inode: u32,
        file_type: FileType,
    ) -> Result<()> {
        self.change_leaf(directory, found.block, |bytes| {
            put32(bytes, found.offset, inode);
            bytes[found.offset + 7] = file_type.in_directory();
        })
    }

    /// Changes the directory of `..`.
    pub(crate) fn change_parent(&mut self, directory: &Inode, parent: u32) -> Result<()> {
        let Some(found) = self.find_in(directory, 0, b"..")? else {
            return corrupt("entries of directory", directory.number.into());
        };
        if directory.indexed() {
            self.change_node(directory, 0, found.block, |bytes| put32(bytes, found.offset, parent))
        } else {
            self.change_name(directory, found, parent, FileType::Directory)
        }
    }

    pub(crate) fn is_empty(&mut self, directory: &Inode) -> Result<bool> {
        Ok(self.scan(directory, |record| record.inode != 0 && !record.is_dots())?.is_none())
    }

    /// Reads some entries, including `.` and `..`, from a cookie on; 0 is the start. An empty result means the end.
    ///
    /// A name that exists during the whole time is returned exactly once, even if other names change between the calls.
    pub fn read_directory(&mut self, directory: u32, cookie: u64) -> Result<Vec<Entry>> {
        let directory = self.directory(directory)?;
        let blocks = self.directory_blocks(&directory);
        // Use the order of an index even if there is only one block, because the directory may get an index between two
        // calls.
        if directory.indexed() || (blocks == 1 && self.layout.directory_index()) {
            return self.read_by_hash(&directory, cookie);
        }
        let block_bytes = self.layout.block_bytes as u64;
        let mut found = Vec::new();
        for logical in (cookie / block_bytes).min(blocks.into()) as u32..blocks {
            let (_, bytes) = self.directory_block(&directory, logical)?;
            for record in records(&bytes).filter(|record| record.inode != 0) {
                let at = u64::from(logical) * block_bytes + record.offset as u64;
                if at >= cookie {
                    found.push(entry(&directory, &record, at + 1)?);
                }
            }
            if !found.is_empty() {
                break;
            }
        }
        Ok(found)
    }
}

pub(crate) fn entry(directory: &Inode, record: &Record, cookie: u64) -> Result<Entry> {
    match FileType::from_directory(record.kind) {
        Some(file_type) => Ok(Entry { inode: record.inode, file_type, name: record.name.to_vec(), cookie }),
        None => corrupt("type of an entry in directory", directory.number.into()),
    }
}
