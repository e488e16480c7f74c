//! A volume in a local file or on a block device.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use bytes::Bytes;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::unistd::{Whence, lseek};
use tokio::task::spawn_blocking;

use super::{Extent, Volume};

/// How many bytes of zeros are written at a time where the file system cannot clear a range.
const ZEROS: usize = 1 << 20;

/// A volume in a local file or on a block device. Its calls run on tokio's threads for blocking calls.
pub struct File {
    inner: Arc<Inner>,
    size: u64,
    read_only: bool,
}

struct Inner {
    file: std::fs::File,
    /// A flush has failed. The kernel reports this only once, and forgets what it could not write.
    lost_writes: AtomicBool,
}

impl File {
    /// Opens the file at `path`. Its length is the volume's size.
    pub fn open(path: &Path, read_only: bool) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(!read_only).open(path)?;
        // The length of a block device is not in its metadata.
        let size = lseek(&file, 0, Whence::SeekEnd)? as u64;
        Ok(File { inner: Arc::new(Inner { file, lost_writes: AtomicBool::new(false) }), size, read_only })
    }

    async fn call<T: Send + 'static>(
        &self,
        what: impl FnOnce(&Inner) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let inner = self.inner.clone();
        spawn_blocking(move || what(&inner)).await.map_err(io::Error::other)?
    }
}

impl Inner {
    fn flush(&self) -> io::Result<()> {
        if self.lost_writes.load(SeqCst) {
            return Err(io::Error::other("an earlier flush has failed, and some writes before it are lost"));
        }
        self.file.sync_data().inspect_err(|_| self.lost_writes.store(true, SeqCst))
    }

    fn flush_if(&self, stable: bool) -> io::Result<()> {
        if stable { self.flush() } else { Ok(()) }
    }

    fn clear(&self, at: u64, length: u64, may_free: bool) -> io::Result<()> {
        let how = if may_free { FallocateFlags::FALLOC_FL_PUNCH_HOLE } else { FallocateFlags::FALLOC_FL_ZERO_RANGE };
        match fallocate(&self.file, how | FallocateFlags::FALLOC_FL_KEEP_SIZE, at as i64, length as i64) {
            Err(nix::Error::EOPNOTSUPP | nix::Error::ENOSYS | nix::Error::ENODEV) => self.write_zeros(at, length),
            result => Ok(result?),
        }
    }

    /// The extent that begins at `at`, if it had no limit but `length`.
    fn extent(&self, at: u64, length: u64) -> io::Result<Extent> {
        let distance = |whence| lseek(&self.file, at as i64, whence).map(|found| found as u64 - at);
        let (found, is_hole) = match distance(Whence::SeekData) {
            // A hole may have been punched between the two calls.
            Ok(0) => (distance(Whence::SeekHole)?.max(1), false),
            Ok(hole) => (hole, true),
            Err(nix::Error::ENXIO) => match (lseek(&self.file, 0, Whence::SeekEnd)? as u64).saturating_sub(at) {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                hole => (hole, true),
            },
            // A block device knows no holes.
            Err(nix::Error::EINVAL) => (length, false),
            Err(error) => return Err(error.into()),
        };
        Ok(Extent { length: found.min(length), is_hole })
    }

    fn write_zeros(&self, at: u64, length: u64) -> io::Result<()> {
        let zeros = vec![0; ZEROS.min(length as usize)];
        (at..at + length)
            .step_by(ZEROS)
            .try_for_each(|from| self.file.write_all_at(&zeros[..zeros.len().min((at + length - from) as usize)], from))
    }
}

impl Volume for File {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_only(&self) -> bool {
        self.read_only
    }

    async fn read(&self, at: u64, length: u32) -> io::Result<Bytes> {
        self.call(move |inner| {
            let mut bytes = vec![0; length as usize];
            inner.file.read_exact_at(&mut bytes, at)?;
            Ok(bytes.into())
        })
        .await
    }

    async fn extents(&self, at: u64, length: u64) -> io::Result<Vec<Extent>> {
        self.call(move |inner| Ok(vec![inner.extent(at, length)?])).await
    }

    async fn write(&self, at: u64, data: Bytes, stable: bool) -> io::Result<()> {
        self.call(move |inner| {
            inner.file.write_all_at(&data, at)?;
            inner.flush_if(stable)
        })
        .await
    }

    async fn clear(&self, at: u64, length: u64, may_free: bool, stable: bool) -> io::Result<()> {
        self.call(move |inner| {
            inner.clear(at, length, may_free)?;
            inner.flush_if(stable)
        })
        .await
    }

    async fn flush(&self) -> io::Result<()> {
        self.call(Inner::flush).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[tokio::test]
    async fn cleared_ranges_are_zeros_and_give_their_space_back() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(3 << 20).unwrap();
        let volume = File::open(file.path(), false).unwrap();
        assert_eq!(volume.size(), 3 << 20);
        volume.write(0, vec![7; 3 << 20].into(), true).await.unwrap();
        let full = file.as_file().metadata().unwrap().blocks();
        volume.clear(1 << 20, 1 << 20, true, true).await.unwrap();
        assert!(file.as_file().metadata().unwrap().blocks() < full);
        volume.inner.write_zeros(100, ZEROS as u64 + 5).unwrap();
        let bytes = volume.read(0, 3 << 20).await.unwrap();
        let zeros = |range: std::ops::Range<usize>| bytes[range].iter().all(|byte| *byte == 0);
        assert!(zeros(100..2 << 20) && bytes[..100] == [7; 100] && bytes[2 << 20..].iter().all(|byte| *byte == 7));
        assert_eq!(volume.read((3 << 20) - 1, 2).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
