//! The ext4 file system for a kernel without a standard library. It supports file systems from `mke2fs -t ext4`, keeps
//! them valid for `e2fsck`, and survives power failures.
//!
//! The kernel keeps the contents of files in its page cache, and calls [`FileSystem::write`] to write them back.
//! Changes of metadata are collected in memory until [`FileSystem::commit`] writes them to the journal. So `fsync`
//! means: write the file's pages back, then commit.
//!
//! ```text
//! format, growth            a new file system, and more space for one
//! names, data, orphans      operations, which are atomic
//! directory, index, hash    names in a directory, with and without index
//! inode, extended, extents  attributes of files, and their blocks
//! discard                   gives free blocks back to the device
//! allocation, groups        free blocks and inodes
//! superblock, features      the layout
//! store                     the block cache, and the running transaction
//! journal, recovery         commits, and recovery after a crash
//! ```
//!
//! Inodes are identified by their number; the root directory is [`ROOT`]. There is no clock: the kernel calls
//! [`FileSystem::set_time`].
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod allocation;
mod bytes;
mod data;
mod directory;
mod discard;
mod error;
mod extended;
mod extents;
mod features;
mod format;
mod groups;
mod growth;
mod hash;
mod index;
mod inode;
mod journal;
mod names;
mod orphans;
mod recovery;
mod store;
mod superblock;

pub use directory::Entry;
pub use discard::Trim;
pub use error::{Error, Result};
pub use extended::Condition;
pub use format::{LEAST_BYTES, LOST_AND_FOUND, is_blank};
pub use inode::{Attributes, Changes, FileType};
pub use names::{New, Node, Removed, RenameMode};
pub use superblock::Statistics;

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use journal::{Format, Journal};
use store::Store;
use superblock::{Layout, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET};

/// The inode of the root directory.
pub const ROOT: u32 = 2;

/// A request to the device failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the device failed")]
pub struct DeviceError;

/// The disk. Offsets and lengths are multiples of 1024 bytes. The file system's own requests are at most about 256 KiB.
pub trait Device {
    /// Reads bytes from this offset on.
    fn read(&mut self, offset: u64, to: &mut [u8]) -> core::result::Result<(), DeviceError>;
    /// Writes bytes. Until `flush` has returned, a power failure may undo the write or any part of it.
    fn write(&mut self, offset: u64, from: &[u8]) -> core::result::Result<(), DeviceError>;
    /// Writes data of the file with this inode. Nothing depends on it before the next `flush`, so a device may return at
    /// once. It must then keep the order of overlapping requests, and report a failure to the file's user itself.
    fn write_data(&mut self, _inode: u32, offset: u64, from: &[u8]) -> core::result::Result<(), DeviceError> {
        self.write(offset, from)
    }
    /// Tells the device that these bytes are not needed: they may read as anything until they are written again. It may
    /// return at once, like [`write_data`](Self::write_data), and no flush need wait for it. By default it is refused.
    fn discard(&mut self, _offset: u64, _bytes: u64) -> core::result::Result<(), DeviceError> {
        Err(DeviceError)
    }
    /// Makes all earlier writes durable.
    fn flush(&mut self) -> core::result::Result<(), DeviceError>;
    /// Whether the file system should keep as few blocks in memory as it can.
    #[doc(hidden)]
    fn is_memory_short(&self) -> bool {
        false
    }
    /// The size in bytes.
    fn bytes(&self) -> u64;
    /// Whether the last request was a write for which the storage behind the device had no space. It can be repeated.
    fn lacked_space(&self) -> bool {
        false
    }
    /// Repeats a write that has lacked space, and lets it use the storage's small reserve. Only metadata may, so that files
    /// can still be deleted. By default there is no reserve.
    fn write_to_reserve(&mut self, _offset: u64, _from: &[u8]) -> core::result::Result<(), DeviceError> {
        Err(DeviceError)
    }
}

/// A mounted file system.
#[derive(Debug)]
pub struct FileSystem<D> {
    store: Store<D>,
    layout: Layout,
    /// `None` for a read-only mount.
    journal: Option<Journal>,
    /// The blocks of the file system's own structures: first block and end, sorted.
    system_blocks: Vec<(u64, u64)>,
    /// For each group, a bitmap of the blocks that the running transaction has freed.
    freed: BTreeMap<u32, Vec<u8>>,
    backlog: discard::Backlog,
    /// The predecessors in the orphan list. They are only hints, because a failed operation does not restore them.
    previous_orphans: BTreeMap<u32, u32>,
    time: i64,
    /// Whether a commit has failed.
    stopped: bool,
    /// See [`FileSystem::waits_for_space`].
    waits_for_space: bool,
    /// Whether the journal must be emptied before it takes another transaction.
    needs_checkpoint: bool,
}

impl<D: Device> FileSystem<D> {
    /// Mounts the file system on a device. After a crash, this restores the last committed state, and frees files that
    /// were open without a name. A read-only mount writes nothing, and shows the same state.
    pub fn mount(mut device: D, read_only: bool) -> Result<Self> {
        if device.bytes() < SUPERBLOCK_OFFSET + SUPERBLOCK_BYTES as u64 {
            return Err(Error::NotExt4);
        }
        let mut raw = vec![0; SUPERBLOCK_BYTES];
        device.read(SUPERBLOCK_OFFSET, &mut raw)?;
        let layout = Layout::parse(&raw, device.bytes(), read_only)?;
        let mut fs = Self::new(Store::new(device, layout.block_bytes), layout);
        // A power failure may have interrupted a write of the superblock. Then the journal has a complete copy.
        let recover = fs.layout.needs_recovery() || !fs.layout.is_whole(&raw);
        let journal = if fs.layout.has_journal() { fs.open_journal(recover, read_only)? } else { None };
        let raw = fs.superblock(<[u8]>::to_vec)?;
        fs.layout = Layout::parse(&raw, fs.store.device.bytes(), read_only)?;
        if !fs.layout.is_whole(&raw) && !fs.layout.is_torn(&raw) {
            return error::corrupt("checksum of superblock", 0);
        }
        fs.find_system_blocks()?;
        if let (Some(journal), false) = (journal, read_only) {
            fs.start_journal(journal)?;
            fs.remove_orphans()?;
        }
        Ok(fs)
    }

    fn new(store: Store<D>, layout: Layout) -> Self {
        let (system_blocks, freed) = (Vec::new(), BTreeMap::new());
        Self {
            store,
            layout,
            journal: None,
            system_blocks,
            freed,
            backlog: discard::Backlog::default(),
            previous_orphans: BTreeMap::new(),
            time: 0,
            stopped: false,
            waits_for_space: false,
            needs_checkpoint: false,
        }
    }

    /// Allows changes.
    fn start_journal(&mut self, mut journal: Journal) -> Result<()> {
        let format =
            Format { wide: self.layout.wide(), checksums: if self.layout.checksums() { 3 } else { 0 }, seed: 0 };
        journal.restart(&mut self.store, journal.first, format)?;
        self.mark_recovery(true)?;
        self.journal = Some(journal);
        Ok(())
    }

    /// The device. It may only become larger: see [`FileSystem::grow`].
    pub fn device(&mut self) -> &mut D {
        &mut self.store.device
    }

    /// Opens the journal, and recovers its contents if `recover`.
    fn open_journal(&mut self, recover: bool, read_only: bool) -> Result<Option<Journal>> {
        if read_only && !recover {
            return Ok(None);
        }
        if recover && self.layout.can_grow() {
            // The journal and the descriptors may be of a larger file system than the superblock on the device.
            self.layout.blocks = self.store.device.bytes() / self.layout.block_bytes as u64;
        }
        let inode = self.inode(self.layout.journal_inode)?;
        let runs = self.extents(&inode)?.iter().map(|extent| (extent.logical, extent.block, extent.length)).collect();
        let mut journal = Journal::open(&mut self.store, runs, recover)?;
        if recover {
            journal.recover(&mut self.store, self.layout.blocks, read_only)?;
        }
        Ok(Some(journal))
    }

    /// Sets the current time in nanoseconds since 1970. All later changes use it.
    pub fn set_time(&mut self, time: i64) {
        self.time = time;
    }

    /// Frees the clean blocks that were not used since the last call.
    #[doc(hidden)]
    pub fn shrink_cache(&mut self) {
        self.store.evict();
    }

    /// Executes an atomic operation, unless the storage is full.
    fn operation<T>(&mut self, work: impl Fn(&mut Self) -> Result<T>) -> Result<T> {
        if self.journal.is_some() && !self.stopped {
            self.ensure_space()?;
        }
        self.operation_in_place(work)
    }

    /// Executes an atomic operation that only frees blocks or changes existing metadata. Full storage allows that.
    ///
    /// Blocks that the running transaction has freed can be reused only after a commit. So if there are no other free
    /// blocks, this commits and tries again.
    fn operation_in_place<T>(&mut self, work: impl Fn(&mut Self) -> Result<T>) -> Result<T> {
        if self.journal.is_none() {
            return Err(Error::ReadOnly);
        }
        if self.stopped {
            return Err(Error::Stopped);
        }
        self.store.sweep();
        self.make_room()?;
        let work = |system: &mut Self| {
            system.store.begin();
            work(system)
        };
        let mut result = work(self);
        if matches!(result, Err(Error::NoSpace)) && !self.freed.is_empty() {
            self.store.undo();
            self.commit()?;
            result = work(self);
        }
        match result {
            Ok(value) => {
                debug_assert!(self.store.touched() <= journal::OPERATION_BLOCKS, "{} blocks", self.store.touched());
                self.store.keep();
                Ok(value)
            }
            Err(error) => {
                self.store.undo();
                Err(error)
            }
        }
    }
}
