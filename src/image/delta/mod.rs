//! Stores an image without the large parts that other images on its file system have already. So an update writes only
//! what is new.
//!
//! The file of a *delta* has a hole for each part that it borrows, and ends with a trailer that says where in which
//! *base* these parts are. It has its own [hard links](links) to its bases, so any image may be deleted at any time. A
//! delta exists only on one computer: an image's digest, and whatever is sent or saved, cover all its bytes.

mod draft;
pub mod links;
mod trailer;

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

pub use self::draft::borrow_only_if;
pub(crate) use self::draft::{Draft, LEAST_LENT_BYTES, Sealed};
use self::trailer::{Extent, Trailer};

/// Parts are borrowed in whole blocks, so that they can be mapped.
const BLOCK: u64 = 4096;

/// A file with the parts that it borrows. Any ordinary file is one that borrows nothing.
#[derive(Clone, Debug)]
pub struct DeltaFile {
    own: Arc<File>,
    bases: Vec<Arc<File>>,
    /// In ascending order.
    extents: Vec<Extent>,
    /// Its length without the trailer. `None`: it has none.
    bytes: Option<u64>,
    digest: Option<u128>,
}

/// Bytes of a [`DeltaFile`] that lie together in one file.
#[derive(Clone, Debug)]
pub struct Piece<'a> {
    /// Where they begin in the whole.
    pub start: u64,
    /// The file that has them.
    pub file: &'a Arc<File>,
    /// Where they are in that.
    pub part: Range<u64>,
}

impl Piece<'_> {
    /// Their number.
    pub fn bytes(&self) -> u64 {
        self.part.end - self.part.start
    }
}

/// A file's device and inode.
fn identity(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|found| (found.dev(), found.ino()))
}

impl From<File> for DeltaFile {
    /// Takes the file as it is, even if it has a trailer.
    fn from(file: File) -> Self {
        DeltaFile { own: file.into(), bases: Vec::new(), extents: Vec::new(), bytes: None, digest: None }
    }
}

impl DeltaFile {
    /// Opens an image for reading.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(path, File::options().read(true))
    }

    /// With `options` that allow it, a write to a borrowed part goes to its base.
    pub(crate) fn open_with(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        Self::resolve(options.open(path)?, path, options)
    }

    /// The image in a file that was opened at this path.
    pub fn of(file: File, path: &Path) -> io::Result<Self> {
        Self::resolve(file, path, File::options().read(true))
    }

    fn resolve(own: File, path: &Path, options: &OpenOptions) -> io::Result<Self> {
        let Some(trailer) = Trailer::read(&own)? else { return Ok(own.into()) };
        let lacks = |error| io::Error::new(io::ErrorKind::InvalidData, format!("it lacks a base: {error}"));
        let open = |base| options.open(base).map(Arc::new).map_err(lacks);
        let bases = links::paths(path, &trailer)?.into_iter().map(open).collect::<io::Result<_>>()?;
        Ok(DeltaFile { own: own.into(), bases, extents: trailer.extents, bytes: Some(trailer.bytes), digest: None })
    }

    /// Declares it one of lockstep's own images, which has this digest. Nobody changes those, so new images may borrow
    /// from it.
    pub fn with_digest(self, digest: u128) -> Self {
        DeltaFile { digest: Some(digest), ..self }
    }

    /// See [`with_digest`](Self::with_digest).
    pub(crate) fn digest(&self) -> Option<u128> {
        self.digest
    }

    /// The file that has its name.
    pub fn own(&self) -> &File {
        &self.own
    }

    /// That file, and its bases.
    pub(crate) fn files(&self) -> impl Iterator<Item = &File> {
        [&self.own].into_iter().chain(&self.bases).map(|file| &**file)
    }

    /// Whether its own file has all its bytes.
    pub fn is_whole(&self) -> bool {
        self.extents.is_empty()
    }

    /// The number of its bytes.
    pub fn length(&self) -> io::Result<u64> {
        self.bytes.map_or_else(|| Ok(self.own.metadata()?.len()), Ok)
    }

    /// Where a part of it is, in ascending order.
    pub fn pieces(&self, Range { mut start, end }: Range<u64>) -> impl Iterator<Item = Piece<'_>> {
        let mut ahead = &self.extents[self.extents.partition_point(|extent| extent.end() <= start)..];
        std::iter::from_fn(move || {
            let (file, offset, until) = match ahead {
                _ if start >= end => return None,
                [extent, rest @ ..] if extent.start <= start => {
                    ahead = rest;
                    (&self.bases[extent.base], extent.offset + (start - extent.start), extent.end().min(end))
                }
                _ => (&self.own, start, ahead.first().map_or(end, |next| next.start.min(end))),
            };
            let piece = Piece { start, file, part: offset..offset + (until - start) };
            start = until;
            Some(piece)
        })
    }

    /// Whether a part of it is stored in the very blocks that another image has from `start` on.
    pub fn shares(&self, part: Range<u64>, other: &DeltaFile, start: u64) -> bool {
        let place = |piece: Piece<'_>| identity(piece.file).ok().map(|file| (file, piece.part));
        let theirs = other.pieces(start..start + (part.end - part.start)).map(place);
        let ours = Vec::from_iter(self.pieces(part).map(place));
        ours.iter().all(Option::is_some) && theirs.eq(ours)
    }

    /// The first piece of so many bytes at an offset. `None`: it ends before.
    fn first_piece(&self, at: u64, bytes: usize) -> Option<Piece<'_>> {
        self.pieces(at..at.saturating_add(bytes as u64).min(self.bytes.unwrap_or(u64::MAX))).next()
    }
}

impl FileExt for DeltaFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let piece = self.first_piece(at, buffer.len());
        piece.map_or(Ok(0), |piece| piece.file.read_at(&mut buffer[..piece.bytes() as usize], piece.part.start))
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let piece = self.first_piece(at, bytes.len());
        piece.map_or(Ok(0), |piece| piece.file.write_at(&bytes[..piece.bytes() as usize], piece.part.start))
    }
}

#[cfg(test)]
mod tests;
