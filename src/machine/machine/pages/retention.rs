//! Decides when a digest or a preemption empties the dirty log.
//!
//! A page that stays in the log is read by every digest. One that leaves it costs a fault at its next write, in each
//! process that maps it.

use std::time::{Duration, Instant};

/// With shadow page tables, a write's fault costs about as much as a digest of so many pages. So written pages stay in
/// the log, until digests have read this many in vain for each one that the guest still changes.
const READS_FOR_A_FAULT: usize = 32;
/// The least time between two digests that empty the log. If they came faster than the faults of the pages that a guest
/// keeps writing, it would do little else.
const EMPTY_EVERY: Duration = Duration::from_millis(500);
/// A preemption logs the pages that have stayed, so none stay for this long after one. Not for ever: any guest may be
/// preempted once, when its host is slow.
pub(super) const PREEMPTIONS_EXPECTED: Duration = Duration::from_secs(5);
/// A preemption with up to so many pages is never deferred.
const CHEAP_PAGES: usize = 4096;
/// The least that a page of a preemption costs a cluster, which compresses, sends, stores and loads it.
const PAGE_COST: Duration = Duration::from_micros(25);
/// A loop that has run for this long will hardly end soon.
const MAX_DEFERRAL: Duration = Duration::from_secs(2);
/// The faults for so many pages take a good part of a time slice.
const MANY_PAGES: usize = 128;
/// So many of them show whether a loop writes the same ones again.
const SAMPLED_PAGES: usize = 32;

/// What the digests and preemptions of one machine have shown.
#[derive(Default)]
pub(super) struct Retention {
    /// The unchanged pages that digests have read since one has emptied the log. `None`: too many.
    read_in_vain: Option<usize>,
    emptied: Option<Instant>,
    preempted: Option<Instant>,
    deferred: Option<Instant>,
    /// Some pages of the last preemption, and their hashes then.
    sample: Vec<(u32, u64)>,
}

impl Retention {
    /// A digest begins. Returns whether it empties the log.
    pub fn before_digest(&mut self, now: Instant) -> bool {
        let is_within = |then: Option<Instant>, time| then.is_some_and(|then| now < then + time);
        let has_too_many =
            self.read_in_vain.is_none() || is_within(self.preempted.max(self.deferred), PREEMPTIONS_EXPECTED);
        let empties = has_too_many && !is_within(self.emptied, EMPTY_EVERY);
        if empties {
            (self.read_in_vain, self.emptied) = (Some(0), Some(now));
        }
        empties
    }

    /// It has `read` so many pages, and found so many `changed`.
    pub fn after_digest(&mut self, read: usize, changed: usize) {
        let in_vain = self.read_in_vain.map(|before| before + read.saturating_sub(changed));
        self.read_in_vain = in_vain.filter(|&in_vain| in_vain < changed * READS_FOR_A_FAULT);
    }

    /// A preemption would log so many pages. Returns until when the guest may still reach an execution point by itself.
    /// Most do so within milliseconds, and the wait at worst doubles the pause.
    pub fn defer_preemption(&mut self, pages: usize, now: Instant) -> Instant {
        self.deferred = Some(now);
        now + MAX_DEFERRAL.min(PAGE_COST * pages.saturating_sub(CHEAP_PAGES) as u32)
    }

    /// The guest is preempted, live or in a replay.
    pub fn on_preemption(&mut self, now: Instant) {
        self.preempted = Some(now);
    }

    /// Whether that has ever happened.
    pub fn was_preempted(&self) -> bool {
        self.preempted.is_some()
    }

    /// A preemption logs these pages.
    pub fn sample(&mut self, pages: &[u32], hash: impl Fn(u32) -> u64) {
        self.sample.clear();
        if pages.len() >= MANY_PAGES {
            self.sample.extend(pages.iter().step_by(pages.len() / SAMPLED_PAGES).map(|&page| (page, hash(page))));
        }
    }

    /// Whether a third of them have changed since. Then they stay in the log, or the loop would do little but fault.
    pub fn are_rewritten(&self, hash: impl Fn(u32) -> u64) -> bool {
        3 * self.sample.iter().filter(|&&(page, then)| hash(page) != then).count() > self.sample.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_expensive_preemption_is_deferred_and_the_next_one_is_cheaper() {
        let (mut retention, now) = (Retention::default(), Instant::now());
        retention.before_digest(now);
        assert!(!retention.before_digest(now + EMPTY_EVERY));
        assert_eq!(retention.defer_preemption(1000, now), now);
        assert!(retention.defer_preemption(100_000, now) > now + Duration::from_secs(1));
        assert_eq!(retention.defer_preemption(10_000_000, now), now + MAX_DEFERRAL);
        assert!(retention.before_digest(now + EMPTY_EVERY) && !retention.was_preempted());
    }

    #[test]
    fn a_preemption_keeps_only_many_pages_that_are_written_again() {
        for (pages, changed, expected) in [(1000, 500, true), (1000, 100, false), (50, 50, false)] {
            let mut retention = Retention::default();
            retention.sample(&Vec::from_iter(0..pages), |_| 0);
            assert_eq!(retention.are_rewritten(|page| (page < changed).into()), expected);
        }
    }

    /// The times of the digests that empty the log, in ms, if each reads 100 pages.
    fn emptied(every_ms: usize, end_ms: u64, changed: usize, preemptions_ms: &[u64]) -> Vec<u64> {
        let (begun, mut retention) = (Instant::now(), Retention::default());
        let empties = |&ms: &u64| {
            let now = begun + Duration::from_millis(ms);
            if preemptions_ms.contains(&ms) {
                retention.on_preemption(now);
            }
            let empties = retention.before_digest(now);
            retention.after_digest(100, changed);
            empties
        };
        (0..end_ms).step_by(every_ms).filter(empties).collect()
    }

    #[test]
    fn pages_stay_while_that_costs_less_than_their_faults() {
        assert_eq!(emptied(1000, 60_000, 100, &[]), [0]);
        assert_eq!(emptied(1000, 20_000, 20, &[]), [0, 8000, 16_000]);
    }

    #[test]
    fn pages_stay_again_when_the_preemptions_have_ended() {
        assert_eq!(emptied(1000, 60_000, 100, &[2000, 4000]), [0, 2000, 3000, 4000, 5000, 6000, 7000, 8000]);
    }

    #[test]
    fn frequent_digests_leave_time_for_the_faults() {
        assert_eq!(emptied(5, 2000, 100, &[0]), [0, 500, 1000, 1500]);
        assert_eq!(emptied(5, 2000, 1, &[]), [0, 500, 1000, 1500]);
    }
}
