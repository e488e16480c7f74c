//! Reads what the disk has, for scrubs. `POSIX_FADV_DONTNEED` is not enough for that: it spares mapped and dirty pages,
//! and large folios that reach beyond the range. It also takes the cache from other readers.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, PosixFadviseAdvice, fcntl, posix_fadvise};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use xxhash_rust::xxh3::Xxh3;

/// That of the memory, the offset and the length of a direct read.
const ALIGNMENT: usize = 4096;
/// The maximum length of one read. Writes to the same file may wait for it.
const PIECE_BYTES: usize = 256 << 10;
/// The pause after each piece of a whole file. So that is read at 4 MiB/s at most.
const PIECE_PAUSE: Duration = Duration::from_micros(62_500);

/// A file that is read with `O_DIRECT`. Where that is not supported, its pages are evicted before each read.
#[derive(Debug)]
pub struct UncachedFile {
    file: File,
    is_direct: AtomicBool,
    position: u64,
}

impl UncachedFile {
    /// Opens it for reading.
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self::of)
    }

    /// This also changes how the file's duplicates are read.
    pub fn of(file: File) -> Self {
        let is_direct = fcntl(&file, FcntlArg::F_SETFL(OFlag::O_DIRECT)).is_ok().into();
        UncachedFile { file, is_direct, position: 0 }
    }

    pub(crate) fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_aligned(&self, out: &mut [u8], at: u64) -> io::Result<usize> {
        if self.is_direct.load(Relaxed) {
            match self.file.read_at(out, at) {
                // The file system needs a larger alignment. That must not pass for damage.
                Err(error) if error.kind() == ErrorKind::InvalidInput => {
                    fcntl(&self.file, FcntlArg::F_SETFL(OFlag::empty()))?;
                    self.is_direct.store(false, Relaxed);
                }
                result => return result,
            }
        }
        let _ = posix_fadvise(&self.file, at as i64, out.len() as i64, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        self.file.read_at(out, at)
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<usize> {
        let skipped = (at % ALIGNMENT as u64) as usize;
        let length = (skipped + out.len()).next_multiple_of(ALIGNMENT).min(PIECE_BYTES);
        let mut memory = vec![0; length + ALIGNMENT];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let blocks = &mut memory[start..][..length];
        let count = self.read_aligned(blocks, at - skipped as u64)?.saturating_sub(skipped).min(out.len());
        out[..count].copy_from_slice(&blocks[skipped..][..count]);
        Ok(count)
    }

    pub(crate) fn read_exact_at(&self, mut out: &mut [u8], mut at: u64) -> io::Result<()> {
        while !out.is_empty() {
            match self.read_at(out, at) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => (out, at) = (&mut out[count..], at + count as u64),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Adds a part to a hash, slowly. `None`: the file was deleted meanwhile, and must not keep its space.
    pub async fn hash_slowly(self, part: Range<u64>, mut hash: Box<Xxh3>) -> io::Result<Option<Box<Xxh3>>> {
        let (mut file, end) = (self, part.end);
        for at in part.step_by(PIECE_BYTES) {
            let step = move || {
                let mut piece = vec![0; (end - at).min(PIECE_BYTES as u64) as usize];
                file.read_exact_at(&mut piece, at)?;
                hash.update(&piece);
                io::Result::Ok((file.file.metadata()?.nlink() > 0).then_some((file, hash)))
            };
            // The runtime cancels it when it shuts down.
            let Ok(result) = spawn_blocking(step).await else { return Ok(None) };
            let Some(returned) = result? else { return Ok(None) };
            (file, hash) = returned;
            sleep(PIECE_PAUSE).await;
        }
        Ok(Some(hash))
    }
}

impl Read for UncachedFile {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.read_at(out, self.position).inspect(|count| self.position += *count as u64)
    }
}

impl Seek for UncachedFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
            SeekFrom::End(by) => self.length()?.checked_add_signed(by),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
