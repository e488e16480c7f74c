//! Reads and writes the bytes of an image, in a file or on a block device.
//!
//! Each method makes about one system call. It may process fewer bytes than asked, like `pread` and `pwrite`;
//! [`Image`](super::image::Image) continues from there.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use lockstep_store::nbd::remote::Remote;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::libc;
use nix::unistd::{Whence, lseek};

use crate::status::space::VolumeInodes;
use crate::status::{VolumeStatus, VolumeUsage};

/// Where a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// To the storage.
    Stored,
    /// To this host's memory.
    Memory,
    /// It may be out of range, or find no room.
    Unknown,
}

/// Storage that is addressed by byte position. Any number of threads may call it at the same time.
pub trait Medium: Send + Sync {
    /// Reads at `at`. Returns the number of bytes read.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Reads at `at` if that needs no waiting. Otherwise fails with [`WouldBlock`](io::ErrorKind::WouldBlock), or reads
    /// fewer bytes.
    fn try_read_at(&self, _buffer: &mut [u8], _at: u64) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Writes at `at`. Returns the number of bytes written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize>;

    /// Returns when all written data is on stable storage.
    fn sync(&self) -> io::Result<()>;

    /// Makes the range read as zeros and frees its space. Fails with [`Unsupported`](io::ErrorKind::Unsupported) where
    /// that is not possible.
    fn punch(&self, at: u64, length: u64) -> io::Result<()>;

    /// Makes the range read as zeros and keeps its space allocated. Fails with
    /// [`Unsupported`](io::ErrorKind::Unsupported) where that is not possible.
    fn zero(&self, at: u64, length: u64) -> io::Result<()>;

    /// The first range at or after `from` that may contain data other than zeros: (begin, end).
    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>>;

    /// Whether a change is on stable storage when its call returns.
    fn writes_through(&self) -> bool {
        false
    }

    /// Whether [`sync`](Self::sync) has nothing to do, and returns at once.
    fn is_synced(&self) -> bool {
        false
    }

    /// Whether it has promised room for the next few MiB of [writes in order](Self::write_in_order).
    fn promises_room(&self) -> bool {
        false
    }

    /// Where a write of this range goes.
    fn place(&self, _at: u64, _length: u64) -> Place {
        Place::Stored
    }

    /// Makes writes stable: position and data. Whatever fails meanwhile, the medium has a prefix of them. Fails with
    /// [`Unsupported`](io::ErrorKind::Unsupported) where that needs a flush after each.
    fn write_in_order(&self, _writes: &[(u64, &[u8])]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes calls give up that have waited this long for storage nodes, also those that wait already. They fail with
    /// [`Unreachable`](lockstep_store::nbd::remote::Unreachable). `None`, as at first: they wait until the nodes answer.
    fn set_timeout(&self, _timeout: Option<Duration>) {}

    /// What calls wait for, if storage on the network does not answer.
    fn trouble(&self) -> Option<String> {
        self.remote()?.trouble()
    }

    /// The volume of storage nodes that this medium is, if it is one.
    fn volume(&self) -> Option<VolumeStatus> {
        None
    }

    /// The named volumes that this medium consists of.
    fn usage(&self) -> Vec<VolumeUsage> {
        Vec::new()
    }

    /// Their inodes.
    fn inodes(&self) -> VolumeInodes {
        VolumeInodes::new()
    }

    /// Whether one of them takes writes only into its reserve for deletions. A flush succeeds then, but saves no data.
    fn lacks_room(&self) -> bool {
        false
    }

    /// The export that this medium is, if it is one.
    fn remote(&self) -> Option<&Remote> {
        None
    }
}

/// A file or a block device.
pub struct RawFile {
    file: File,
    size: u64,
    /// Whether reads without waiting (RWF_NOWAIT) are worth a try. Some file systems do not support them.
    can_try: AtomicBool,
    /// A write that had succeeded did not reach the storage. The kernel reports this only once, so it is remembered
    /// here.
    lost_writes: AtomicBool,
}

impl RawFile {
    /// Opens `path`; with `direct`, using O_DIRECT.
    pub fn open(path: &Path, read_only: bool, direct: bool) -> io::Result<Self> {
        let flags = if direct { libc::O_DIRECT } else { 0 };
        // To open a named pipe would wait for its other end.
        let kind = path.metadata()?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is neither a file nor a block device"));
        }
        let file = OpenOptions::new().read(true).write(!read_only).custom_flags(flags).open(path)?;
        // The length of a block device is not in its metadata.
        let size = lseek(&file, 0, Whence::SeekEnd)? as u64;
        let (can_try, lost_writes) = (AtomicBool::new(!direct), AtomicBool::new(false));
        Ok(RawFile { file, size, can_try, lost_writes })
    }

    /// Its length in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Its length now: another process may have changed it.
    pub(super) fn present_size(&self) -> io::Result<u64> {
        Ok(lseek(&self.file, 0, Whence::SeekEnd)? as u64)
    }

    fn fallocate(&self, mode: FallocateFlags, at: u64, length: u64) -> io::Result<()> {
        fallocate(&self.file, mode | FallocateFlags::FALLOC_FL_KEEP_SIZE, at as i64, length as i64).map_err(|errno| {
            match errno {
                nix::Error::EOPNOTSUPP | nix::Error::ENOSYS | nix::Error::ENODEV => io::ErrorKind::Unsupported.into(),
                errno => errno.into(),
            }
        })
    }
}

impl Medium for RawFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.file.read_at(buffer, at)
    }

    fn try_read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        if !self.can_try.load(SeqCst) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        // SAFETY: the only element of the vector is `buffer`, which is borrowed exclusively during the call.
        let read = unsafe { libc::preadv2(self.file.as_raw_fd(), &vector, 1, at as i64, libc::RWF_NOWAIT) };
        if read >= 0 {
            return Ok(read as usize);
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL) => {
                self.can_try.store(false, SeqCst);
                Err(io::ErrorKind::WouldBlock.into())
            }
            _ => Err(error),
        }
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.file.write_at(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        let result = self.file.sync_data();
        if result.is_err() {
            self.lost_writes.store(true, SeqCst);
        }
        if self.lost_writes.load(SeqCst) {
            return Err(result.err().unwrap_or_else(|| io::Error::other("an earlier flush failed; its data is lost")));
        }
        Ok(())
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.fallocate(FallocateFlags::FALLOC_FL_PUNCH_HOLE, at, length)
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.fallocate(FallocateFlags::FALLOC_FL_ZERO_RANGE, at, length)
    }

    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        match lseek(&self.file, from as i64, Whence::SeekData) {
            Ok(begin) => {
                let end = lseek(&self.file, begin, Whence::SeekHole)?;
                Ok(Some((begin as u64, end as u64)))
            }
            Err(nix::Error::ENXIO) => Ok(None),
            // A block device reports no holes.
            Err(nix::Error::EINVAL) => Ok((from < self.size).then_some((from, self.size))),
            Err(errno) => Err(errno.into()),
        }
    }
}
