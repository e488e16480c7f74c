//! Ends a storm of faults for the dirty log, such as a garbage collector makes in a heap that has rested.
//!
//! In a storm, a few faults in a region *open* it: all its pages count as written, and fault no more. That is harmless
//! for a digest, which reads them. But a transfer would never catch up, so copiers get only the pages that have changed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use xxhash_rust::xxh3::xxh3_128;

/// So many faults within [`WINDOW`] are a storm. They take at least a tenth of that time.
const FAULTS: u32 = 512;
const WINDOW: Duration = Duration::from_millis(100);
/// The faults in a storm that open a region. They cost about as much as a digest of all its pages.
pub const REGION_FAULTS: u8 = 8;

/// Recognises a storm.
#[derive(Default)]
pub struct Storm {
    /// When the current count began, and its faults.
    count: Option<(Instant, u32)>,
    until: Option<Instant>,
    /// Nothing counts as a storm before this time. A preemption would have to log all opened pages.
    pub suspended_until: Option<Instant>,
}

impl Storm {
    /// Counts a fault. Returns whether it is part of a storm.
    pub fn on_fault(&mut self, now: Instant) -> bool {
        let (since, faults) = self.count.filter(|(since, _)| now < *since + WINDOW).unwrap_or((now, 0));
        self.count = Some((since, faults + 1));
        if faults >= FAULTS {
            // Open regions make faults rarer, although the guest goes on.
            self.until = Some(now + 2 * WINDOW);
        }
        self.until.is_some_and(|until| now < until) && self.suspended_until.is_none_or(|until| now >= until)
    }

    /// The log is emptied, so even a guest that writes few pages faults again.
    pub fn restart(&mut self) {
        (self.count, self.until) = (None, None);
    }
}

/// The pages that are in the log only because their region was opened, each with its hash at that time. A page is
/// forgotten here as soon as a copier may have other contents of it. `None`: there is no copier.
#[derive(Default)]
pub struct Opened(Mutex<Option<BTreeMap<usize, u128>>>);

impl Opened {
    fn lock(&self) -> MutexGuard<'_, Option<BTreeMap<usize, u128>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets all pages.
    pub fn reset(&self, has_copiers: bool) {
        *self.lock() = has_copiers.then(BTreeMap::new);
    }

    pub(super) fn insert(&self, page: usize, bytes: &[u8]) {
        self.lock().iter_mut().for_each(|hashes| _ = hashes.insert(page, xxh3_128(bytes)));
    }

    /// Lets a copier read a page. The guest may have changed it, and may yet change it back.
    pub fn copy<'a>(&self, page: usize, read: impl FnOnce() -> &'a [u8]) {
        let mut hashes = self.lock();
        let bytes = read();
        if let Some(hashes) = &mut *hashes
            && hashes.get(&page).is_some_and(|hash| *hash != xxh3_128(bytes))
        {
            hashes.remove(&page);
        }
    }

    /// While the log keeps its pages: those that copiers do not need yet.
    pub(super) fn pages(&self) -> Vec<usize> {
        self.lock().iter().flat_map(BTreeMap::keys).copied().collect()
    }

    /// When the log is emptied: forgets all pages, and returns those that have not changed.
    pub(super) fn take_unchanged<'a>(&self, bytes: impl Fn(usize) -> &'a [u8]) -> Vec<usize> {
        let mut hashes = self.lock();
        let all = hashes.as_mut().map(std::mem::take).into_iter().flatten();
        all.filter(|(page, hash)| xxh3_128(bytes(*page)) == *hash).map(|(page, _)| page).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "only differences count")]
    fn only_frequent_faults_are_a_storm() {
        for (pause, expected) in [(WINDOW / FAULTS / 2, true), (WINDOW / FAULTS * 2, false)] {
            let (mut storm, start) = (Storm::default(), Instant::now());
            assert_eq!((0..4 * FAULTS).any(|fault| storm.on_fault(start + fault * pause)), expected);
            assert!(!storm.on_fault(start + 20 * WINDOW));
            storm.suspended_until = Some(start + 30 * WINDOW);
            assert!(!(0..4 * FAULTS).any(|_| storm.on_fault(start + 20 * WINDOW)));
        }
    }

    #[test]
    fn a_page_counts_as_changed_if_a_copier_has_seen_other_contents() {
        let opened = Opened::default();
        opened.reset(true);
        (0..3).for_each(|page| opened.insert(page, b"old"));
        opened.copy(0, || b"old");
        opened.copy(1, || b"new");
        assert_eq!(opened.take_unchanged(|page| if page == 2 { b"new" } else { b"old" }), [0]);
    }
}
