//! Translates between the addresses of a program and those of its stubs.

use crate::Rewritten;
use crate::detour::INVALID_OPCODES;
use alloc::vec::Vec;
use core::ops::Range;

/// An offset in the stubs, and the instruction of the program that it belongs to.
pub type Link = (u32, i32);

/// A patch that leads to a stub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub start: i32,
    pub length: u8,
    /// It is the program's own jump or call, with another target.
    pub is_redirection: bool,
    /// The original code computes the same, also in a replay.
    pub is_optional: bool,
}

impl Entry {
    fn range(&self) -> Range<i32> {
        self.start..self.start + i32::from(self.length)
    }
}

/// Where the instructions in the stubs come from. All addresses are relative to the start of the stubs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origins {
    /// Copies of the program's instructions. This list and the next two are sorted by offset.
    pub(crate) moved: Vec<Link>,
    /// Instructions that do the work of an original without being its copy.
    pub(crate) replaced: Vec<Link>,
    /// Instructions that may fault while their stub has borrowed registers.
    pub(crate) borrowing: Vec<Link>,
    /// The instructions that now begin with an invalid opcode, sorted by origin.
    pub(crate) covered: Vec<Link>,
    pub(crate) entries: Vec<Entry>,
}

fn find(links: &[Link], offset: u32) -> Option<i32> {
    links.binary_search_by_key(&offset, |link| link.0).ok().map(|found| links[found].1)
}

impl Origins {
    /// Keeps only this part of a result.
    pub fn of(rewritten: Rewritten) -> Self {
        let mut origins = rewritten.origins;
        origins.moved.shrink_to_fit();
        origins.replaced.shrink_to_fit();
        origins.covered.shrink_to_fit();
        origins.entries.shrink_to_fit();
        origins
    }

    /// For a debugger: the program's instruction whose work begins at this offset in the stubs.
    pub fn stands_for(&self, offset: u32) -> Option<i32> {
        find(&self.moved, offset).or_else(|| find(&self.replaced, offset))
    }

    /// All offsets that [stand for](Self::stands_for) an instruction.
    pub fn stand_ins(&self, origin: i32) -> impl Iterator<Item = u32> {
        self.moved.iter().chain(&self.replaced).filter(move |found| found.1 == origin).map(|found| found.0)
    }

    /// Whether the way into a stub overwrites this byte of the program.
    pub fn is_overwritten(&self, origin: i32) -> bool {
        let before = &self.entries[..self.entries.partition_point(|entry| entry.start <= origin)];
        before.last().is_some_and(|entry| !entry.is_redirection && entry.range().contains(&origin))
    }

    /// The bytes that a look-up allocates.
    #[doc(hidden)]
    pub fn index_bytes(&self) -> usize {
        0
    }

    /// The original of an instruction in the stubs that can fault.
    pub fn origin(&self, offset: u32) -> Option<i32> {
        find(&self.moved, offset).or_else(|| find(&self.borrowing, offset))
    }

    /// Whether some of the program's registers are [in the scratch words](crate::scratch::BORROWED) at this instruction.
    #[doc(hidden)]
    pub fn borrows_registers(&self, offset: u32) -> bool {
        find(&self.borrowing, offset).is_some()
    }

    /// The copy of an instruction that cannot run in its place, because a patch has put an invalid opcode there.
    pub fn copy(&self, origin: i32) -> Option<u32> {
        self.covered.binary_search_by_key(&origin, |link| link.1).ok().map(|found| self.covered[found].0)
    }

    /// Whether this is one of the opcodes that stand in the place of an instruction with a [copy](Self::copy).
    #[doc(hidden)]
    pub fn is_cover(opcode: u8) -> bool {
        INVALID_OPCODES.contains(&opcode)
    }

    /// The patches in these pages that must be taken back before a program changes the code there.
    #[doc(hidden)]
    pub fn optional_patches(&self, pages: Range<i32>) -> impl Iterator<Item = Range<i32>> {
        let [first, end] = [pages.start, pages.end].map(|at| self.entries.partition_point(|entry| entry.start < at));
        self.entries[first..end].iter().filter(|entry| entry.is_optional).map(Entry::range)
    }
}
