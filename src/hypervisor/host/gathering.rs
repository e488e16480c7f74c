//! Decides when the outputs of a live machine go on their way to the backup and the storage nodes.
//!
//! Each batch of entries wakes several threads on each host, and costs the nodes a flush. So outputs share a batch: they
//! gather while another one is under way, and while the guest answers one client after the other. A lone output waits
//! for nothing unless the guest has just flushed, and neither do those of a guest that has nothing more to do.

use std::time::{Duration, Instant};

/// No output gathers for longer.
const LONGEST: Duration = Duration::from_millis(10);
/// A running guest has answered all its clients when it has made no output for this time.
const SILENCE: Duration = Duration::from_micros(1500);
/// So many outputs are worth a batch.
const ENOUGH: u32 = 64;
/// Outputs count as frequent until so many batches in a row had only one.
const LONE_BATCHES: u8 = 4;

/// When awaited entries wait for more of their kind, instead of waking the channel thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Gathering {
    #[default]
    Never,
    /// While the guest runs, if they have recently come in quick succession.
    IfFrequent,
    /// Always, unless early packets are among them: only the nodes' flush is under way.
    UnlessEarly,
    Always,
}

/// The awaited entries that have not left yet.
#[derive(Debug, Default)]
pub(super) struct Gathered {
    pub gathering: Gathering,
    /// The guest has begun to wait, and there was no entry since.
    is_idle: bool,
    count: u32,
    /// Early packets are among them.
    pub has_early: bool,
    /// When the first and the last one were logged.
    times: Option<(Instant, Instant)>,
    /// When the newest awaited entry was logged, also one that has left, unless the guest has waited since.
    newest: Option<Instant>,
    /// For how many more batches outputs count as frequent.
    frequent_for: u8,
}

impl Gathered {
    /// The guest has logged an entry. `awaited_at` is the time of one that is awaited.
    pub fn add(&mut self, awaited_at: Option<Instant>) {
        if std::mem::take(&mut self.is_idle) {
            self.newest = None;
        }
        if let Some(now) = awaited_at {
            // The sizes of batches do not show this if the backup answers before the next output.
            if self.newest.replace(now).is_some_and(|newest| now < newest + SILENCE) {
                self.frequent_for = LONE_BATCHES;
            }
            self.count += 1;
            self.times.get_or_insert((now, now)).1 = now;
        }
    }

    /// The guest has flushed early writes.
    pub fn on_flush(&mut self) {
        // Clients that are answered apart also commit apart from then on, with a flush of the nodes for each part.
        self.frequent_for = LONE_BATCHES;
    }

    /// The guest waits.
    pub fn on_idle(&mut self) {
        self.is_idle = true;
    }

    /// Whether they wait for the batch that is under way.
    fn wait_for_batch(&self) -> bool {
        self.gathering == Gathering::Always || self.gathering == Gathering::UnlessEarly && !self.has_early
    }

    /// Whether they should leave now.
    pub fn is_urgent(&self) -> bool {
        self.count > 0
            && !self.wait_for_batch()
            && (self.gathering == Gathering::Never || self.is_idle || self.frequent_for == 0 || self.count >= ENOUGH)
    }

    /// Whether they should stay at `now`, although the backup is due to get the log.
    pub fn goes_on(&self, now: Instant) -> bool {
        let Some((first, last)) = self.times.filter(|_| !self.is_urgent() && self.count < ENOUGH) else { return false };
        now < first + LONGEST && (self.wait_for_batch() || now < last + SILENCE)
    }

    /// Whether the next output would have to wait.
    pub fn delays_outputs(&self) -> bool {
        self.wait_for_batch() || self.count > 0 && !self.is_urgent()
    }

    /// Whether outputs come one at a time, and do not gather.
    pub fn are_lone(&self) -> bool {
        !self.wait_for_batch() && self.frequent_for == 0
    }

    /// They are on their way.
    pub fn leave(&mut self) {
        (self.times, self.has_early) = (None, false);
        match std::mem::take(&mut self.count) {
            0 => {}
            1 => self.frequent_for = self.frequent_for.saturating_sub(1),
            _ => self.frequent_for = LONE_BATCHES,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a batch with several outputs, with one more that was logged at `now`.
    fn frequent(now: Instant) -> Gathered {
        let mut gathered = Gathered { gathering: Gathering::IfFrequent, ..Gathered::default() };
        (0..2).for_each(|_| gathered.add(Some(now)));
        gathered.leave();
        gathered.add(Some(now));
        gathered
    }

    #[test]
    fn outputs_leave_at_once_again_when_they_have_become_rare() {
        let mut now = Instant::now();
        let mut gathered = frequent(now);
        for _ in 0..LONE_BATCHES {
            assert!(!gathered.is_urgent() && !gathered.are_lone());
            gathered.leave();
            now += SILENCE;
            gathered.add(Some(now));
        }
        assert!(gathered.is_urgent() && gathered.are_lone() && !gathered.goes_on(now));
    }

    #[test]
    fn outputs_of_a_guest_that_computes_on_gather_only_while_others_follow() {
        let began = Instant::now();
        let mut gathered = frequent(began);
        assert!(gathered.goes_on(began + SILENCE / 2) && !gathered.goes_on(began + SILENCE));
        gathered.add(Some(began + LONGEST - SILENCE / 2));
        assert!(gathered.goes_on(began + LONGEST - SILENCE / 4) && !gathered.goes_on(began + LONGEST));
    }

    #[test]
    fn outputs_wait_only_so_long_for_a_batch_that_is_under_way() {
        let began = Instant::now();
        let gathered = Gathered { gathering: Gathering::Always, ..frequent(began) };
        assert!(gathered.goes_on(began + LONGEST / 2) && !gathered.goes_on(began + LONGEST));
    }

    #[test]
    fn outputs_in_quick_succession_gather_unless_the_guest_has_waited_between_them() {
        for has_waited in [false, true] {
            let now = Instant::now();
            let mut gathered = Gathered { gathering: Gathering::IfFrequent, ..Gathered::default() };
            gathered.add(Some(now));
            gathered.leave();
            gathered.is_idle = has_waited;
            gathered.add(Some(now + SILENCE / 2));
            assert_eq!(gathered.is_urgent(), has_waited);
        }
    }

    #[test]
    fn a_lone_output_after_a_flush_gathers_until_the_guest_waits() {
        let (mut gathered, now) =
            (Gathered { gathering: Gathering::IfFrequent, ..Gathered::default() }, Instant::now());
        gathered.on_flush();
        gathered.add(Some(now));
        assert!(!gathered.is_urgent() && !gathered.goes_on(now + SILENCE));
        gathered.on_idle();
        assert!(gathered.is_urgent());
    }

    #[test]
    fn early_packets_do_not_wait_for_a_flush_of_the_nodes() {
        let mut gathered = Gathered { gathering: Gathering::UnlessEarly, ..Gathered::default() };
        gathered.add(Some(Instant::now()));
        assert!(!gathered.is_urgent());
        gathered.has_early = true;
        assert!(gathered.is_urgent());
    }

    #[test]
    fn many_outputs_wait_for_no_more() {
        let now = Instant::now();
        let mut gathered = frequent(now);
        (1..ENOUGH).for_each(|_| gathered.add(Some(now)));
        assert!(gathered.is_urgent() && !gathered.goes_on(now));
    }
}
