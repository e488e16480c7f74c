//! Rewrites the large programs and libraries of a root image once, and appends the results to its file system.
//! Otherwise a guest's kernel does that at each boot, while the program waits.
//!
//! A record depends only on its file's bytes. So a program that an earlier image has too gets that record.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lockstep_rewriter::stored::{self, Index};

use super::delta::{DeltaFile, Draft};
use super::tree::{Data, Kind, Tree};
use super::{digest, erofs};

/// The kernel rewrites a smaller file in a few milliseconds. A larger one would take too much memory here.
const FILE_BYTES: RangeInclusive<u64> = 256 << 10..=1 << 30;
/// With less in all, a boot would gain under a quarter of a second.
const MIN_TOTAL_BYTES: u64 = 32 << 20;
/// The most images that are searched for records.
const MOST_EARLIER: usize = 64;
/// The longest index of an earlier image that is read, in bytes.
const MOST_INDEX_BYTES: u64 = 1 << 20;
const ELF_MAGIC: [u8; 4] = *b"\x7fELF";

/// The length of a file, if it would be rewritten.
fn program_bytes(data: &Data) -> Option<u64> {
    let (mut magic, (length, mut reader)) = ([0; 4], data.open().ok()?);
    (FILE_BYTES.contains(&length) && reader.read_exact(&mut magic).is_ok() && magic == ELF_MAGIC).then_some(length)
}

/// Whether these files have so much code that their image should get an appendix.
pub fn is_worthwhile(tree: &Tree) -> bool {
    let mut total = 0;
    BTreeSet::from_iter(tree.walk().map(|(_, id)| id)).into_iter().any(|id| {
        if let Kind::File(data) = &tree.node(id).kind {
            total += program_bytes(data).unwrap_or(0);
        }
        total >= MIN_TOTAL_BYTES
    })
}

fn read(image: &DeltaFile, place: &Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (place.end - place.start) as usize];
    image.read_exact_at(&mut bytes, place.start).map(|()| bytes)
}

/// Whether two images have the same bytes in a `part` of one, and from `start` on in the other.
fn are_equal(one: &DeltaFile, part: Range<u64>, other: &DeltaFile, start: u64) -> bool {
    const CHUNK: u64 = 64 << 10;
    let bytes = part.end - part.start;
    let has_same = |at: u64| {
        let read = |image, start: u64| read(image, &(start + at..start + bytes.min(at + CHUNK))).ok();
        read(one, part.start).is_some_and(|ours| Some(ours) == read(other, start))
    };
    one.shares(part.clone(), other, start) || (0..bytes).step_by(CHUNK as usize).all(has_same)
}

/// An image with an appendix of this rewriter.
struct Earlier<'a> {
    path: &'a Path,
    file: DeltaFile,
    /// By the lengths of programs: their offsets, and the places of their records.
    programs: BTreeMap<u64, Vec<(u64, Range<u64>)>>,
    is_intact: OnceCell<bool>,
}

impl<'a> Earlier<'a> {
    /// Reads the [`Index`]: three numbers for each program, their length, and the version.
    fn open(path: &'a Path) -> Option<Self> {
        let file = DeltaFile::open(path).ok()?;
        let (appendix, end) = (erofs::file_system_bytes(&file)?, file.length().ok()?);
        let trailer_at = end.checked_sub(8 + stored::VERSION.len() as u64)?;
        let trailer = read(&file, &(trailer_at..end)).ok()?;
        let length = u64::from_le_bytes(trailer.strip_suffix(stored::VERSION.as_bytes())?.try_into().ok()?);
        let index_at = trailer_at.checked_sub(length).filter(|_| length <= MOST_INDEX_BYTES)?;
        let index = read(&file, &(index_at..trailer_at)).ok()?;
        let numbers = Vec::from_iter(index.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)));
        // Records have whole pages, and each ends where the next begins.
        let (mut programs, mut next) = (BTreeMap::<_, Vec<_>>::new(), index_at - index_at % 4096);
        for &[start, end, record] in numbers.as_chunks().0.iter().rev() {
            let record = appendix.checked_add(record).filter(|&record| record < next)?;
            programs.entry(end.checked_sub(start)?).or_default().push((start, record..next));
            next = record;
        }
        Some(Earlier { path, file, programs, is_intact: OnceCell::new() })
    }

    /// Where it has the record of a program in another image.
    fn record_of(&self, image: &DeltaFile, program: &Range<u64>) -> Option<Range<u64>> {
        let candidates = self.programs.get(&(program.end - program.start))?;
        let (_, record) = candidates.iter().find(|(start, _)| are_equal(image, program.clone(), &self.file, *start))?;
        // A damaged record would become a part of an image with a good digest.
        let is_intact = || digest::recorded(self.path).is_ok() && digest::check(self.path).is_ok();
        self.is_intact.get_or_init(is_intact).then(|| record.clone())
    }
}

/// Continues an image that has just been written, whose regular files have these places. They are read from there,
/// since the host's may have changed meanwhile. `earlier`: images of the cache, in the order in which they are searched.
pub(crate) fn append(draft: &mut Draft, files: Vec<Range<u64>>, earlier: &[PathBuf]) -> io::Result<()> {
    let earlier = Vec::from_iter(earlier.iter().filter_map(|path| Earlier::open(path)).take(MOST_EARLIER));
    let mut index = Index::default();
    for place in files.into_iter().filter(|place| FILE_BYTES.contains(&(place.end - place.start))) {
        let image = draft.content();
        if read(image, &(place.start..place.start + ELF_MAGIC.len() as u64))? != ELF_MAGIC {
            continue;
        }
        if let Some((file, record)) = earlier.iter().find_map(|it| Some((&it.file, it.record_of(image, &place)?))) {
            // The index looks only at the length.
            index.add(place, &vec![0; (record.end - record.start) as usize]);
            draft.append(file, record)?;
            continue;
        }
        tracing::debug!(bytes = place.end - place.start, "rewrites a program");
        if let Some(record) = stored::record(&read(image, &place)?) {
            image.own().write_all(&record)?;
            index.add(place, &record);
        }
    }
    draft.content().own().write_all(&index.into_bytes())
}
