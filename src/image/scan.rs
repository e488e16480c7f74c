//! Passes over large parts of files. Mapping them costs less than reading them, and another thread can do it.

use std::fs::File;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;
use std::{io, thread};

use nix::libc;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::delta::{DeltaFile, Piece};

const PAGE: u64 = 4096;
/// The bytes that are mapped at a time, and those that are read at a time.
const WINDOW: u64 = 8 << 20;
const BUFFER: u64 = 256 << 10;
/// Reading fewer bytes is faster than mapping them.
const LEAST_MAPPED: u64 = 64 << 10;

/// How a file is accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Whoever truncates the file meanwhile kills this process. So a daemon maps only its own temporary files.
    Map,
}

static MAPS_IMAGES: AtomicBool = AtomicBool::new(false);

/// Makes [`access`] return [`Access::Map`].
pub(crate) fn map_images() {
    MAPS_IMAGES.store(true, Relaxed);
}

/// How this process reads images that others may change.
pub(crate) fn access() -> Access {
    if MAPS_IMAGES.load(Relaxed) { Access::Map } else { Access::Read }
}

/// Calls `visit` with the pieces of a part of a file, in their order. All but the last have whole pages.
pub(crate) fn scan(file: &DeltaFile, part: Range<u64>, access: Access, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let is_long = access == Access::Map && part.end - part.start > 2 * WINDOW;
    let mut windows = file.pieces(part).flat_map(|Piece { file, part: Range { start, end }, .. }| {
        (start..end).step_by(WINDOW as usize).map(move |at| Window::open(file, at..end.min(at + WINDOW), access))
    });
    if !is_long {
        return windows.try_for_each(|window| window.visit(&mut visit));
    }
    thread::scope(|scope| {
        let (sender, opened) = mpsc::sync_channel(1);
        thread::Builder::new().spawn_scoped(scope, move || _ = windows.try_for_each(|window| sender.send(window)))?;
        opened.into_iter().try_for_each(|window| window.visit(&mut visit))
    })
}

/// A part of a file.
struct Window<'a> {
    file: &'a File,
    part: Range<u64>,
    /// `None`: it is read. If the disk or the file's length has kept it from being mapped, a read says so.
    mapping: Option<Mapping>,
}

impl<'a> Window<'a> {
    fn open(file: &'a File, part: Range<u64>, access: Access) -> Self {
        let is_mappable =
            access == Access::Map && part.start.is_multiple_of(PAGE) && part.end - part.start >= LEAST_MAPPED;
        Window { file, mapping: is_mappable.then(|| Mapping::of(file, &part)).flatten(), part }
    }

    fn visit(self, visit: &mut impl FnMut(&[u8])) -> io::Result<()> {
        if let Some(Mapping { start, length }) = &self.mapping {
            // SAFETY: the whole mapping, which is read-only and outlives the call.
            visit(unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), *length) });
            return Ok(());
        }
        let (end, mut buffer) = (self.part.end, Vec::new());
        for at in self.part.step_by(BUFFER as usize) {
            buffer.resize(BUFFER.min(end - at) as usize, 0);
            self.file.read_exact_at(&mut buffer, at)?;
            visit(&buffer);
        }
        Ok(())
    }
}

/// A read-only mapping whose pages are all in memory.
struct Mapping {
    start: NonNull<libc::c_void>,
    length: usize,
}

// SAFETY: the mapping belongs to this value alone.
unsafe impl Send for Mapping {}

impl Mapping {
    fn of(file: &File, part: &Range<u64>) -> Option<Self> {
        let (length, offset) = (NonZero::new((part.end - part.start) as usize)?, part.start.try_into().ok()?);
        // SAFETY: a new mapping of a file, which no other code uses.
        let start = unsafe { mmap(None, length, ProtFlags::PROT_READ, MapFlags::MAP_PRIVATE, file, offset) }.ok()?;
        let mapping = Mapping { start, length: length.get() };
        // This reports a page that cannot be read, for which an access would raise SIGBUS.
        // SAFETY: the whole mapping. The advice changes no contents.
        (unsafe { libc::madvise(start.as_ptr(), length.get(), libc::MADV_POPULATE_READ) } == 0).then_some(mapping)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the whole mapping, to which no references remain.
        let _ = unsafe { munmap(self.start, self.length) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_access_give_the_same_bytes_and_an_error_beyond_the_end() {
        let (file, bytes) = (
            DeltaFile::from(tempfile::tempfile().unwrap()),
            Vec::from_iter((0..600_001_u32).map(|at| (at % 251) as u8)),
        );
        file.write_all_at(&bytes, 0).unwrap();
        for access in [Access::Read, Access::Map] {
            for part in [0..600_001, 4096..300_000, 7..600_000, 9..9] {
                let mut seen = Vec::new();
                scan(&file, part.clone(), access, |piece| seen.extend_from_slice(piece)).unwrap();
                assert!(seen == bytes[part.start as usize..part.end as usize], "{access:?} {part:?}");
            }
            assert!(scan(&file, 0..700_000, access, |_| ()).is_err());
        }
    }
}
