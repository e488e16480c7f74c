//! An even sample of an address space's writable pages, from which [tripwires](super::tripwires) are chosen.

use alloc::collections::BTreeMap;

use super::frames::PAGE;

/// One of so many pages belongs to the sample.
const SPACING: u64 = 32;
/// A large address space uses only about so many of them. On the back end `process`, each splits a mapping of the host.
const MAX_PAGES: u64 = 4096;

/// Fibonacci hashing: the numbers whose hashes lie in any one range are evenly spaced, and never by a power of two.
pub fn hash(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Whether the page at this address belongs to the sample while it is writable.
pub fn includes(page: u64) -> bool {
    hash(page / PAGE) < u64::MAX / SPACING
}

/// The sampled pages that are writable now.
#[derive(Debug, Default)]
pub struct Sample {
    /// Their addresses, by their hashes.
    pages: BTreeMap<u64, u64>,
    /// The hash after that of the last choice.
    cursor: u64,
}

impl Sample {
    /// The page at this address has new rights.
    pub fn update(&mut self, page: u64, is_writable: bool) {
        match (includes(page), is_writable) {
            (true, true) => _ = self.pages.insert(hash(page / PAGE), page),
            (true, false) => _ = self.pages.remove(&hash(page / PAGE)),
            (false, _) => {}
        }
    }

    /// Returns the pages in turn, for an address space with so many `resident` ones.
    pub fn choose(&mut self, resident: u64) -> Option<u64> {
        let end = u64::MAX / SPACING.max(resident / MAX_PAGES);
        let (&hash, &page) = self.pages.range(self.cursor.min(end)..end).chain(self.pages.range(..end)).next()?;
        self.cursor = hash + 1;
        Some(page)
    }
}
