//! The files of a store. Tests put simulated ones in their place.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use redb::StorageBackend;

use crate::uncached::UncachedFile;

/// A file whose space can be allocated before it is written.
pub trait Medium: StorageBackend {
    /// Allocates the space of the first `length` bytes. The file's length stays the same.
    fn allocate(&self, length: u64) -> io::Result<()>;

    /// Allocates the space of a range. The file's length stays the same.
    fn allocate_range(&self, at: u64, length: u64) -> io::Result<()> {
        self.allocate(at + length)
    }

    /// Gives the space of a range back to the file system. It reads as zeros then.
    fn punch(&self, _at: u64, _length: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Evicts a range from the cache, as far as that is possible.
    fn forget(&self, at: u64, length: u64) -> io::Result<()>;

    /// Reads what the disk has.
    fn read_uncached(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        let _ = self.forget(at, out.len() as u64);
        self.read(at, out)
    }
}

/// Converts the result of an allocation. `false`: no space is left.
pub(super) fn had_space(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Ok(false),
        Err(error) => Err(error),
    }
}

/// A file of the host.
#[derive(Debug)]
pub struct DiskFile {
    file: File,
    uncached: UncachedFile,
    /// The most bytes that [`Medium::allocate`] was asked for.
    wanted: AtomicU64,
}

impl DiskFile {
    /// Opens a file for reading and writing, and creates it if it does not exist.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(DiskFile { file, uncached: UncachedFile::open(path)?, wanted: AtomicU64::new(0) })
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Makes reads return what the disk holds, all of it stable. After a failed flush, Linux keeps pages in its cache
    /// that the disk lacks, and never writes them. A later process cannot tell that this has happened.
    pub(crate) fn drop_cache(&self) -> io::Result<()> {
        self.file.sync_data()?;
        // Length 0: up to the end.
        self.forget(0, 0)
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        // If the file is locked: a child process prolongs the lock until it starts its program.
        let _ = self.file.unlock();
    }
}

impl StorageBackend for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let shrinks = length < self.len()?;
        self.file.set_len(length)?;
        if shrinks {
            // Truncation also frees the space that was allocated behind the end. What others take of it meanwhile is
            // missing at the next checkpoint, which then reports a full disk.
            had_space(self.allocate(self.wanted.load(SeqCst)))?;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, offset)
    }
}

impl Medium for DiskFile {
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.wanted.fetch_max(length, SeqCst);
        if length > 0 {
            fallocate(&self.file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length as i64)?;
        }
        Ok(())
    }

    fn allocate_range(&self, at: u64, length: u64) -> io::Result<()> {
        Ok(fallocate(&self.file, FallocateFlags::FALLOC_FL_KEEP_SIZE, at as i64, length as i64)?)
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        Ok(fallocate(&self.file, flags, at as i64, length as i64)?)
    }

    fn forget(&self, at: u64, length: u64) -> io::Result<()> {
        Ok(posix_fadvise(&self.file, at as i64, length as i64, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
    }

    fn read_uncached(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        self.uncached.read_exact_at(out, at)
    }
}

/// Hands a medium to `redb`, while the store keeps it too.
#[derive(Debug)]
pub(super) struct Shared(pub Arc<dyn Medium>);

impl StorageBackend for Shared {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}
