//! The journal, in the format of Linux (JBD2). A transaction is written here first, and later to its final location.
//!
//! After each checkpoint, the log begins at the journal's first block again. It never wraps:
//!
//! ```text
//! superblock │ revoked numbers, descriptor, blocks, …, commit │ the next transaction │ …
//! ```
//!
//! The commit block is written after everything before it was flushed, including the files' data. So a transaction is
//! either complete or does not exist.

use crate::bytes::{be32, crc32c, le32, put_be32};
use crate::error::{Error, Result, corrupt};
use crate::store::{MIN_BLOCKS, REQUEST_BYTES, Store};
use crate::{Device, FileSystem};
use alloc::vec;
use alloc::vec::Vec;

/// The first number of all blocks that the journal itself uses.
pub(crate) const MAGIC: u32 = 0xc03b_3998;

/// Maximum number of metadata blocks that one operation changes.
pub(crate) const OPERATION_BLOCKS: usize = 64;
/// Maximum number of blocks in a transaction, and of logged blocks that are not in their final location yet. These
/// limit the memory in use.
const TRANSACTION_BLOCKS: u32 = 1024;
const LOGGED_BLOCKS: usize = 2048;

pub(crate) const DESCRIPTOR: u32 = 1;
pub(crate) const COMMIT: u32 = 2;
const SUPERBLOCK: u32 = 4;
pub(crate) const REVOKE: u32 = 5;

pub(crate) const TAG_ESCAPED: u32 = 1;
pub(crate) const TAG_SAME_UUID: u32 = 2;
pub(crate) const TAG_LAST: u32 = 8;

const FEATURE_REVOKE: u32 = 0x1;
const FEATURE_WIDE: u32 = 0x2;
const FEATURE_ASYNC_COMMIT: u32 = 0x4;
const FEATURE_CHECKSUM_2: u32 = 0x8;
const FEATURE_CHECKSUM_3: u32 = 0x10;
const FEATURE_FAST_COMMIT: u32 = 0x20;
const SUPERBLOCK_CHECKSUM: usize = 0xfc;

/// Adjacent blocks of the journal's file.
#[derive(Clone, Copy, Debug)]
struct Run {
    position: u32,
    block: u64,
    length: u32,
}

/// The format of tags and checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Format {
    /// Whether block numbers have 64 bits.
    pub(crate) wide: bool,
    /// Version: 0 (none), 2 or 3.
    pub(crate) checksums: u8,
    pub(crate) seed: u32,
}

impl Format {
    pub(crate) fn tag_bytes(self) -> usize {
        match (self.checksums, self.wide) {
            (3, _) => 16,
            (checksums, wide) => 8 + if wide { 4 } else { 0 } + if checksums == 2 { 2 } else { 0 },
        }
    }

    /// Size of the checksum at the end of a descriptor or revoke block.
    pub(crate) fn tail_bytes(self) -> usize {
        if self.checksums == 0 { 0 } else { 4 }
    }
}

#[derive(Debug)]
pub(crate) struct Journal {
    runs: Vec<Run>,
    superblock: Vec<u8>,
    pub(crate) format: Format,
    pub(crate) first: u32,
    pub(crate) length: u32,
    /// Where recovery begins; 0 if the log is empty.
    pub(crate) start: u32,
    /// Number and position of the next transaction.
    pub(crate) sequence: u32,
    head: u32,
}

impl Journal {
    /// Reads the journal's superblock. `runs`: position in the file, first block and length of each run of adjacent
    /// blocks.
    pub(crate) fn open<D: Device>(store: &mut Store<D>, runs: Vec<(u32, u64, u32)>, recover: bool) -> Result<Self> {
        let runs: Vec<Run> =
            runs.into_iter().map(|(position, block, length)| Run { position, block, length }).collect();
        let held = runs.last().map_or(0, |run| run.position + run.length);
        let Some(&Run { position: 0, block, .. }) = runs.first() else {
            return corrupt("journal's first block", 0);
        };
        let raw = store.block(block)?[..1024].to_vec();
        let [magic, kind, block_bytes, length, first, sequence, start] =
            [0x0, 0x4, 0xc, 0x10, 0x14, 0x18, 0x1c].map(|at| be32(&raw, at));
        let features = be32(&raw, 0x28);
        let bad = |what| corrupt(what, block);
        if magic != MAGIC || kind != SUPERBLOCK {
            return bad("superblock of the journal, in block");
        }
        let known = FEATURE_REVOKE | FEATURE_WIDE | FEATURE_ASYNC_COMMIT | FEATURE_CHECKSUM_2 | FEATURE_CHECKSUM_3;
        if features & !known & !if recover { 0 } else { FEATURE_FAST_COMMIT } != 0 {
            return Err(Error::Unsupported {
                feature: "fast_commit, or a newer kind of journal",
                remedy: "`e2fsck` recovers the file system, `tune2fs -O ^fast_commit` turns it off",
            });
        }
        let checksums = match features & (FEATURE_CHECKSUM_2 | FEATURE_CHECKSUM_3) {
            0 => 0,
            FEATURE_CHECKSUM_2 => 2,
            _ => 3,
        };
        if checksums != 0 && superblock_checksum(&raw) != be32(&raw, SUPERBLOCK_CHECKSUM) {
            return bad("checksum of the journal's superblock, in block");
        }
        if block_bytes as usize != store.block_bytes
            || length > held
            || first == 0
            || first >= length
            || start >= length
        {
            return bad("sizes in the journal's superblock, in block");
        }
        if length - first < 8 * OPERATION_BLOCKS as u32 {
            return Err(Error::Unsupported {
                feature: "a journal of fewer than 512 blocks",
                remedy: "`tune2fs -J size=4` on a file system without journal makes a larger one",
            });
        }
        let seed = crc32c(!0, &raw[0x30..0x40]);
        let format = Format { wide: features & FEATURE_WIDE != 0, checksums, seed };
        Ok(Self { runs, superblock: raw, format, first, length, start, sequence, head: first })
    }

    /// The disk block at a position in the journal.
    pub(crate) fn block(&self, position: u32) -> Result<u64> {
        let run = &self.runs[self.runs.partition_point(|run| run.position <= position).saturating_sub(1)];
        match position.checked_sub(run.position) {
            Some(offset) if offset < run.length => Ok(run.block + u64::from(offset)),
            _ => corrupt("hole in the journal at its block", position.into()),
        }
    }

    /// Writes whole blocks, starting at a position in the journal.
    fn write<D: Device>(&self, store: &mut Store<D>, mut position: u32, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let block = self.block(position)?;
            let run = self.runs.iter().find(|run| run.position + run.length > position).expect("it has the block");
            let most = (run.position + run.length - position) as usize * store.block_bytes;
            let (now, later) = bytes.split_at(most.min(bytes.len()));
            store.write(block, now)?;
            position += (now.len() / store.block_bytes) as u32;
            bytes = later;
        }
        Ok(())
    }

    /// Writes the journal's superblock, with the start of the log and the number of its first transaction. `start` 0:
    /// the log is empty and not in use. From then on, the journal has the format that this crate writes.
    pub(crate) fn restart<D: Device>(&mut self, store: &mut Store<D>, start: u32, format: Format) -> Result<()> {
        self.format = Format { seed: self.format.seed, ..format };
        self.head = self.first;
        let features = FEATURE_REVOKE
            | if format.wide { FEATURE_WIDE } else { 0 }
            | if format.checksums == 0 { 0 } else { FEATURE_CHECKSUM_3 };
        let raw = &mut self.superblock;
        for (at, value) in [(0x18, self.sequence), (0x1c, start), (0x24, 0), (0x28, features)] {
            put_be32(raw, at, value);
        }
        raw[0x50] = if format.checksums == 0 { 0 } else { 4 };
        let checksum = if format.checksums == 0 { 0 } else { superblock_checksum(raw) };
        put_be32(raw, SUPERBLOCK_CHECKSUM, checksum);
        self.write(store, 0, &self.first_block(store.block_bytes))?;
        store.device.flush()?;
        Ok(())
    }

    /// The journal's superblock. The rest of its block is unused.
    fn first_block(&self, block_bytes: usize) -> Vec<u8> {
        let mut block = self.superblock.clone();
        block.resize(block_bytes, 0);
        block
    }

    /// Maximum number of blocks that a transaction may change.
    fn transaction_blocks(&self) -> usize {
        ((self.length - self.first) / 4).min(TRANSACTION_BLOCKS) as usize
    }

    fn header(&self, kind: u32, block_bytes: usize) -> Vec<u8> {
        let mut block = vec![0; block_bytes];
        for (at, value) in [(0, MAGIC), (4, kind), (8, self.sequence)] {
            put_be32(&mut block, at, value);
        }
        block
    }

    /// Adds the checksum to a descriptor or revoke block.
    fn seal(&self, mut block: Vec<u8>) -> Vec<u8> {
        if self.format.checksums != 0 {
            let checksum = crc32c(self.format.seed, &block);
            let at = block.len() - 4;
            put_be32(&mut block, at, checksum);
        }
        block
    }

    fn revoke_block(&self, numbers: &[u64], block_bytes: usize) -> Vec<u8> {
        let mut block = self.header(REVOKE, block_bytes);
        let mut at = 16;
        for &number in numbers {
            if self.format.wide {
                put_be32(&mut block, at, (number >> 32) as u32);
                at += 4;
            }
            put_be32(&mut block, at, number as u32);
            at += 4;
        }
        put_be32(&mut block, 12, at as u32);
        self.seal(block)
    }

    /// A descriptor block, followed by the blocks that it describes.
    fn described(&self, blocks: &[(u64, crate::store::Block)], block_bytes: usize) -> Vec<u8> {
        let mut descriptor = self.header(DESCRIPTOR, block_bytes);
        let mut contents = Vec::with_capacity((blocks.len() + 1) * block_bytes);
        contents.resize(block_bytes, 0);
        let mut at = 12;
        for (index, (number, bytes)) in blocks.iter().enumerate() {
            let begin = contents.len();
            contents.extend_from_slice(bytes);
            let mut flags = if index == 0 { 0 } else { TAG_SAME_UUID };
            if be32(bytes, 0) == MAGIC {
                contents[begin..begin + 4].fill(0);
                flags |= TAG_ESCAPED;
            }
            if index + 1 == blocks.len() {
                flags |= TAG_LAST;
            }
            put_be32(&mut descriptor, at, *number as u32);
            if self.format.checksums == 3 {
                let seed = crc32c(self.format.seed, &self.sequence.to_be_bytes());
                put_be32(&mut descriptor, at + 4, flags);
                put_be32(&mut descriptor, at + 8, (number >> 32) as u32);
                put_be32(&mut descriptor, at + 12, crc32c(seed, &contents[begin..]));
            } else {
                // The upper half is a checksum, which this format does not use.
                put_be32(&mut descriptor, at + 4, flags);
                if self.format.wide {
                    put_be32(&mut descriptor, at + 8, (number >> 32) as u32);
                }
            }
            at += self.format.tag_bytes();
            if index == 0 {
                descriptor[at..at + 16].copy_from_slice(&self.superblock[0x30..0x40]);
                at += 16;
            }
        }
        contents[..block_bytes].copy_from_slice(&self.seal(descriptor));
        contents
    }

    fn commit_block(&self, time: i64, block_bytes: usize) -> Vec<u8> {
        let mut block = self.header(COMMIT, block_bytes);
        let time = time.max(0) as u64;
        block[0x30..0x38].copy_from_slice(&(time / 1_000_000_000).to_be_bytes());
        put_be32(&mut block, 0x38, (time % 1_000_000_000) as u32);
        if self.format.checksums != 0 {
            let checksum = crc32c(self.format.seed, &block);
            put_be32(&mut block, 0x10, checksum);
        }
        block
    }

    /// Writes the running transaction after the previous one.
    fn write_transaction<D: Device>(&mut self, store: &mut Store<D>, time: i64) -> Result<()> {
        let block_bytes = store.block_bytes;
        let numbers: Vec<u64> = store.changed.iter().copied().collect();
        let revoked: Vec<u64> = store.revoked.iter().copied().collect();
        let tags = (block_bytes - 12 - 16 - self.format.tail_bytes()) / self.format.tag_bytes();
        let revokes = (block_bytes - 16 - self.format.tail_bytes()) / if self.format.wide { 8 } else { 4 };
        let length = numbers.len() + numbers.len().div_ceil(tags) + revoked.len().div_ceil(revokes) + 1;
        if length > (self.length - self.head) as usize {
            return corrupt("transaction larger than the journal: number", self.sequence.into());
        }
        let mut position = self.head;
        let mut pending: Vec<u8> = Vec::new();
        let parts = revoked.chunks(revokes).map(|chunk| (true, chunk)).chain(numbers.chunks(tags).map(|c| (false, c)));
        for (revoke, chunk) in parts {
            if revoke {
                pending.extend(self.revoke_block(chunk, block_bytes));
            } else {
                let blocks = chunk.iter().map(|&number| Ok((number, store.block(number)?)));
                pending.extend(self.described(&blocks.collect::<Result<Vec<_>>>()?, block_bytes));
            }
            if pending.len() >= REQUEST_BYTES {
                self.write(store, position, &pending)?;
                position += (pending.len() / block_bytes) as u32;
                pending.clear();
            }
        }
        self.write(store, position, &pending)?;
        position += (pending.len() / block_bytes) as u32;
        store.device.flush()?;
        self.write(store, position, &self.commit_block(time, block_bytes))?;
        store.device.flush()?;
        self.head = position + 1;
        self.sequence = self.sequence.wrapping_add(1);
        Ok(())
    }
}

/// The first block of an empty journal with `length` blocks.
pub(crate) fn new_superblock(block_bytes: usize, length: u32, uuid: &[u8; 16]) -> Vec<u8> {
    let mut raw = vec![0; block_bytes];
    // The other blocks are not cleared. What an earlier journal has left there has other numbers and checksums.
    let sequence = be32(uuid, 0) >> 1 | 1;
    let (first, users) = (1, 1);
    let sizes = [(0xc, block_bytes as u32), (0x10, length), (0x14, first)];
    for (at, value) in [(0x0, MAGIC), (0x4, SUPERBLOCK), (0x18, sequence), (0x40, users)].into_iter().chain(sizes) {
        put_be32(&mut raw, at, value);
    }
    raw[0x30..0x40].copy_from_slice(uuid);
    raw
}

fn superblock_checksum(raw: &[u8]) -> u32 {
    debug_assert_eq!(le32(raw, 0), MAGIC.swap_bytes());
    let mut copy = raw.to_vec();
    put_be32(&mut copy, SUPERBLOCK_CHECKSUM, 0);
    crc32c(!0, &copy)
}

impl<D: Device> FileSystem<D> {
    /// Makes all earlier changes of data and metadata durable, for `fsync` and `sync`.
    ///
    /// After a crash, the metadata have the state of the last commit. If the crash happens during a commit, they may
    /// also have the state of that one. Operations commit automatically when the journal needs room. They do this
    /// before they change anything, so a commit never contains half an operation.
    pub fn commit(&mut self) -> Result<()> {
        let Some(journal) = &mut self.journal else {
            return Ok(());
        };
        if self.stopped {
            return Err(Error::Stopped);
        }
        let result = (|| {
            if self.store.changed.is_empty() && self.store.revoked.is_empty() {
                self.store.device.flush()?;
            } else {
                journal.write_transaction(&mut self.store, self.time)?;
                self.store.committed();
                self.backlog.add(core::mem::take(&mut self.freed));
                // The next transaction must fit: its blocks, descriptors and revoked numbers.
                let room = (journal.length - journal.head) as usize;
                let max_logged = if self.store.was_memory_short { MIN_BLOCKS } else { LOGGED_BLOCKS };
                self.needs_checkpoint = room < 2 * journal.transaction_blocks() || self.store.logged.len() > max_logged;
                // Overwritten blocks return their space. A log that went on would use up the reserve of full storage.
                self.needs_checkpoint |= self.store.is_full;
            }
            if self.needs_checkpoint {
                self.store.checkpoint()?;
                journal.restart(&mut self.store, journal.first, journal.format)?;
                self.needs_checkpoint = false;
            }
            Ok(())
        })();
        self.waits_for_space = matches!(result, Err(Error::Device(_))) && self.store.device.lacked_space();
        if self.waits_for_space {
            return Err(Error::NoSpace);
        }
        self.stopped |= result.is_err();
        result
    }

    /// Whether the last commit has failed because the storage behind the device is full, and its reserve too. Each
    /// operation first repeats it, and fails if it fails. So the same blocks go to the same places, and it does not matter
    /// which had arrived.
    pub fn waits_for_space(&self) -> bool {
        self.waits_for_space
    }

    /// Whether the storage behind the device was found full. Files can be deleted and truncated then, and get other
    /// attributes. All other operations fail with [`Error::NoSpace`] until it has room again.
    pub fn is_storage_full(&self) -> bool {
        self.waits_for_space || self.store.is_full
    }

    /// Like [`make_room`](Self::make_room), and fails if the storage is still full.
    pub fn ensure_space(&mut self) -> Result<()> {
        self.make_room()?;
        let Some(journal) = self.journal.as_ref().filter(|_| self.store.is_full) else { return Ok(()) };
        // Only a write can tell. This one changes nothing.
        match self.store.write_outside_reserve(journal.block(0)?, &journal.first_block(self.store.block_bytes)) {
            Err(_) if self.store.is_full => Err(Error::NoSpace),
            written => Ok(written?),
        }
    }

    /// Commits if the running transaction may have no room for another operation, or waits for space. If this succeeds,
    /// the next operation begins without a commit.
    pub fn make_room(&mut self) -> Result<()> {
        let most = self.journal.as_ref().map_or(usize::MAX, Journal::transaction_blocks);
        // Revoked numbers need little room: at least 100 fit in a block.
        let used = self.store.changed.len() + self.store.revoked.len() / 64;
        let is_full = used + OPERATION_BLOCKS > most || self.store.was_memory_short && used > MIN_BLOCKS;
        if is_full || self.waits_for_space { self.commit() } else { Ok(()) }
    }

    /// Commits, writes all blocks to their final locations, and marks the file system as clean. Later operations fail
    /// with [`Error::ReadOnly`].
    pub fn unmount(&mut self) -> Result<()> {
        self.commit()?;
        if let Some(mut journal) = self.journal.take() {
            self.store.checkpoint()?;
            journal.restart(&mut self.store, 0, journal.format)?;
            self.mark_recovery(false)?;
        }
        Ok(())
    }
}
