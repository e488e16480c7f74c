//! Collects the addresses to which code may jump: the targets of direct jumps, pointers, relocations and jump tables.
//!
//! No such list is complete, because programs can compute addresses. A missing one costs time, but changes no result:
//! see `detour`.

use crate::elf::Image;
use crate::functions::Function;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// A set of code addresses: one bit for each byte.
pub struct AddressSet {
    /// The start of the first segment with code.
    start: u64,
    bits: Vec<u64>,
}

impl AddressSet {
    pub fn new(image: &Image) -> Self {
        let span = image.code_span();
        AddressSet { start: span.start, bits: vec![0; (span.end - span.start) as usize / 64 + 2] }
    }

    /// Adds an address, unless it is outside of the code.
    #[inline]
    pub fn insert(&mut self, address: u64) {
        let index = address.wrapping_sub(self.start) as usize;
        if let Some(word) = self.bits.get_mut(index / 64) {
            *word |= 1 << (index % 64);
        }
    }

    /// Adds addresses from `first` on, which must be in the code: one for each bit that is set.
    #[inline]
    pub fn insert_bits(&mut self, first: u64, bits: u64) {
        let index = (first - self.start) as usize;
        let (words, bits) = (&mut self.bits[index / 64..][..2], u128::from(bits) << (index % 64));
        words[0] |= bits as u64;
        words[1] |= (bits >> 64) as u64;
    }

    #[inline]
    pub fn contains(&self, address: u64) -> bool {
        let index = address.wrapping_sub(self.start) as usize;
        self.bits.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 != 0)
    }

    /// Adds or removes a range.
    pub fn set(&mut self, range: Range<u64>, is_in: bool) {
        let bits = &mut self.bits;
        let [mut index, end] =
            [range.start, range.end].map(|at| at.saturating_sub(self.start).min(64 * bits.len() as u64));
        while index < end {
            let count = (64 - index % 64).min(end - index);
            let (word, mask) = (&mut bits[index as usize / 64], u64::MAX >> (64 - count) << (index % 64));
            *word = if is_in { *word | mask } else { *word & !mask };
            index += count;
        }
    }

    /// The addresses of a range that are in the set.
    pub fn within(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        core::iter::successors(self.find(range.clone(), true), move |last| self.find(last + 1..range.end, true))
    }

    /// The first address of a range that is in the set, or that is not.
    pub fn find(&self, range: Range<u64>, is_in: bool) -> Option<u64> {
        let AddressSet { start, bits } = self;
        let mut index = range.start.checked_sub(*start)?;
        while start + index < range.end {
            let word = *bits.get(index as usize / 64)?;
            match if is_in { word } else { !word } >> (index % 64) {
                0 => index = (index + 1).next_multiple_of(64),
                rest => return Some(start + index + u64::from(rest.trailing_zeros())).filter(|&at| at < range.end),
            }
        }
        None
    }
}

/// All jump targets.
pub struct JumpTargets {
    /// Targets of direct jumps and calls, and the starts of functions.
    pub direct: AddressSet,
    /// Targets that are in data, or that code computes.
    pub indirect: AddressSet,
    /// The jump tables that have not been read yet.
    tables: Vec<u64>,
}

impl JumpTargets {
    pub fn new(image: &Image) -> Self {
        let mut indirect = AddressSet::new(image);
        from_data(image, &mut indirect);
        JumpTargets { direct: AddressSet::new(image), indirect, tables: Vec::new() }
    }

    pub fn contains(&self, address: u64) -> bool {
        self.direct.contains(address) || self.indirect.contains(address)
    }

    /// Handles an address that code loads. It may be in the code, or be a jump table as compilers make it for `switch`:
    /// distances from the table to the targets, 4 bytes each.
    pub fn taken(&mut self, image: &Image, address: u64) {
        self.indirect.insert(address);
        self.tables.extend(entries(image, address).next().map(|_| address));
    }

    /// Adds the targets of the jump tables. Nothing says where one ends, so it is read on into the next ones, in case
    /// that code has loaded an address in its middle. That takes quadratic time, and so has a budget.
    pub fn read_tables(&mut self, image: &Image) {
        let mut tables = core::mem::take(&mut self.tables);
        tables.sort_unstable();
        tables.dedup();
        let mut budget: usize = image.segments.iter().map(|segment| segment.bytes.len()).sum();
        for (index, &table) in tables.iter().enumerate() {
            let own = tables.get(index + 1).map_or(usize::MAX, |next| (next - table).div_ceil(4) as usize);
            let targets = entries(image, table).take(own.saturating_add(budget));
            let read = targets.inspect(|&target| self.indirect.insert(target)).count();
            budget -= read.saturating_sub(own);
        }
    }
}

/// The targets of what may be a jump table.
fn entries(image: &Image, table: u64) -> impl Iterator<Item = u64> {
    let distances = image.from(table).unwrap_or_default().as_chunks().0.iter();
    let targets = distances.map(move |distance| table.wrapping_add_signed(i32::from_le_bytes(*distance).into()));
    targets.take_while(|&target| image.code(target).is_some())
}

/// Adds pointers in data, and those that the dynamic linker writes. Skips the symbol table, which is only for other
/// files.
fn from_data(image: &Image, targets: &mut AddressSet) {
    let (symbols, code) = (image.symbols(), image.code_span());
    // Older linkers put constants into the segment of the code.
    let segments = image.segments.iter().map(|segment| segment.address..segment.end());
    let instructions = image.instructions.iter().map(|range| Function { start: range.start, end: range.end });
    for data in crate::functions::gaps(segments, instructions) {
        let first = data.start.next_multiple_of(8).min(data.end);
        let words = image.from(first).unwrap_or_default()[..(data.end - first) as usize].as_chunks().0;
        for (address, word) in (first..).step_by(8).zip(words) {
            let word = u64::from_le_bytes(*word);
            if word.wrapping_sub(code.start) < code.end - code.start && !symbols.contains(&address) {
                targets.insert(word);
            }
        }
    }
    for (_, address) in image.relocations() {
        targets.insert(address);
    }
}
