//! Computes the pauses that slow a guest down.

/// A shorter pause is added to a later one.
const SHORTEST_PAUSE_NS: u64 = 1_000_000;
/// The longest time between two ticks that counts, ns: an idle guest need not pause for the time it waited.
const LONGEST_SLICE_NS: u64 = 100_000_000;
/// The guest's own waits replace this much of a slow-down, per mille: a backup catches up during them as well. A stronger
/// one has to take effect at once.
const WAITS_PER_MILLE: u64 = 100;

/// All times are nanoseconds.
#[derive(Default)]
pub(super) struct Pace {
    /// The host time of the last call.
    last_ns: u64,
    /// How long the guest had waited by the last tick.
    idle_ns: u64,
    /// Pauses that are still to be made.
    owed_ns: u64,
}

impl Pace {
    /// The pause at a tick, for a guest that is slowed by `per_mille` and has waited for `idle_ns` in all.
    pub fn on_tick(&mut self, now_ns: u64, idle_ns: u64, per_mille: u64) -> Option<u64> {
        let slice_ns = now_ns.saturating_sub(self.last_ns).min(LONGEST_SLICE_NS);
        let pause_ns = |per_mille| slice_ns * per_mille / (1000 - per_mille);
        let waited_ns = idle_ns.saturating_sub(self.idle_ns).min(pause_ns(WAITS_PER_MILLE));
        let owed_ns = if per_mille > 0 { (self.owed_ns + pause_ns(per_mille)).saturating_sub(waited_ns) } else { 0 };
        *self = Pace { last_ns: now_ns, idle_ns, owed_ns };
        (owed_ns >= SHORTEST_PAUSE_NS).then_some(owed_ns)
    }

    /// That pause has ended.
    pub fn on_resume(&mut self, now_ns: u64) {
        (self.last_ns, self.owed_ns) = (now_ns, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// The pauses in 100 slices of 9 ms, in each of which the guest waits for `idle_ms`.
    fn paused_ms(per_mille: u64, idle_ms: u64) -> u64 {
        let (mut pace, mut paused_ns) = (Pace::default(), 0);
        for tick in 1..=100 {
            if let Some(pause_ns) = pace.on_tick(tick * 9 * MS + paused_ns, tick * idle_ms * MS, per_mille) {
                paused_ns += pause_ns;
                pace.on_resume(tick * 9 * MS + paused_ns);
            }
        }
        paused_ns / MS
    }

    #[test]
    fn a_guest_that_computes_pauses_for_its_share_of_the_time() {
        assert_eq!([0, 100, 500].map(|per_mille| paused_ms(per_mille, 0)), [0, 100, 900]);
    }

    #[test]
    fn waits_replace_only_a_slight_slow_down() {
        assert_eq!([100, 500].map(|per_mille| paused_ms(per_mille, 5)), [0, 800]);
    }
}
