//! Decides when a digest, a preemption or a hint of the guest empties the dirty log.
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
/// A preemption logs the pages that have stayed, so for this long after one they stay only if most are written again.
/// Not for ever: any guest may be preempted once, when its host is slow.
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
/// A hint is not followed for up to so many pages.
const FEW_PAGES: usize = 1024;
/// Most hints are in vain. They may cost one fault in this time, which is about 1 % of it, and so many faults at once.
const TIME_FOR_A_FAULT: Duration = Duration::from_millis(1);
const BURST_FAULTS: u32 = 100_000;
/// Reading the log of so many pages of RAM costs about as much as a fault.
const LOG_PAGES_FOR_A_FAULT: usize = 128 << 10;

/// What the digests and preemptions of one machine have shown.
#[derive(Default)]
pub(super) struct Retention {
    /// The unchanged pages that digests have read since one has emptied the log. `None`: too many.
    read_in_vain: Option<usize>,
    emptied: Option<Instant>,
    /// The current digest empties the log.
    empties: bool,
    /// The last one has left pages in it, of which most were unchanged.
    is_stale: bool,
    preempted: Option<Instant>,
    deferred: Option<Instant>,
    /// Some pages of the last preemption, and their hashes then.
    sample: Vec<(u32, u64)>,
    /// They have stayed in the log.
    keeps: bool,
    /// When the faults that hints have cost are paid off.
    hints_paid: Option<Instant>,
    /// A hint has emptied the log since the last digest.
    has_followed_hint: bool,
    /// The faults that hints have cost since the last one that could be followed.
    faults_since_hint: usize,
}

impl Retention {
    /// A digest begins. Returns whether it empties the log.
    pub fn before_digest(&mut self, now: Instant) -> bool {
        let is_within = |then: Option<Instant>, time| then.is_some_and(|then| now < then + time);
        // The faults for pages in use would slow a loop until it misses its tripwires, and is preempted again.
        let is_in_the_way = self.is_stale && is_within(self.preempted.max(self.deferred), PREEMPTIONS_EXPECTED);
        self.empties = (self.read_in_vain.is_none() || is_in_the_way) && !is_within(self.emptied, EMPTY_EVERY);
        if self.empties {
            (self.read_in_vain, self.emptied) = (Some(0), Some(now));
        }
        self.empties
    }

    /// It has `read` so many pages, and found so many `changed`.
    pub fn after_digest(&mut self, read: usize, changed: usize) {
        let in_vain = self.read_in_vain.map(|before| before + read.saturating_sub(changed));
        self.read_in_vain = in_vain.filter(|&in_vain| in_vain < changed * READS_FOR_A_FAULT);
        self.is_stale = !self.empties && 2 * changed < read;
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

    /// The next preemption begins. Returns whether its pages stay in the log: they do if a third of the last one's have
    /// changed since, or the loop would do little but fault.
    pub fn decide_to_keep(&mut self, may_keep: bool, hash: impl Fn(u32) -> u64) -> bool {
        let changed = self.sample.iter().filter(|&&(page, then)| hash(page) != then);
        self.keeps = may_keep && 3 * changed.count() > self.sample.len();
        self.keeps
    }

    /// The last such decision.
    pub fn keeps(&self) -> bool {
        self.keeps
    }

    /// A guest with so many pages of RAM hints at a long loop. Returns whether the log may be read for it.
    pub fn affords_hint(&mut self, ram_pages: usize, now: Instant) -> bool {
        self.hints_paid = self.hints_paid.max(Some(now));
        let affords = self.hints_paid < Some(now + TIME_FOR_A_FAULT * BURST_FAULTS);
        if affords {
            self.charge_hints(ram_pages.div_ceil(LOG_PAGES_FOR_A_FAULT));
        }
        affords
    }

    /// Returns whether the hint empties the log, which has so many pages.
    pub fn follows_hint(&mut self, pages: usize) -> bool {
        self.has_followed_hint |= pages > FEW_PAGES;
        self.faults_since_hint = 0;
        pages > FEW_PAGES
    }

    /// So many pages that hints took out of the log were written again.
    pub fn note_faults_for_hints(&mut self, faults: usize) {
        self.faults_since_hint += faults;
        self.charge_hints(faults);
    }

    /// Whether the guest has written many of them since the last hint.
    pub fn was_hint_in_vain(&self) -> bool {
        self.faults_since_hint >= MANY_PAGES
    }

    fn charge_hints(&mut self, faults: usize) {
        self.hints_paid = self.hints_paid.map(|paid| paid + TIME_FOR_A_FAULT * faults as u32);
    }

    /// A preemption logs so many pages. Returns whether that shows hints to be worth their faults, which are then
    /// forgiven. A loop that writes many may have been preempted only because those faults have slowed it.
    pub fn forgives_hints(&mut self, pages: usize) -> bool {
        self.hints_paid.take_if(|_| pages < MANY_PAGES);
        pages < MANY_PAGES
    }

    /// Whether a hint has emptied the log since the last call. Its loop may not have begun yet, so the log stays on.
    pub fn take_followed_hint(&mut self) -> bool {
        std::mem::take(&mut self.has_followed_hint)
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
        retention.after_digest(100, 20);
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
            assert_eq!(retention.decide_to_keep(true, |page| (page < changed).into()), expected);
        }
    }

    #[test]
    fn hints_in_vain_cost_few_faults_and_a_loop_that_writes_little_forgives_them() {
        const PAGES: usize = 10_000;
        let (mut retention, begun) = (Retention::default(), Instant::now());
        let mut faults = 0;
        for ms in (0..600_000).step_by(10) {
            if retention.affords_hint(1 << 18, begun + Duration::from_millis(ms)) && retention.follows_hint(PAGES) {
                retention.charge_hints(PAGES);
                faults += PAGES;
            }
        }
        assert!((600_000..=710_000).contains(&faults), "{faults}");
        let now = begun + Duration::from_secs(600);
        retention.charge_hints(PAGES);
        assert!(!retention.forgives_hints(MANY_PAGES) && !retention.affords_hint(1 << 18, now));
        assert!(retention.forgives_hints(5) && retention.affords_hint(1 << 18, now));
        assert!(!retention.follows_hint(FEW_PAGES));
    }

    #[test]
    fn a_hint_was_in_vain_if_many_pages_are_written_again_before_the_next() {
        let mut retention = Retention::default();
        assert!(retention.follows_hint(10_000));
        retention.note_faults_for_hints(MANY_PAGES - 1);
        assert!(!retention.was_hint_in_vain());
        retention.note_faults_for_hints(1);
        assert!(retention.was_hint_in_vain());
        assert!(!retention.follows_hint(MANY_PAGES) && !retention.was_hint_in_vain());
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
        assert_eq!(emptied(1000, 20_000, 40, &[2000, 4000]), [0, 2000, 4000, 6000, 8000]);
    }

    #[test]
    fn pages_in_use_stay_also_after_a_preemption() {
        assert_eq!(emptied(1000, 60_000, 100, &[2000, 4000]), [0]);
    }

    #[test]
    fn frequent_digests_leave_time_for_the_faults() {
        assert_eq!(emptied(5, 2000, 40, &[0]), [0, 500, 1000, 1500]);
        assert_eq!(emptied(5, 2000, 1, &[]), [0, 500, 1000, 1500]);
    }
}
