//! The journal: the operations since the last checkpoint, in batches. One flush makes a batch and the data that it
//! names stable together.
//!
//! ```text
//! file    = header · first half of the journal · second half · slots …     (in blocks of 4 KiB)
//! batch   = checksum u64 · identity u64 · sequence u64 · length u64 · operation …
//! ```
//!
//! A batch begins at a block, so no write ever touches a stable one. Batch *n* + 1 is written only after batch *n* is
//! stable with its data. So only the last batch can be torn, or lack data. The store uses one half, while a checkpoint
//! of the other one is written to the database.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::medium::Medium;
use super::slots::Slot;
use crate::chain::storage::BLOCK_BYTES;

const HEAD: usize = 32;

/// The place of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Counts the batches.
    pub sequence: u64,
    /// The half of the journal, 0 or 1.
    pub half: u8,
    /// The block in that half.
    pub block: u64,
}

/// The journal of a store.
#[derive(Debug)]
pub struct Journal {
    medium: Arc<dyn Medium>,
    identity: u64,
    /// The size of a half, in blocks.
    half_blocks: u64,
    /// Where the next batch goes.
    next: Position,
}

impl Journal {
    /// The journal from this position on.
    pub fn new(medium: Arc<dyn Medium>, identity: u64, half_blocks: u64, next: Position) -> Self {
        Journal { medium, identity, half_blocks, next }
    }

    /// The first slot behind the journal.
    pub fn end(half_blocks: u64) -> Slot {
        1 + 2 * half_blocks
    }

    /// The bytes that are left in this half.
    pub fn room(&self) -> u64 {
        (self.half_blocks - self.next.block) * BLOCK_BYTES
    }

    /// The blocks that are used in this half.
    pub fn used(&self) -> u64 {
        self.next.block
    }

    fn offset(&self) -> u64 {
        (1 + u64::from(self.next.half) * self.half_blocks + self.next.block) * BLOCK_BYTES
    }

    /// Goes on in the other half. It skips a number, so a torn batch at the end of this half is never found again.
    pub fn switch(&mut self) -> Position {
        self.next = Position { sequence: self.next.sequence + 1, half: 1 - self.next.half, block: 0 };
        self.next
    }

    /// The bytes of a batch that has no operations yet.
    pub fn empty_batch() -> Vec<u8> {
        vec![0; HEAD]
    }

    /// Writes a batch, which must fit. It is not stable yet.
    pub fn append(&mut self, mut batch: Vec<u8>) -> io::Result<()> {
        let length = batch.len() as u64;
        for (at, word) in [self.identity, self.next.sequence, length].into_iter().enumerate() {
            batch[8 + 8 * at..][..8].copy_from_slice(&word.to_le_bytes());
        }
        let checksum = xxh3_64(&batch[8..]);
        batch[..8].copy_from_slice(&checksum.to_le_bytes());
        batch.resize(batch.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        self.medium.write(self.offset(), &batch)?;
        self.next.sequence += 1;
        self.next.block += batch.len() as u64 / BLOCK_BYTES;
        Ok(())
    }

    /// Reads the operations of the next batch. `None`: there is no whole one.
    pub fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.room() == 0 {
            return Ok(None);
        }
        let mut batch = vec![0; BLOCK_BYTES as usize];
        self.medium.read(self.offset(), &mut batch)?;
        let word = |at: usize| batch.as_chunks().0.get(at).map_or(0, |word| u64::from_le_bytes(*word));
        let (checksum, length) = (word(0), word(3));
        let is_next = (word(1), word(2)) == (self.identity, self.next.sequence);
        if !is_next || length < HEAD as u64 || length > self.room() {
            return Ok(None);
        }
        let blocks = length.div_ceil(BLOCK_BYTES);
        batch.resize((blocks * BLOCK_BYTES) as usize, 0);
        let offset = self.offset();
        self.medium.read(offset + BLOCK_BYTES, &mut batch[BLOCK_BYTES as usize..])?;
        batch.truncate(length as usize);
        if xxh3_64(&batch[8..]) != checksum {
            return Ok(None);
        }
        self.next.sequence += 1;
        self.next.block += blocks;
        batch.drain(..HEAD);
        Ok(Some(batch))
    }
}
