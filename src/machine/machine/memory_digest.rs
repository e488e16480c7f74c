//! The digest of guest memory, updated page by page.
//!
//! Each page contributes the 128-bit XXH3 of its contents, seeded with its page number; an all-zero page contributes 0.
//! The digest is the sum modulo 2¹²⁸. It depends only on the contents of memory, not on which pages were hashed again.
//! Those come from KVM's dirty log, which may have additional pages (for example after a page fault on the host),
//! different ones on every host.

use lockstep_abi::flags;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::digest::{Digest, PageCheck};
use super::revision::Revision;
use super::safepoint::PAGE;

/// The current digest of a guest's memory.
pub struct MemoryDigest {
    pages: Vec<u128>,
    total: u128,
    changed: usize,
    /// It leaves out the flags that a guest has saved and marked.
    skips_flags: bool,
}

impl MemoryDigest {
    /// The digest of `pages` pages of zeros, on the [current](Revision::CURRENT) machine.
    pub fn new(pages: usize) -> Self {
        MemoryDigest { pages: vec![0; pages], total: 0, changed: 0, skips_flags: true }
    }

    pub(super) fn of_revision(self, revision: Revision) -> Self {
        MemoryDigest { skips_flags: revision >= Revision::V6, ..self }
    }

    /// The digest of all pages but these, which are distinct.
    pub(super) fn without(&self, pages: &[u32]) -> u128 {
        pages
            .iter()
            .filter_map(|&page| self.pages.get(page as usize))
            .fold(self.total, |rest, it| rest.wrapping_sub(*it))
    }

    /// Updates the digest for the pages in `dirty` (one bit per page). `read` returns a page's contents, or `None` if
    /// digests exclude it. Returns the pages that changed, ascending, at most [`Digest::MAX_PAGES`].
    pub fn update<'a>(&mut self, dirty: &[u64], read: impl Fn(usize) -> Option<&'a [u8]>) -> Vec<PageCheck> {
        let mut changed = Vec::new();
        self.changed = 0;
        for (index, &word) in dirty.iter().enumerate() {
            let mut bits = word;
            while bits != 0 {
                let page = index * 64 + bits.trailing_zeros() as usize;
                bits &= bits - 1;
                let Some(known) = self.pages.get_mut(page) else { continue };
                let hash = read(page).map_or(0, |bytes| contribution(page, bytes, self.skips_flags));
                if hash != *known {
                    self.total = self.total.wrapping_sub(*known).wrapping_add(hash);
                    *known = hash;
                    self.changed += 1;
                    if changed.len() < Digest::MAX_PAGES {
                        changed.push(PageCheck { page: page as u32, check: hash as u16 });
                    }
                }
            }
        }
        changed
    }

    /// Updates the digest for one page; `None` counts as zeros.
    pub fn put(&mut self, page: usize, bytes: Option<&[u8]>) {
        let Some(known) = self.pages.get_mut(page) else { return };
        let hash = bytes.map_or(0, |bytes| contribution(page, bytes, self.skips_flags));
        self.total = self.total.wrapping_sub(*known).wrapping_add(hash);
        *known = hash;
    }

    /// How many pages the last [`update`](Self::update) has found changed.
    pub(super) fn changed(&self) -> usize {
        self.changed
    }

    /// The digest of all pages.
    pub fn total(&self) -> u128 {
        self.total
    }
}

fn contribution(page: usize, bytes: &[u8], skips_flags: bool) -> u128 {
    let mark = bytes.last_chunk().filter(|_| skips_flags).and_then(|word| flags::places(u64::from_le_bytes(*word)));
    if let Some([saved, r11]) = mark {
        let mut copy = bytes.to_vec();
        let word = &mut copy.as_chunks_mut().0[r11 / 8];
        let value = u64::from_le_bytes(*word);
        *word = (value & !flags::in_r11(value)).to_le_bytes();
        copy[saved..saved + 2].fill(0);
        copy[flags::X87_CODES_AT] = 0;
        return contribution(page, &copy, false);
    }
    if bytes == [0; PAGE as usize] { 0 } else { xxh3_128_with_seed(bytes, page as u64) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depends_on_contents_not_on_what_was_reported_dirty() {
        let mut memory = vec![vec![0u8; 4096]; 4];
        memory[1][7] = 1;
        memory[3][9] = 2;
        let read = |page: usize| Some(memory[page].as_slice());
        let mut exact = MemoryDigest::new(4);
        exact.update(&[0b1010], read);
        let mut over = MemoryDigest::new(4);
        let first = over.update(&[0b0011], read);
        assert_eq!(first.iter().map(|p| p.page).collect::<Vec<_>>(), [1]);
        over.update(&[0b1111], read);
        assert_eq!(exact.total(), over.total());
        assert_ne!(exact.total(), 0);
    }

    #[test]
    fn the_same_bytes_in_another_page_differ() {
        let bytes = [5u8; 4096];
        let mut a = MemoryDigest::new(2);
        a.update(&[1], |_| Some(&bytes));
        let mut b = MemoryDigest::new(2);
        b.update(&[2], |_| Some(&bytes));
        assert_ne!(a.total(), b.total());
    }

    #[test]
    fn a_page_back_at_its_old_contents_restores_the_digest() {
        let (zero, one) = ([0u8; 4096], [1u8; 4096]);
        let mut digest = MemoryDigest::new(1);
        digest.update(&[1], |_| Some(&one));
        digest.update(&[1], |_| Some(&zero));
        assert_eq!(digest.total(), 0);
    }
}
