//! Passes over large parts of files. Mapping them takes a quarter of the time of reading them.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use nix::libc;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::delta::DeltaFile;

const PAGE: u64 = 4096;
/// The bytes that are mapped at a time, and those that are read at a time.
const WINDOW: u64 = 32 << 20;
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
    file.pieces(part).try_for_each(|piece| scan_piece(piece.file, piece.part, access, &mut visit))
}

fn scan_piece(file: &File, part: Range<u64>, access: Access, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let mut buffer = Vec::new();
    for start in part.clone().step_by(WINDOW as usize) {
        let end = part.end.min(start + WINDOW);
        let is_mappable = access == Access::Map && start.is_multiple_of(PAGE) && end - start >= LEAST_MAPPED;
        if is_mappable && visit_mapped(file, start..end, &mut visit).is_some() {
            continue;
        }
        for at in (start..end).step_by(BUFFER as usize) {
            buffer.resize(BUFFER.min(end - at) as usize, 0);
            file.read_exact_at(&mut buffer, at)?;
            visit(&buffer);
        }
    }
    Ok(())
}

/// `None`: the part cannot be mapped. If the disk or the file's length is the reason, a read says so.
fn visit_mapped(file: &File, part: Range<u64>, visit: &mut impl FnMut(&[u8])) -> Option<()> {
    let (length, offset) = (NonZero::new((part.end - part.start) as usize)?, part.start.try_into().ok()?);
    // SAFETY: a new mapping of a file, which no other code uses.
    let start = unsafe { mmap(None, length, ProtFlags::PROT_READ, MapFlags::MAP_PRIVATE, file, offset) }.ok()?;
    // This reports a page that cannot be read, for which an access would raise SIGBUS.
    // SAFETY: the whole mapping. The advice changes no contents.
    let is_readable = unsafe { libc::madvise(start.as_ptr(), length.get(), libc::MADV_POPULATE_READ) } == 0;
    if is_readable {
        // SAFETY: the whole mapping, which is read-only and outlives the call.
        visit(unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), length.get()) });
    }
    // SAFETY: the whole mapping, to which no references remain.
    let _ = unsafe { munmap(start, length.get()) };
    is_readable.then_some(())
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
