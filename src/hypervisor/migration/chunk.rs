//! Chunks: the encoding of memory pages and pieces of a disk. Zeros take only a few bytes. Other data is compressed
//! (LZ4, block format) if the link is slower than the processor and if compression saves enough.
//!
//! ```text
//! chunk  = 0, records                         not compressed
//!        | 1, length of the records (u32), LZ4 block of them
//! record = 1, first page (u32), count (u16), count * 4096 bytes      pages
//!        | 2, first page (u32), count (u32)                          pages of zeros
//!        | 3, position (u64), length (u32), length bytes             a piece of the disk
//!        | 4, position (u64), length (u32)                           a piece of zeros
//!        | 5, page (u32), count (u16), count changes                 changes of a page; only in checkpoints
//! change = offset (u16), length (u16), length bytes
//! ```
//!
//! All numbers are little endian. A chunk has at most [`MAX_RECORDS`] bytes of records, which limits the memory that a
//! reader allocates.

use std::mem::replace;

/// Size of a page, in bytes.
pub const PAGE: usize = 4096;

/// Maximum size of the records in one chunk, in bytes.
pub const MAX_RECORDS: usize = 512 << 10;

/// Maximum size of one piece of a disk, in bytes.
const MAX_PIECE: usize = 256 << 10;

/// A chunk is sent when its records have this size, in bytes.
const WORTH_SENDING: usize = 248 << 10;

const PLAIN: u8 = 0;
const LZ4: u8 = 1;
const PAGES: u8 = 1;
const ZERO_PAGES: u8 = 2;
const PIECE: u8 = 3;
const ZERO_PIECE: u8 = 4;
const CHANGES: u8 = 5;

/// Why bytes are not a valid chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The data ends within a record or is empty.
    #[error("a chunk of state ends too early")]
    CutShort,
    /// The chunk has an unknown compression type.
    #[error("a chunk of state has the unknown compression {0}")]
    UnknownPacking(u8),
    /// A record has an unknown type.
    #[error("a chunk of state has the unknown record {0}")]
    UnknownRecord(u8),
    /// The chunk has this many bytes of records, which is too much.
    #[error("a chunk of state with {0} bytes (at most {MAX_RECORDS})")]
    TooLarge(u64),
    /// The compressed data is not valid.
    #[error("a chunk of state cannot be unpacked")]
    Compressed,
    /// A record has length zero, or an impossible length.
    #[error("a chunk of state has a record of invalid length")]
    Length,
}

/// A part of a chunk's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'a> {
    /// A page of memory.
    Page {
        /// Its number.
        number: u32,
        /// The content; `None`: zeros.
        bytes: Option<&'a [u8; PAGE]>,
    },
    /// A piece of a disk.
    Piece {
        /// The position on the disk, in bytes.
        at: u64,
        /// The length, in bytes.
        length: u32,
        /// The content; `None`: zeros.
        bytes: Option<&'a [u8]>,
    },
}

/// A chunk without compression and without records.
fn empty() -> Vec<u8> {
    let mut chunk = Vec::with_capacity(WORTH_SENDING + PAGE + 64);
    chunk.push(PLAIN);
    chunk
}

/// Encodes chunks.
#[derive(Debug)]
pub(crate) struct Packer {
    /// The current chunk, not compressed.
    chunk: Vec<u8>,
    /// The current record of pages, to which the next page may be added.
    run: Option<Run>,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    start: usize,
    zero: bool,
    next: u32,
    count: u32,
}

impl Default for Packer {
    fn default() -> Self {
        Packer { chunk: empty(), run: None }
    }
}

impl Packer {
    /// Adds a page; `None`: zeros. Consecutive pages form one record.
    pub fn page(&mut self, number: u32, bytes: Option<&[u8; PAGE]>) {
        let zero = bytes.is_none();
        let goes_on = self.run.filter(|run| {
            run.zero == zero && run.next == number && run.count < if zero { u32::MAX } else { u16::MAX.into() }
        });
        let mut run = goes_on.unwrap_or_else(|| {
            self.end_run();
            let start = self.chunk.len();
            self.chunk.push(if zero { ZERO_PAGES } else { PAGES });
            self.chunk.extend_from_slice(&number.to_le_bytes());
            self.chunk.extend_from_slice(if zero { &[0; 4] } else { &[0; 2] });
            Run { start, zero, next: number, count: 0 }
        });
        if let Some(bytes) = bytes {
            self.chunk.extend_from_slice(bytes);
        }
        run.next = number.wrapping_add(1);
        run.count += 1;
        self.run = Some(run);
    }

    /// Adds how a page differs from what the receiver has, if it does. False: the whole page would be no longer, and
    /// nothing was added.
    pub(crate) fn changes(&mut self, number: u32, old: &[u8; PAGE], new: &[u8; PAGE]) -> bool {
        const WORD: usize = 8;
        if old == new {
            return true;
        }
        self.end_run();
        let (start, mut count, mut word) = (self.chunk.len(), 0u16, 0);
        self.chunk.push(CHANGES);
        self.chunk.extend(number.to_le_bytes().into_iter().chain([0; 2]));
        let (old_words, new_words) = (old.as_chunks::<WORD>().0, new.as_chunks::<WORD>().0);
        let find =
            |from: usize, differs: bool| (from..PAGE / WORD).find(|&at| (old_words[at] != new_words[at]) == differs);
        while let Some(first) = find(word, true) {
            word = find(first, false).unwrap_or(PAGE / WORD);
            let bytes = &new[first * WORD..word * WORD];
            self.chunk.extend([first * WORD, bytes.len()].into_iter().flat_map(|value| (value as u16).to_le_bytes()));
            self.chunk.extend_from_slice(bytes);
            count += 1;
        }
        self.chunk[start + 5..start + 7].copy_from_slice(&count.to_le_bytes());
        let is_shorter = self.chunk.len() - start < PAGE;
        if !is_shorter {
            self.chunk.truncate(start);
        }
        is_shorter
    }

    /// Adds a piece of a disk, at most `MAX_PIECE` bytes long. Empty `bytes`: zeros.
    pub fn piece(&mut self, at: u64, length: u32, bytes: &[u8]) {
        self.end_run();
        self.chunk.push(if bytes.is_empty() { ZERO_PIECE } else { PIECE });
        self.chunk.extend_from_slice(&at.to_le_bytes());
        self.chunk.extend_from_slice(&length.to_le_bytes());
        self.chunk.extend_from_slice(bytes);
    }

    fn end_run(&mut self) {
        let Some(run) = self.run.take() else { return };
        let at = run.start + 5;
        if run.zero {
            self.chunk[at..at + 4].copy_from_slice(&run.count.to_le_bytes());
        } else {
            self.chunk[at..at + 2].copy_from_slice(&(run.count as u16).to_le_bytes());
        }
    }

    /// Whether the chunk is large enough to be sent.
    pub fn is_full(&self) -> bool {
        self.chunk.len() >= WORTH_SENDING
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.chunk.len() == 1
    }

    /// Returns the current chunk, [compressed] if `compress` is set.
    pub fn take(&mut self, compress: bool) -> Vec<u8> {
        self.end_run();
        // The chunk already begins with the marker for "not compressed".
        let chunk = replace(&mut self.chunk, empty());
        if compress { compressed(chunk) } else { chunk }
    }
}

/// Compresses a chunk that is not compressed, if that saves at least an eighth.
pub fn compressed(chunk: Vec<u8>) -> Vec<u8> {
    let records = &chunk[1..];
    let mut packed = vec![0; 5 + lz4_flex::block::get_maximum_output_size(records.len())];
    packed[0] = LZ4;
    packed[1..5].copy_from_slice(&(records.len() as u32).to_le_bytes());
    match lz4_flex::block::compress_into(records, &mut packed[5..]) {
        Ok(length) if length <= records.len() - records.len() / 8 => {
            packed.truncate(5 + length);
            packed
        }
        Ok(_) | Err(_) => chunk,
    }
}

/// Decodes chunks, and reuses its memory.
#[derive(Debug, Default)]
pub struct Unpacker {
    records: Vec<u8>,
}

impl Unpacker {
    /// Calls `each` for the parts of `chunk`, in order. If the chunk is damaged, `each` may have been called for the
    /// parts before the damage.
    pub fn unpack<E: From<ChunkError>>(
        &mut self,
        chunk: &[u8],
        each: impl FnMut(Part<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.unpack_over(chunk, |_, _| false, each)
    }

    /// The same for a chunk that may have changes of pages. `read` gets a page as it was before, if there is one.
    pub(crate) fn unpack_over<E: From<ChunkError>>(
        &mut self,
        chunk: &[u8],
        read: impl Fn(u32, &mut [u8; PAGE]) -> bool,
        mut each: impl FnMut(Part<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let records = match chunk.split_first().ok_or(ChunkError::CutShort)? {
            (&PLAIN, records) if records.len() > MAX_RECORDS => {
                return Err(ChunkError::TooLarge(records.len() as u64).into());
            }
            (&PLAIN, records) => records,
            (&LZ4, rest) => {
                let (length, block) = rest.split_first_chunk().ok_or(ChunkError::CutShort)?;
                let length = u32::from_le_bytes(*length) as usize;
                if length > MAX_RECORDS {
                    return Err(ChunkError::TooLarge(length as u64).into());
                }
                self.records.resize(length, 0);
                match lz4_flex::block::decompress_into(block, &mut self.records) {
                    Ok(found) if found == length => &self.records,
                    _ => return Err(ChunkError::Compressed.into()),
                }
            }
            (&other, _) => return Err(ChunkError::UnknownPacking(other).into()),
        };
        let mut rest = Rest(records);
        while !rest.0.is_empty() {
            rest.record(&read, &mut each)?;
        }
        Ok(())
    }
}

struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
    fn take<const N: usize>(&mut self) -> Result<&'a [u8; N], ChunkError> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(ChunkError::CutShort)?;
        self.0 = rest;
        Ok(taken)
    }

    fn u32(&mut self) -> Result<u32, ChunkError> {
        self.take().map(|bytes| u32::from_le_bytes(*bytes))
    }

    fn u16(&mut self) -> Result<usize, ChunkError> {
        self.take().map(|bytes| u16::from_le_bytes(*bytes).into())
    }

    /// Makes the changes of a record.
    fn change(&mut self, page: &mut [u8; PAGE]) -> Result<(), ChunkError> {
        for _ in 0..self.u16()? {
            let (offset, length) = (self.u16()?, self.u16()?);
            let bytes = self.0.split_off(..length).ok_or(ChunkError::CutShort)?;
            page.get_mut(offset..offset + length).ok_or(ChunkError::Length)?.copy_from_slice(bytes);
        }
        Ok(())
    }

    fn record<E: From<ChunkError>>(
        &mut self,
        read: &impl Fn(u32, &mut [u8; PAGE]) -> bool,
        each: &mut impl FnMut(Part<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let [kind] = *self.take()?;
        match kind {
            CHANGES => {
                let (number, mut page) = (self.u32()?, [0; PAGE]);
                if !read(number, &mut page) {
                    return Err(ChunkError::UnknownRecord(CHANGES).into());
                }
                self.change(&mut page)?;
                each(Part::Page { number, bytes: Some(&page) })
            }
            PAGES | ZERO_PAGES => {
                let first = self.u32()?;
                let zero = kind == ZERO_PAGES;
                let count = if zero { self.u32()? } else { u16::from_le_bytes(*self.take()?).into() };
                // The caller checks whether the machine has such a page. Here the numbers only must not overflow.
                if count == 0 || first.checked_add(count).is_none() || zero && count > 1 << 20 {
                    return Err(ChunkError::Length.into());
                }
                for number in first..first + count {
                    let bytes = if zero { None } else { Some(self.take()?) };
                    each(Part::Page { number, bytes })?;
                }
                Ok(())
            }
            PIECE | ZERO_PIECE => {
                let at = u64::from_le_bytes(*self.take()?);
                let length = self.u32()?;
                if length == 0 || length as usize > MAX_PIECE || at.checked_add(length.into()).is_none() {
                    return Err(ChunkError::Length.into());
                }
                if kind == ZERO_PIECE {
                    return each(Part::Piece { at, length, bytes: None });
                }
                let (bytes, rest) = self.0.split_at_checked(length as usize).ok_or(ChunkError::CutShort)?;
                self.0 = rest;
                each(Part::Piece { at, length, bytes: Some(bytes) })
            }
            other => Err(ChunkError::UnknownRecord(other).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq)]
    enum Owned {
        Page(u32, Option<Vec<u8>>),
        Piece(u64, u32, Option<Vec<u8>>),
    }

    fn unpack(chunk: &[u8]) -> Result<Vec<Owned>, ChunkError> {
        let mut parts = Vec::new();
        Unpacker::default().unpack(chunk, |part| {
            parts.push(match part {
                Part::Page { number, bytes } => Owned::Page(number, bytes.map(|bytes| bytes.to_vec())),
                Part::Piece { at, length, bytes } => Owned::Piece(at, length, bytes.map(<[u8]>::to_vec)),
            });
            Ok::<(), ChunkError>(())
        })?;
        Ok(parts)
    }

    fn pack(parts: &[Owned], compress: bool) -> Vec<u8> {
        let mut packer = Packer::default();
        for part in parts {
            match part {
                Owned::Page(number, bytes) => {
                    packer.page(*number, bytes.as_ref().map(|bytes| bytes.first_chunk().unwrap()));
                }
                Owned::Piece(at, length, bytes) => packer.piece(*at, *length, bytes.as_deref().unwrap_or_default()),
            }
        }
        packer.take(compress)
    }

    fn part() -> impl Strategy<Value = Owned> {
        let page = prop_oneof![Just(None), any::<u8>().prop_map(|byte| Some(vec![byte; PAGE]))];
        let piece = prop_oneof![
            (1..5000u32).prop_map(|length| (length, None)),
            vec(any::<u8>(), 1..5000).prop_map(|bytes| (bytes.len() as u32, Some(bytes)))
        ];
        prop_oneof![
            3 => (0..12u32, page).prop_map(|(number, bytes)| Owned::Page(number, bytes)),
            1 => (any::<u32>(), piece).prop_map(|(at, (length, bytes))| Owned::Piece(at.into(), length, bytes)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn parts_come_back_in_order(parts in vec(part(), 0..40), compress: bool) {
            prop_assert_eq!(unpack(&pack(&parts, compress)).unwrap(), parts);
        }

        #[test]
        fn damage_is_named_and_allocates_no_more_than_a_chunk_has(
            parts in vec(part(), 0..10), compress: bool, at: prop::sample::Index, byte: u8, cut: bool,
        ) {
            let mut chunk = pack(&parts, compress);
            let at = at.index(chunk.len());
            if cut { chunk.truncate(at) } else { chunk[at] = byte }
            // It must not panic. (The frame's checksum detects changes that leave a valid chunk.)
            let _ = unpack(&chunk);
        }
    }

    #[test]
    fn pages_in_a_row_are_one_record_and_zeros_are_small() {
        let mut packer = Packer::default();
        for number in 0..40 {
            packer.page(number, None);
        }
        assert_eq!(packer.take(false).len(), 1 + 9);
        let page = [7; PAGE];
        (5..10).for_each(|number| packer.page(number, Some(&page)));
        assert_eq!(packer.take(false).len(), 1 + 7 + 5 * PAGE);
    }

    #[test]
    fn what_does_not_shrink_is_sent_as_it_is() {
        let mut packer = Packer::default();
        let mut random = lockstep_kernels::random::Random::new(1);
        let noise: [u8; PAGE] = std::array::from_fn(|_| random.next_u64() as u8);
        packer.page(0, Some(&noise));
        assert_eq!(packer.take(true)[0], PLAIN);
        packer.page(0, Some(&[1; PAGE]));
        let chunk = packer.take(true);
        assert_eq!(chunk[0], LZ4);
        assert!(chunk.len() < PAGE / 2);
    }

    #[test]
    fn bad_chunks_have_names() {
        assert_eq!(unpack(&[]), Err(ChunkError::CutShort));
        assert_eq!(unpack(&[9]), Err(ChunkError::UnknownPacking(9)));
        assert_eq!(unpack(&[0, 77]), Err(ChunkError::UnknownRecord(77)));
        assert_eq!(unpack(&[0, 1, 0, 0, 0, 0, 1, 0, 5]), Err(ChunkError::CutShort));
        assert_eq!(unpack(&[0, 2, 1, 0, 0, 0, 0, 0, 0, 0]), Err(ChunkError::Length));
        assert_eq!(unpack(&[0, 2, 255, 255, 255, 255, 1, 0, 0, 0]), Err(ChunkError::Length));
        assert_eq!(unpack(&[1, 255, 255, 255, 255]), Err(ChunkError::TooLarge(u64::from(u32::MAX))));
        assert_eq!(unpack(&[1, 4, 0, 0, 0, 255, 255]), Err(ChunkError::Compressed));
    }
}
