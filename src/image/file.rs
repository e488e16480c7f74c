//! What all modules need for the files of this host.

use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Deref;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

/// Whether a file in one of lockstep's own directories is a root image.
pub(crate) fn is_image(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "img")
}

/// Creates a directory that only its user may read, because images may contain secrets.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(|error| naming(directory, error))
}

/// The error for a file with another digest than it should have.
pub fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged: it no longer has the digest with which it was stored")
}

/// Adds the path to an error.
pub(crate) fn naming(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Reads a part of a file. It has its own position, so several readers can use one file.
pub struct Part<F> {
    file: F,
    start: u64,
    length: u64,
    at: u64,
}

impl<F> Part<F> {
    /// `length` bytes from `start` on.
    pub fn new(file: F, start: u64, length: u64) -> Self {
        Part { file, start, length, at: 0 }
    }
}

impl<F: Deref<Target: FileExt>> Read for Part<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.length.saturating_sub(self.at);
        let wanted = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let read = self.file.read_at(&mut buffer[..wanted], self.start + self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl<F> Seek for Part<F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
            SeekFrom::End(by) => self.length.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}
