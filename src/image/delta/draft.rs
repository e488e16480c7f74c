//! Writes an image with holes for the parts that other images have, and then decides which of these it borrows.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use tempfile::NamedTempFile;

use super::links::{Links, allocated};
use super::trailer::{Extent, MOST_BASES, MOST_EXTENTS, Trailer};
use super::{BLOCK, DeltaFile, identity};
use crate::copy;

/// Copying fewer bytes takes only milliseconds.
pub(crate) const LEAST_LENT_BYTES: u64 = 16 << 20;
/// A delta keeps all of a base on the disk, so it must use at least one in so many of its bytes.
const WASTE_FACTOR: u64 = 2;
/// The longest gap between two parts of a base that is compared, to make one part of them.
const MOST_GAP_BYTES: u64 = 64 << 10;
/// The disk gets copies in pieces of this size, while the next ones are made.
const WRITE_BACK_BYTES: u64 = 16 << 20;

static CONDITION: Mutex<fn() -> bool> = Mutex::new(|| true);

/// Lets this process write whole images unless `condition` holds. Whoever can read a delta can read all of its bases.
pub fn borrow_only_if(condition: fn() -> bool) {
    *CONDITION.lock().unwrap_or_else(PoisonError::into_inner) = condition;
}

/// An image that is being written.
pub(crate) struct Draft {
    temporary: NamedTempFile,
    content: DeltaFile,
}

impl Draft {
    pub fn new(temporary: NamedTempFile) -> io::Result<Self> {
        Ok(Draft { content: temporary.as_file().try_clone()?.into(), temporary })
    }

    /// What it has so far.
    pub fn content(&self) -> &DeltaFile {
        &self.content
    }

    /// Lets the image have whole blocks of another at `start`, which lies behind all earlier ones. The file keeps a hole
    /// there. Nobody may change the other image, ever.
    pub fn take(&mut self, start: u64, from: &DeltaFile, part: Range<u64>) {
        let DeltaFile { bases, extents, .. } = &mut self.content;
        for piece in from.pieces(part.clone()) {
            let base = bases.iter().position(|base| Arc::ptr_eq(base, piece.file)).unwrap_or_else(|| {
                bases.push(piece.file.clone());
                bases.len() - 1
            });
            let start = start + (piece.start - part.start);
            match extents.last_mut() {
                Some(last) if (last.base, last.end(), last.offset + last.bytes) == (base, start, piece.part.start) => {
                    last.bytes += piece.bytes();
                }
                _ => extents.push(Extent { start, bytes: piece.bytes(), base, offset: piece.part.start }),
            }
        }
    }

    /// Like [`take`](Self::take), at the file's position, which it advances.
    pub fn append(&mut self, from: &DeltaFile, part: Range<u64>) -> io::Result<()> {
        let bytes = part.end - part.start;
        let end = self.temporary.seek(SeekFrom::Current(bytes as i64))?;
        self.take(end - bytes, from, part);
        Ok(())
    }

    /// Ends the image at the file's position.
    pub fn seal_here(self) -> io::Result<Sealed> {
        let bytes = self.content.own().stream_position()?;
        self.seal(bytes, false)
    }

    /// Like [`seal_here`](Self::seal_here), for an image that may be moved or copied.
    pub fn seal_whole(self) -> io::Result<Sealed> {
        self.content.own.set_len(self.content.own().stream_position()?)?;
        fill(&self.content, self.content.extents.iter(), false)?;
        Sealed::whole(self.temporary)
    }

    /// Ends the image after so many bytes, and copies what it does not borrow. `is_urgent`: it is about to be flushed.
    pub fn seal(self, bytes: u64, is_urgent: bool) -> io::Result<Sealed> {
        let Draft { temporary, mut content } = self;
        content.own.set_len(bytes)?;
        unify_bases(&mut content)?;
        bridge_gaps(&mut content)?;
        let (mut links, mut bases, mut borrowed) = (None, Vec::new(), Vec::new());
        let worthy = worthy_bases(&content)?;
        if !worthy.is_empty()
            && bytes.is_multiple_of(BLOCK)
            && CONDITION.lock().unwrap_or_else(PoisonError::into_inner)()
        {
            links = temporary.path().parent().and_then(|directory| Links::create(directory).ok());
        }
        for (base, extents) in worthy {
            if links.as_mut().is_some_and(|links| links.add(&content.bases[base]).is_ok()) {
                borrowed.extend(extents.into_iter().map(|extent| Extent { base: bases.len(), ..extent }));
                bases.push(content.bases[base].clone());
            }
        }
        borrowed.sort_by_key(|extent| extent.start);
        let is_copied = |extent: &&Extent| borrowed.binary_search_by_key(&extent.start, |it| it.start).is_err();
        fill(&content, content.extents.iter().filter(is_copied), is_urgent)?;
        let Some(links) = links.filter(|_| !borrowed.is_empty()) else { return Sealed::whole(temporary) };
        let trailer = Trailer { bytes, token: links.token(), extents: borrowed };
        trailer.write(&content.own)?;
        let content = DeltaFile { bases, extents: trailer.extents, bytes: Some(bytes), ..content };
        Ok(Sealed { temporary, content, links: Some(links) })
    }
}

/// Gives a file that several sources have opened one number.
fn unify_bases(content: &mut DeltaFile) -> io::Result<()> {
    let all = content.bases.iter().map(|base| identity(base)).collect::<io::Result<Vec<_>>>()?;
    for extent in &mut content.extents {
        extent.base = all.iter().position(|other| *other == all[extent.base]).unwrap_or(extent.base);
    }
    Ok(())
}

/// Joins the parts of a base between which it has the same as the image, as symbolic links between libraries.
fn bridge_gaps(DeltaFile { own, bases, extents, .. }: &mut DeltaFile) -> io::Result<()> {
    let read = |file: &File, at, bytes| {
        let mut buffer = vec![0; bytes as usize];
        file.read_exact_at(&mut buffer, at).map(|()| buffer)
    };
    for next in std::mem::take(extents) {
        if let Some(last) = extents.last_mut()
            && let gap @ ..=MOST_GAP_BYTES = next.start - last.end()
            && (last.base, last.offset + last.bytes + gap) == (next.base, next.offset)
            && let theirs = read(&bases[last.base], last.offset + last.bytes, gap)?
            // Zeros may be a hole, whose bytes the base has elsewhere.
            && theirs.chunks(BLOCK as usize).all(|block| block != [0; BLOCK as usize])
            && theirs == read(own, last.end(), gap)?
        {
            last.bytes += gap + next.bytes;
        } else {
            extents.push(next);
        }
    }
    Ok(())
}

/// The bases that are worth a link, each with the parts to borrow from it.
fn worthy_bases(content: &DeltaFile) -> io::Result<Vec<(usize, Vec<Extent>)>> {
    let mut longest = content.extents.clone();
    longest.sort_by_key(|extent| Reverse(extent.bytes));
    longest.truncate(MOST_EXTENTS);
    let lent = |extents: &[Extent]| extents.iter().map(|extent| extent.bytes).sum::<u64>();
    let mut worthy = Vec::new();
    for (base, file) in content.bases.iter().enumerate() {
        let extents = Vec::from_iter(longest.iter().copied().filter(|extent| extent.base == base));
        if lent(&extents) >= LEAST_LENT_BYTES.max(allocated(&file.metadata()?) / WASTE_FACTOR) {
            worthy.push((base, extents));
        }
    }
    worthy.sort_by_key(|(_, extents)| Reverse(lent(extents)));
    worthy.truncate(MOST_BASES);
    Ok(worthy)
}

/// Copies these parts into their holes.
fn fill<'a>(content: &DeltaFile, extents: impl Iterator<Item = &'a Extent>, is_urgent: bool) -> io::Result<()> {
    let (mut own, mut unwritten) = (content.own(), 0);
    for extent in extents {
        own.seek(SeekFrom::Start(extent.start))?;
        let end = extent.offset + extent.bytes;
        for part in (extent.offset..end).step_by(WRITE_BACK_BYTES as usize).map(|at| at..end.min(at + WRITE_BACK_BYTES))
        {
            unwritten += part.end - part.start;
            copy::append(&content.bases[extent.base], part, own)?;
            if is_urgent && unwritten >= WRITE_BACK_BYTES {
                copy::begin_write_back(own);
                unwritten = 0;
            }
        }
    }
    Ok(())
}

/// An image that is complete, but has no name yet.
pub(crate) struct Sealed {
    temporary: NamedTempFile,
    content: DeltaFile,
    links: Option<Links>,
}

impl Sealed {
    /// The image that is all of this file.
    pub fn whole(temporary: NamedTempFile) -> io::Result<Self> {
        Draft::new(temporary).map(|Draft { temporary, content }| Sealed { temporary, content, links: None })
    }

    pub fn content(&self) -> &DeltaFile {
        &self.content
    }

    pub fn path(&self) -> &Path {
        self.temporary.path()
    }

    /// Waits until all its bytes are on the disk. Whoever wrote a base may not have.
    pub fn sync(&self) -> io::Result<()> {
        self.content.files().try_for_each(File::sync_all)?;
        self.links.iter().try_for_each(Links::sync)
    }

    /// Gives it a name in its directory.
    pub fn persist(self, path: &Path) -> io::Result<()> {
        self.temporary.persist(path)?;
        self.links.into_iter().for_each(Links::keep);
        Ok(())
    }
}
