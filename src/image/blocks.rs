//! Finds the blocks of a new root image in those that a directory has already, so that only the others are transferred.
//!
//! An image's files begin on block boundaries, so they keep their blocks when they move. The hashes of blocks are only
//! hints: an image that was put together from them counts only if it has the right digest.

#![allow(clippy::disallowed_types, reason = "the map of hashes is never iterated over")]

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;
use xxhash_rust::xxh3::xxh3_64;

use super::delta::{DeltaFile, Draft, Sealed};
use super::file::{create_private, is_image};
use super::roots::{RootId, Roots, hashes_of};
use super::scan::{access, scan};
use super::scratch;

const BLOCK: u64 = 4096;
const HASH_BYTES: u64 = 8;

/// A larger image is transferred whole, and is no source. The search needs about 1 % of an image's size in memory.
pub const MOST_BYTES: u64 = 16 << 30;
/// Only so many of a directory's images are searched, the newest first.
const MOST_SOURCES: usize = 64;
/// Reading sources that have no stored hashes must not take longer than the transfer that it saves. The limit is a
/// multiple of the new image's size.
const READ_FACTOR: u64 = 4;
const ALWAYS_READ_BYTES: u64 = 256 << 20;

/// A search first looks for one in so many blocks, and follows each run from there. That leaves few to look for.
const SAMPLING: usize = 64;

/// The XXH3-64 of each block of an image, in little-endian order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hashes(pub Vec<u8>);

impl Hashes {
    /// The length of the hashes of an image of this size.
    pub fn length(image_bytes: u64) -> u64 {
        image_bytes.div_ceil(BLOCK) * HASH_BYTES
    }

    /// Reads the first `bytes` of a file.
    pub fn of(file: &DeltaFile, bytes: u64) -> io::Result<Self> {
        let mut hashes = Vec::new();
        scan(file, 0..bytes, access(), |piece| {
            piece.chunks(BLOCK as usize).for_each(|block| hashes.extend_from_slice(&xxh3_64(block).to_le_bytes()));
        })?;
        Ok(Hashes(hashes))
    }

    /// The hashes that were stored for the image at this path.
    pub fn stored(image: &Path, bytes: u64) -> Option<Self> {
        let (mut hashes, length) = (Vec::new(), Self::length(bytes));
        File::open(hashes_of(image)).ok()?.take(length + 1).read_to_end(&mut hashes).ok()?;
        (hashes.len() as u64 == length).then_some(Hashes(hashes))
    }

    /// Ignores errors, since the hashes can be computed again.
    fn store(&self, image: &Path) {
        let path = hashes_of(image);
        let write = |directory| {
            create_private(directory)?;
            let mut file = scratch::create(directory, ".new-")?;
            file.write_all(&self.0)?;
            io::Result::Ok(file.persist(&path)?)
        };
        let _ = path.parent().map(write);
    }

    fn list(&self) -> &[[u8; HASH_BYTES as usize]] {
        self.0.as_chunks().0
    }
}

/// Some blocks of an image: a bit for each, from the lowest bit of the first byte on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection(pub Vec<u8>);

impl Selection {
    /// The length of a selection in an image of this size.
    pub fn length(image_bytes: u64) -> u64 {
        image_bytes.div_ceil(BLOCK).div_ceil(8)
    }

    fn has(&self, block: u64) -> bool {
        self.0.get((block / 8) as usize).is_some_and(|byte| byte >> (block % 8) & 1 == 1)
    }

    /// The first run of selected bytes at or after `at`.
    fn run(&self, at: u64, image_bytes: u64) -> Option<Range<u64>> {
        let blocks = image_bytes.div_ceil(BLOCK);
        let first = (at / BLOCK..blocks).find(|&block| self.has(block))?;
        let end = (first..blocks).find(|&block| !self.has(block)).unwrap_or(blocks);
        Some(at.max(first * BLOCK)..image_bytes.min(end * BLOCK))
    }
}

/// The selected blocks of a file, which are read or written as one stream.
pub struct Selected {
    file: DeltaFile,
    image_bytes: u64,
    selection: Selection,
    /// What is left of the current run.
    run: Range<u64>,
}

impl Selected {
    /// These blocks of an image of this size.
    pub fn new(file: DeltaFile, image_bytes: u64, selection: Selection) -> Self {
        Selected { file, image_bytes, selection, run: 0..0 }
    }

    /// The length of the whole stream.
    pub fn length(&self) -> u64 {
        let blocks = (0..self.image_bytes.div_ceil(BLOCK)).filter(|&block| self.selection.has(block));
        blocks.map(|block| BLOCK.min(self.image_bytes - block * BLOCK)).sum()
    }

    /// Calls `transfer` with the offset and the length of the next bytes, which are at most `wanted`.
    fn advance(
        &mut self,
        wanted: usize,
        transfer: impl FnOnce(&DeltaFile, u64, usize) -> io::Result<usize>,
    ) -> io::Result<usize> {
        if self.run.is_empty() {
            self.run = self.selection.run(self.run.end, self.image_bytes).unwrap_or(self.run.clone());
        }
        let done = transfer(&self.file, self.run.start, wanted.min((self.run.end - self.run.start) as usize))?;
        self.run.start += done as u64;
        Ok(done)
    }
}

impl Read for Selected {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.advance(buffer.len(), |file, at, length| file.read_at(&mut buffer[..length], at))
    }
}

impl Write for Selected {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.advance(bytes.len(), |file, at, length| file.write_at(&bytes[..length], at))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A block of one of the sources.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Origin {
    source: u32,
    block: u32,
}

/// Where a directory has the blocks of an image that it is about to get.
pub struct Assembly {
    roots: Roots,
    id: RootId,
    hashes: Hashes,
    /// The images with any of the blocks. They are open, because they may be deleted meanwhile.
    sources: Vec<(PathBuf, DeltaFile)>,
    /// One for each block of the new image.
    origins: Vec<Option<Origin>>,
}

impl Assembly {
    /// Searches the images of `roots` for the blocks with these hashes.
    pub fn plan(roots: Roots, id: RootId, hashes: Hashes) -> Self {
        let origins = vec![None; hashes.list().len()];
        let mut plan = Assembly { roots, id, hashes, sources: Vec::new(), origins };
        let mut readable = ALWAYS_READ_BYTES.max(id.bytes.saturating_mul(READ_FACTOR));
        for path in plan.candidates() {
            let Ok((bytes, file)) = DeltaFile::open(&path).and_then(|file| Ok((file.length()?, file))) else {
                continue;
            };
            // Searching its hashes would take longer than getting the blocks.
            if Hashes::length(bytes) > plan.missing_blocks() as u64 * BLOCK {
                continue;
            }
            let compute = || {
                readable = readable.checked_sub(bytes)?;
                Hashes::of(&file, bytes).ok().inspect(|hashes| hashes.store(&path))
            };
            if Hashes::stored(&path, bytes)
                .or_else(compute)
                .is_some_and(|it| plan.take_from(&it, SAMPLING) | plan.take_from(&it, 1))
            {
                plan.sources.push((path, file));
            }
            // Each version has a few blocks of its own, which are not worth a search of all other images.
            if plan.missing_blocks() <= plan.origins.len() / 256 {
                break;
            }
        }
        plan
    }

    /// The images to search. A file with the new image's own name is damaged.
    fn candidates(&self) -> impl Iterator<Item = PathBuf> + use<> {
        let (own, entries) = (self.roots.path(self.id), fs::read_dir(self.roots.directory()));
        let mut images = Vec::from_iter(entries.into_iter().flatten().flatten().filter_map(|entry| {
            let (path, found) = (entry.path(), entry.metadata().ok()?);
            let is_source = found.is_file() && found.len() <= MOST_BYTES && is_image(&path) && path != own;
            is_source.then_some((Reverse(found.modified().ok()?), path))
        }));
        images.sort();
        images.into_iter().take(MOST_SOURCES).map(|(_, path)| path)
    }

    fn missing_blocks(&self) -> usize {
        self.origins.iter().filter(|origin| origin.is_none()).count()
    }

    /// Looks for one in `step` of the missing blocks in the next source, and takes the runs that begin with those. Returns
    /// whether there were any.
    fn take_from(&mut self, theirs: &Hashes, step: usize) -> bool {
        let (ours, theirs, source) = (self.hashes.list(), theirs.list(), self.sources.len() as u32);
        let missing = ours.iter().zip(&self.origins).filter(|(_, origin)| origin.is_none()).step_by(step);
        let mut first: HashMap<u64, Option<u32>> = missing.map(|(hash, _)| (u64::from_le_bytes(*hash), None)).collect();
        for (block, hash) in (0..).zip(theirs) {
            if let Some(found) = first.get_mut(&u64::from_le_bytes(*hash)) {
                found.get_or_insert(block);
            }
        }
        let (mut next, mut has_any) = (0, false);
        for (hash, origin) in ours.iter().zip(&mut self.origins).filter(|(_, origin)| origin.is_none()) {
            // Of equal blocks, that which continues a run makes that longer.
            let continues = theirs.get(next as usize) == Some(hash);
            if let Some(block) =
                if continues { Some(next) } else { first.get(&u64::from_le_bytes(*hash)).copied().flatten() }
            {
                (*origin, next, has_any) = (Some(Origin { source, block }), block + 1, true);
            }
        }
        has_any
    }

    /// The blocks that must be transferred.
    pub fn missing(&self) -> Selection {
        let bits = |eight: &[Option<Origin>]| eight.iter().rev().fold(0, |bits, it| bits << 1 | u8::from(it.is_none()));
        Selection(self.origins.chunks(8).map(bits).collect())
    }

    /// Gives the other blocks to a file that has the [missing](Self::missing) ones, and [adds](Roots::add) it. Returns
    /// `false` if that has failed, and a source or a hash may be to blame. The whole image must be transferred then.
    pub fn finish(self, file: NamedTempFile) -> io::Result<bool> {
        match self.complete(file).and_then(|file| self.roots.add_sealed(file, Some(self.id))) {
            Ok(_) => {
                self.hashes.store(&self.roots.path(self.id));
                Ok(true)
            }
            Err(error) if self.sources.is_empty() => Err(error),
            Err(error) => {
                tracing::info!(%error, "cannot put an image together from the blocks of others");
                // The next search computes them from what the files really have.
                self.sources.iter().for_each(|(path, _)| _ = fs::remove_file(hashes_of(path)));
                Ok(false)
            }
        }
    }

    fn complete(&self, file: NamedTempFile) -> io::Result<Sealed> {
        let follows = |one: &Option<Origin>, next: &Option<Origin>| {
            one.map(|origin| Origin { block: origin.block + 1, ..origin }) == *next
        };
        let (mut draft, mut at) = (Draft::new(file)?, 0);
        for run in self.origins.chunk_by(follows) {
            let bytes = (run.len() as u64 * BLOCK).min(self.id.bytes - at);
            if let Some(Origin { source, block }) = run[0] {
                let start = u64::from(block) * BLOCK;
                draft.take(at, &self.sources[source as usize].1, start..start + bytes);
            }
            at += bytes;
        }
        draft.seal(self.id.bytes, true)
    }
}
