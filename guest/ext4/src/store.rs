//! The metadata blocks in memory: the cache, the running transaction, and the undo data of the current operation.
//!
//! A block is *clean* (as on the device), *logged* (its newest committed state is only in the journal, and not in its
//! final location) or *changed* (by the running transaction). Blocks that are not clean stay in memory.

use lockstep_heap::for_cache;

use crate::error::Result;
use crate::{Device, DeviceError};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

/// Maximum number of clean blocks in the cache.
const CACHED_BLOCKS: usize = 4096;
/// While memory is short, the maximum number of clean, of logged and of changed blocks.
pub(crate) const MIN_BLOCKS: usize = 64;
/// Maximum size of a request to the device, in bytes.
pub(crate) const REQUEST_BYTES: usize = 256 << 10;

/// The contents of a block. Later changes of the block do not affect them. With the reference counts in the same
/// allocation, they would take two pages.
pub(crate) type Block = Arc<Box<[u8]>>;

#[derive(Clone, Debug)]
struct Entry {
    bytes: Block,
    /// The inode for which the block was checked, or by which this crate has written it; 0 is the file system itself.
    checked: Option<u32>,
    /// Whether it was used since the last sweep.
    recent: bool,
}

/// The state of a block before the current operation.
#[derive(Debug)]
struct Before {
    entry: Option<Entry>,
    changed: bool,
    logged: bool,
}

/// The position of a block's newest committed state in the journal. Only used for read-only mounts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalCopy {
    pub(crate) block: u64,
    /// Whether the first four bytes are zero in the journal, because they equal the journal's magic number.
    pub(crate) escaped: bool,
}

#[derive(Debug)]
pub(crate) struct Store<D> {
    pub(crate) device: D,
    pub(crate) block_bytes: usize,
    cache: BTreeMap<u64, Entry>,
    pub(crate) changed: BTreeSet<u64>,
    pub(crate) logged: BTreeSet<u64>,
    /// Metadata blocks that the running transaction has freed. Recovery must not restore their old contents.
    pub(crate) revoked: BTreeSet<u64>,
    pub(crate) copies: BTreeMap<u64, JournalCopy>,
    /// Block 0 of a file system that is being made: the device does not get it yet.
    pub(crate) withheld: Option<Vec<u8>>,
    before: BTreeMap<u64, Before>,
    newly_revoked: Vec<u64>,
    /// Whether an operation is running. The blocks that it has checked must stay until it has changed them.
    in_operation: bool,
    /// Whether memory was short at the end of the last operation.
    pub(crate) was_memory_short: bool,
    /// Whether the storage behind the device had no space for the last write, except perhaps in its reserve.
    pub(crate) is_full: bool,
}

impl<D: Device> Store<D> {
    pub(crate) fn new(device: D, block_bytes: usize) -> Self {
        Self {
            device,
            block_bytes,
            cache: BTreeMap::new(),
            changed: BTreeSet::new(),
            logged: BTreeSet::new(),
            revoked: BTreeSet::new(),
            copies: BTreeMap::new(),
            withheld: None,
            before: BTreeMap::new(),
            newly_revoked: Vec::new(),
            in_operation: false,
            was_memory_short: false,
            is_full: false,
        }
    }

    /// Reads adjacent blocks from the device, without the cache.
    pub(crate) fn read(&mut self, first: u64, to: &mut [u8]) -> core::result::Result<(), DeviceError> {
        if let (0, Some(withheld)) = (first, &self.withheld) {
            let (own, rest) = to.split_at_mut(self.block_bytes);
            own.copy_from_slice(withheld);
            return self.read(1, rest);
        }
        let end = first + to.len().div_ceil(self.block_bytes) as u64;
        if self.copies.range(first..end).next().is_none() {
            return self.device.read(first * self.block_bytes as u64, to);
        }
        for (number, to) in (first..).zip(to.chunks_mut(self.block_bytes)) {
            let copy = self.copies.get(&number).copied();
            let from = copy.map_or(number, |copy| copy.block);
            self.device.read(from * self.block_bytes as u64, to)?;
            if copy.is_some_and(|copy| copy.escaped) {
                to[..4].copy_from_slice(&crate::journal::MAGIC.to_be_bytes());
            }
        }
        Ok(())
    }

    /// Writes adjacent blocks to the device, without the cache. On full storage, they go to its reserve.
    pub(crate) fn write(&mut self, first: u64, from: &[u8]) -> core::result::Result<(), DeviceError> {
        if let (0, Some(withheld)) = (first, &mut self.withheld) {
            let (own, rest) = from.split_at(self.block_bytes);
            withheld.copy_from_slice(own);
            return self.write(1, rest);
        }
        match self.write_outside_reserve(first, from) {
            Err(_) if self.is_full => self.device.write_to_reserve(first * self.block_bytes as u64, from),
            written => written,
        }
    }

    /// Writes adjacent blocks, and notes whether the storage is full.
    pub(crate) fn write_outside_reserve(&mut self, first: u64, from: &[u8]) -> core::result::Result<(), DeviceError> {
        let written = self.device.write(first * self.block_bytes as u64, from);
        self.is_full = written.is_err() && self.device.lacked_space();
        written
    }

    /// The same for blocks with the data of a file: see [`Device::write_data`].
    pub(crate) fn write_data(&mut self, inode: u32, first: u64, from: &[u8]) -> core::result::Result<(), DeviceError> {
        self.device.write_data(inode, first * self.block_bytes as u64, from)
    }

    fn insert(&mut self, number: u64, bytes: Vec<u8>, checked: Option<u32>) {
        for_cache(|| self.cache.insert(number, Entry { bytes: Arc::new(bytes.into()), checked, recent: true }));
    }

    fn entry(&mut self, number: u64) -> Result<&mut Entry> {
        if !self.cache.contains_key(&number) {
            if !self.in_operation {
                self.sweep();
            }
            let mut bytes = for_cache(|| vec![0; self.block_bytes]);
            self.read(number, &mut bytes)?;
            self.insert(number, bytes, None);
        }
        let entry = self.cache.get_mut(&number).expect("it is there or was just put there");
        entry.recent = true;
        Ok(entry)
    }

    pub(crate) fn block(&mut self, number: u64) -> Result<Block> {
        Ok(self.entry(number)?.bytes.clone())
    }

    /// Whether the block was checked as a block of the inode `owner`. After a read from the device, it was not.
    pub(crate) fn is_checked(&self, number: u64, owner: u32) -> bool {
        self.cache.get(&number).is_some_and(|entry| entry.checked == Some(owner))
    }

    /// Marks a block as checked by the caller.
    pub(crate) fn set_checked(&mut self, number: u64, owner: u32) {
        if let Some(entry) = self.cache.get_mut(&number) {
            entry.checked = Some(owner);
        }
    }

    /// Saves the state of a block before the current operation changes it.
    fn remember(&mut self, number: u64) {
        if !self.before.contains_key(&number) {
            let entry = self.cache.get(&number).cloned();
            let (changed, logged) = (self.changed.contains(&number), self.logged.contains(&number));
            self.before.insert(number, Before { entry, changed, logged });
        }
    }

    /// The block, for changes by the running transaction. The caller must have checked it.
    pub(crate) fn block_mut(&mut self, number: u64) -> Result<&mut [u8]> {
        self.entry(number)?;
        self.remember(number);
        for_cache(|| self.changed.insert(number));
        let entry = self.entry(number)?;
        Ok(for_cache(|| &mut Arc::make_mut(&mut entry.bytes)[..]))
    }

    /// A new metadata block of the inode `owner`. Its contents are zeros, whatever the device has.
    pub(crate) fn fresh_block(&mut self, number: u64, owner: u32) -> &mut [u8] {
        self.remember(number);
        for_cache(|| self.changed.insert(number));
        self.insert(number, for_cache(|| vec![0; self.block_bytes]), Some(owner));
        &mut Arc::make_mut(&mut self.cache.get_mut(&number).expect("it was just put there").bytes)[..]
    }

    /// Frees a metadata block. From now on, neither the journal nor the cache may write it to its final location.
    pub(crate) fn revoke(&mut self, number: u64) {
        self.remember(number);
        self.cache.remove(&number);
        self.changed.remove(&number);
        self.logged.remove(&number);
        if self.revoked.insert(number) {
            self.newly_revoked.push(number);
        }
    }

    /// The number of blocks that the current operation has changed.
    pub(crate) fn touched(&self) -> usize {
        self.before.len()
    }

    /// Begins an operation.
    pub(crate) fn begin(&mut self) {
        self.in_operation = true;
    }

    /// Ends a successful operation.
    pub(crate) fn keep(&mut self) {
        (self.in_operation, self.was_memory_short) = (false, self.device.is_memory_short());
        self.before.clear();
        self.newly_revoked.clear();
    }

    /// Ends a failed operation: restores all blocks.
    pub(crate) fn undo(&mut self) {
        self.in_operation = false;
        for (number, before) in core::mem::take(&mut self.before) {
            match before.entry {
                Some(entry) => self.cache.insert(number, entry),
                None => self.cache.remove(&number),
            };
            for (set, member) in [(&mut self.changed, before.changed), (&mut self.logged, before.logged)] {
                if member {
                    set.insert(number)
                } else {
                    set.remove(&number)
                };
            }
        }
        for number in core::mem::take(&mut self.newly_revoked) {
            self.revoked.remove(&number);
        }
    }

    /// Adds a block from the journal that is not in its final location yet.
    pub(crate) fn put_logged(&mut self, number: u64, bytes: Vec<u8>) {
        self.insert(number, bytes, None);
        self.logged.insert(number);
    }

    /// Called when the transaction is in the journal.
    pub(crate) fn committed(&mut self) {
        for_cache(|| self.logged.append(&mut self.changed));
        self.revoked.clear();
    }

    /// Writes all logged blocks to their final locations, and flushes. There must be no running transaction, because
    /// its changes are in the same memory.
    pub(crate) fn checkpoint(&mut self) -> Result<()> {
        debug_assert!(self.changed.is_empty());
        let mut run: Vec<u8> = Vec::new();
        let mut first = 0;
        // After a failure, all of them are written again.
        for number in self.logged.clone() {
            let adjacent = first + (run.len() / self.block_bytes) as u64 == number;
            if !run.is_empty() && (!adjacent || run.len() >= REQUEST_BYTES) {
                self.write(first, &run)?;
                run.clear();
            }
            if run.is_empty() {
                first = number;
            }
            run.extend_from_slice(&self.cache[&number].bytes);
        }
        if !run.is_empty() {
            self.write(first, &run)?;
        }
        self.device.flush()?;
        self.logged.clear();
        Ok(())
    }

    fn is_over_limit(&self) -> bool {
        let limit = if self.device.is_memory_short() { MIN_BLOCKS } else { CACHED_BLOCKS };
        self.cache.len() > limit + self.changed.len() + self.logged.len()
    }

    /// Removes clean blocks that were not used recently, if there are too many.
    pub(crate) fn sweep(&mut self) {
        if self.is_over_limit() {
            self.evict();
        }
    }

    /// Lets a block go before the operation ends. That must check it again before it changes it.
    pub(crate) fn unpin(&mut self, number: u64) {
        if self.in_operation
            && self.is_over_limit()
            && !self.changed.contains(&number)
            && !self.logged.contains(&number)
        {
            self.cache.remove(&number);
        }
    }

    /// Removes the clean blocks that were not used since the last call.
    pub(crate) fn evict(&mut self) {
        let (changed, logged) = (&self.changed, &self.logged);
        self.cache.retain(|number, entry| {
            core::mem::take(&mut entry.recent) || changed.contains(number) || logged.contains(number)
        });
    }

    /// Removes all blocks. The device has the same contents, and may have been changed without the cache.
    pub(crate) fn drop_clean(&mut self) {
        debug_assert!(self.changed.is_empty() && self.logged.is_empty());
        self.cache.clear();
    }
}
