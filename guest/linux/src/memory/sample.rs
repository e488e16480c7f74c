//! Even samples of an address space's pages, from which [tripwires](super::tripwires) are chosen.

use alloc::collections::BTreeMap;

use super::frames::PAGE;
use super::page_map::{Access, Mapping};

/// One of so many pages belongs to the samples.
const SPACING: u64 = 32;
/// A large address space uses only about so many of them. On the back end `process`, each splits a mapping of the host.
const MAX_PAGES: u64 = 4096;

/// Fibonacci hashing: the numbers whose hashes lie in any one range are evenly spaced, and never by a power of two.
pub fn hash(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Whether the page at this address belongs to the samples while it has their rights.
pub fn includes(page: u64) -> bool {
    hash(page / PAGE) < u64::MAX / SPACING
}

/// The rights that the pages of a sample have.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Writable,
    /// They are not hidden either.
    Readable,
}

#[derive(Debug, Default)]
struct Sample {
    /// The pages' addresses, by their hashes.
    pages: BTreeMap<u64, u64>,
    /// The hash after that of the last choice.
    cursor: u64,
}

/// A sample of each [`Kind`].
#[derive(Debug, Default)]
pub struct Samples([Sample; 2]);

impl Samples {
    /// The page at this address has a new mapping, or none.
    pub fn update(&mut self, page: u64, mapping: Option<Mapping>) {
        if !includes(page) {
            return;
        }
        let is_writable = mapping.is_some_and(|it| it.access == Access::Write);
        let is_readable = mapping.is_some_and(|it| it.access >= Access::Read && !it.is_hidden);
        for (kind, belongs) in [(Kind::Writable, is_writable), (Kind::Readable, is_readable)] {
            match belongs {
                true => _ = self.0[kind as usize].pages.insert(hash(page / PAGE), page),
                false => self.exclude(kind, page),
            }
        }
    }

    /// Removes a page from a sample until its next update.
    pub fn exclude(&mut self, kind: Kind, page: u64) {
        self.0[kind as usize].pages.remove(&hash(page / PAGE));
    }

    /// Returns the pages of a sample in turn, for an address space with so many `resident` ones.
    pub fn choose(&mut self, kind: Kind, resident: u64) -> Option<u64> {
        let (Sample { pages, cursor }, end) =
            (&mut self.0[kind as usize], u64::MAX / SPACING.max(resident / MAX_PAGES));
        let (&hash, &page) = pages.range(end.min(*cursor)..end).chain(pages.range(..end)).next()?;
        *cursor = hash + 1;
        Some(page)
    }
}
