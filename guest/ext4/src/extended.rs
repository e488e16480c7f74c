//! Extended attributes. They lie in the rest of the inode, and in one block that several inodes may share. Both have
//! a list of entries at their start, and the values at their end. Source: Linux,
//! `Documentation/filesystems/ext4/attributes.rst`.

use crate::allocation::Purpose;
use crate::bytes::{crc32c, le16, le32, put16, put32};
use crate::error::{Error, Result, corrupt};
use crate::inode::Inode;
use crate::store::Block;
use crate::{Device, FileSystem};
use alloc::vec::Vec;

const MAGIC: u32 = 0xea02_0000;
/// The fields of a block's header.
const REFERENCES: usize = 4;
const BLOCKS: usize = 8;
const HASH: usize = 12;
const CHECKSUM: usize = 16;
const HEADER_BYTES: usize = 32;
/// Bytes of an entry before its name.
const ENTRY_BYTES: usize = 16;
/// Bytes of the zeros that end a list, and of the magic number in an inode.
const WORD: usize = 4;

/// Entries have a number instead of these prefixes. Those with other numbers, such as access control lists, are kept
/// but not shown.
const PREFIXES: [(u8, &[u8]); 3] = [(1, b"user."), (4, b"trusted."), (6, b"security.")];

/// Whether [`FileSystem::set_extended_attribute`] needs the attribute to exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It may exist.
    Any,
    /// It must not exist.
    Absent,
    /// It must exist.
    Present,
}

struct Attribute {
    prefix: u8,
    name: Vec<u8>,
    value: Vec<u8>,
}

impl Attribute {
    fn entry_bytes(&self) -> usize {
        ENTRY_BYTES + self.name.len().next_multiple_of(WORD)
    }

    fn bytes(&self) -> usize {
        self.entry_bytes() + self.value.len().next_multiple_of(WORD)
    }

    fn hash(&self) -> u32 {
        let of_name = self.name.iter().fold(0, |hash: u32, &byte| hash.rotate_left(5) ^ u32::from(byte));
        let word = |bytes: &[u8]| bytes.iter().rev().fold(0, |word, &byte| word << 8 | u32::from(byte));
        self.value.chunks(WORD).fold(of_name, |hash, bytes| hash.rotate_left(16) ^ word(bytes))
    }
}

/// Reads the list that begins at `at`. `None`: it is damaged.
fn decode(space: &[u8], mut at: usize) -> Option<Vec<Attribute>> {
    let mut all = Vec::new();
    while le32(space.get(at..at + WORD)?, 0) != 0 {
        let entry = space.get(at..at + ENTRY_BYTES)?;
        let name = space.get(at + ENTRY_BYTES..)?.get(..entry[0].into())?.to_vec();
        // The value may not be in another inode: file systems with `ea_inode` are not mounted.
        let value =
            space.get(le16(entry, 2).into()..)?.get(..le32(entry, 8) as usize).filter(|_| le32(entry, 4) == 0)?;
        let attribute = Attribute { prefix: entry[1], name, value: value.to_vec() };
        at += attribute.entry_bytes();
        all.push(attribute);
    }
    Some(all)
}

/// Writes a list that fits into zeroed `space`, from `at` on.
fn encode(space: &mut [u8], mut at: usize, all: &[Attribute]) {
    let mut values = space.len();
    for attribute in all {
        values -= attribute.value.len().next_multiple_of(WORD);
        space[values..][..attribute.value.len()].copy_from_slice(&attribute.value);
        let entry = &mut space[at..];
        (entry[0], entry[1]) = (attribute.name.len() as u8, attribute.prefix);
        put16(entry, 2, if attribute.value.is_empty() { 0 } else { values as u16 });
        put32(entry, 8, attribute.value.len() as u32);
        put32(entry, 12, attribute.hash());
        entry[ENTRY_BYTES..][..attribute.name.len()].copy_from_slice(&attribute.name);
        at += attribute.entry_bytes();
    }
}

fn checksum(seed: u32, block: &[u8]) -> u32 {
    [&block[..CHECKSUM], &[0; WORD], &block[CHECKSUM + WORD..]].into_iter().fold(seed, crc32c)
}

impl<D: Device> FileSystem<D> {
    fn attributes_seed(&self, block: u64) -> Option<u32> {
        self.layout.checksums().then(|| crc32c(self.layout.seed, &block.to_le_bytes()))
    }

    /// The inode's block of attributes, if it has one.
    fn attributes_block(&mut self, inode: &Inode) -> Result<Option<Block>> {
        let number = inode.attributes_block();
        if number == 0 {
            return Ok(None);
        }
        let block = self.for_files(number, 1).then(|| self.store.block(number)).transpose()?;
        let is_whole = |block: &Block| {
            let has_checksum =
                self.attributes_seed(number).is_none_or(|seed| checksum(seed, block) == le32(block, CHECKSUM));
            le32(block, 0) == MAGIC && le32(block, REFERENCES) > 0 && le32(block, BLOCKS) == 1 && has_checksum
        };
        block
            .filter(is_whole)
            .map_or_else(|| corrupt("attributes of inode", inode.number.into()), |block| Ok(Some(block)))
    }

    fn read_attributes(&mut self, inode: &Inode) -> Result<Vec<Attribute>> {
        let in_inode = inode.raw[inode.rest()..].strip_prefix(&MAGIC.to_le_bytes()).filter(|space| !space.is_empty());
        let in_block = self.attributes_block(inode)?;
        let lists = [in_inode.map(|space| decode(space, 0)), in_block.map(|block| decode(&block, HEADER_BYTES))];
        match lists.into_iter().flatten().collect::<Option<Vec<_>>>() {
            Some(lists) => Ok(lists.into_iter().flatten().collect()),
            None => corrupt("attributes of inode", inode.number.into()),
        }
    }

    /// Replaces all attributes. The caller writes the inode.
    fn write_attributes(&mut self, inode: &mut Inode, mut all: Vec<Attribute>) -> Result<()> {
        // Small ones go into the inode first.
        all.sort_by_key(Attribute::bytes);
        let (rest, block_bytes) = (inode.rest(), self.layout.block_bytes);
        let mut room = Some((inode.raw.len() - rest).saturating_sub(2 * WORD));
        let fits = |attribute: &&Attribute| {
            room = room.and_then(|room| room.checked_sub(attribute.bytes()));
            room.is_some()
        };
        let mut in_block = all.split_off(all.iter().take_while(fits).count());
        if HEADER_BYTES + in_block.iter().map(Attribute::bytes).sum::<usize>() + WORD > block_bytes {
            return Err(Error::NoSpace);
        }
        inode.raw[rest..].fill(0);
        if !all.is_empty() {
            put32(&mut inode.raw, rest, MAGIC);
            encode(&mut inode.raw[rest + WORD..], 0, &all);
        }
        let is_own = self.attributes_block(inode)?.is_some_and(|block| le32(&block, REFERENCES) == 1);
        if !is_own || in_block.is_empty() {
            self.release_attributes(inode)?;
        }
        if in_block.is_empty() {
            return Ok(());
        }
        if !is_own {
            let (block, _) = self.take_blocks(self.home(inode.number), 1, Purpose::Growth)?;
            inode.set_attributes_block(block);
            inode.count_blocks(1, block_bytes);
        }
        // Linux searches a block in this order.
        in_block.sort_by(|a, b| (a.prefix, a.name.len(), &a.name).cmp(&(b.prefix, b.name.len(), &b.name)));
        let block = self.store.fresh_block(inode.attributes_block(), inode.number);
        // A hash of 0 keeps Linux from sharing the block.
        for (field, value) in [(0, MAGIC), (REFERENCES, 1), (BLOCKS, 1), (HASH, 0)] {
            put32(block, field, value);
        }
        encode(block, HEADER_BYTES, &in_block);
        self.seal_attributes(inode.attributes_block())
    }

    fn seal_attributes(&mut self, number: u64) -> Result<()> {
        if let Some(seed) = self.attributes_seed(number) {
            let block = self.store.block_mut(number)?;
            put32(block, CHECKSUM, checksum(seed, block));
        }
        Ok(())
    }

    /// Releases the inode's block of attributes.
    pub(crate) fn release_attributes(&mut self, inode: &mut Inode) -> Result<()> {
        let Some(block) = self.attributes_block(inode)? else { return Ok(()) };
        let number = inode.attributes_block();
        inode.set_attributes_block(0);
        inode.count_blocks(-1, self.layout.block_bytes);
        match le32(&block, REFERENCES) {
            1 => self.release_metadata(number),
            references => {
                put32(self.store.block_mut(number)?, REFERENCES, references - 1);
                self.seal_attributes(number)
            }
        }
    }

    /// The names and values of an inode's extended attributes.
    pub fn extended_attributes(&mut self, inode: u32) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let inode = self.inode(inode)?;
        let named = |attribute: Attribute| {
            let (_, prefix) = PREFIXES.iter().find(|(number, _)| *number == attribute.prefix)?;
            Some(([prefix, attribute.name.as_slice()].concat(), attribute.value))
        };
        Ok(self.read_attributes(&inode)?.into_iter().filter_map(named).collect())
    }

    /// Sets an extended attribute, or removes it. All of an inode must fit into the inode and one block.
    pub fn set_extended_attribute(
        &mut self,
        inode: u32,
        name: &[u8],
        value: Option<&[u8]>,
        condition: Condition,
    ) -> Result<()> {
        if !self.layout.has_extended_attributes() {
            let (feature, remedy) = ("no extended attributes", "make it with `mke2fs -t ext4 -O ext_attr`");
            return Err(Error::Unsupported { feature, remedy });
        }
        let split = PREFIXES.iter().find_map(|(number, prefix)| Some((*number, name.strip_prefix(*prefix)?)));
        let (prefix, name) = split.filter(|(_, name)| (1..=255).contains(&name.len())).ok_or(Error::Invalid)?;
        self.operation(|fs| {
            let mut inode = fs.inode(inode)?;
            let mut all = fs.read_attributes(&inode)?;
            match (all.iter().position(|other| other.prefix == prefix && other.name == name), condition) {
                (Some(_), Condition::Absent) => return Err(Error::Exists),
                (None, Condition::Present) => return Err(Error::NoAttribute),
                (Some(old), _) => drop(all.remove(old)),
                (None, _) => (),
            }
            all.extend(value.map(|value| Attribute { prefix, name: name.to_vec(), value: value.to_vec() }));
            fs.write_attributes(&mut inode, all)?;
            inode.touch_inode(fs.time);
            fs.put_inode(&mut inode)
        })
    }
}
