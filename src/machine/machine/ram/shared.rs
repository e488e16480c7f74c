//! RAM in a file in memory, which other processes can map. The offset of a page is its number times its size.
//!
//! Unlike private memory, such a file gives a page memory when it is read. So readers ask first whether it has any.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use nix::errno::Errno;
use nix::sys::mman::{MapFlags, ProtFlags, mmap};
use nix::unistd::{Whence, lseek};

use super::Ram;
use crate::machine::pages::page_numbers;
use crate::machine::safepoint::PAGE;

pub(super) struct SharedFile {
    file: File,
    /// The pages that are known to have memory, one bit each.
    present: Box<[AtomicU64]>,
}

impl Ram {
    /// Moves the pages into a file, and keeps their addresses. `create` makes an empty file of a size. Call this only
    /// while nothing uses the RAM.
    pub fn share(&self, create: impl FnOnce(u64) -> io::Result<File>) -> io::Result<&File> {
        if let Some(shared) = self.shared.get() {
            return Ok(&shared.file);
        }
        let file = create(self.count() as u64 * PAGE)?;
        // The RAM of a new machine is empty, and /proc need not be there to say so.
        if !self.is_new {
            for page in page_numbers(&self.allocated()?) {
                file.write_all_at(self.page(page as usize).unwrap_or_default(), u64::from(page) * PAGE)?;
            }
        }
        for bank in self.banks() {
            let (address, bytes) = (NonZero::new(bank.host as usize), bank.bytes as usize);
            let (rights, flags) =
                (ProtFlags::PROT_READ | ProtFlags::PROT_WRITE, MapFlags::MAP_SHARED | MapFlags::MAP_FIXED);
            let offset = (bank.first_page as u64 * PAGE) as i64;
            // SAFETY: replaces one of these mappings by one with the same size and contents.
            unsafe { mmap(address, NonZero::new(bytes).ok_or(Errno::EINVAL)?, rights, flags, &file, offset) }?;
        }
        let present = (0..self.count().div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        Ok(&self.shared.get_or_init(|| SharedFile { file, present }).file)
    }
}

impl SharedFile {
    /// The first page from `page` on that has memory, or that has none. `None`: the file ends before.
    fn next(&self, page: usize, kind: Whence) -> nix::Result<Option<usize>> {
        match lseek(&self.file, (page as u64 * PAGE) as i64, kind) {
            Ok(offset) => Ok(Some((offset as u64 / PAGE) as usize)),
            Err(Errno::ENXIO) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn is_hole(&self, page: usize) -> bool {
        let (word, bit) = (&self.present[page / 64], 1 << (page % 64));
        if word.load(Relaxed) & bit != 0 {
            return false;
        }
        let is_hole = self.next(page, Whence::SeekData).is_ok_and(|data| data != Some(page));
        if !is_hole {
            word.fetch_or(bit, Relaxed);
        }
        is_hole
    }

    pub fn discarded(&self, pages: Range<usize>) {
        for index in pages.start / 64..pages.end.div_ceil(64) {
            // The neighbours are looked up again.
            self.present[index].store(0, Relaxed);
        }
    }

    /// The pages that have memory or swap, one bit each.
    pub fn allocated(&self) -> io::Result<Vec<u64>> {
        let (mut words, mut from) = (vec![0; self.present.len()], 0);
        while let Some(first) = self.next(from, Whence::SeekData)? {
            from = self.next(first, Whence::SeekHole)?.unwrap_or(first).max(first + 1);
            (first..from).for_each(|page| words[page / 64] |= 1 << (page % 64));
        }
        for (known, &word) in self.present.iter().zip(&words) {
            known.store(word, Relaxed);
        }
        Ok(words)
    }
}
