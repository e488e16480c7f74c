//! The time that an agent's timers count: only that in which it has observed the cluster.
//!
//! The clock stands still while the agent is suspended or has no contact, so that it does not act too early. It is never
//! reset: in an overload, the interruptions come so often that no timer would expire.

use super::SECOND_NS;

/// The most that counts of the time between two observations.
const MAX_STEP_NS: u64 = SECOND_NS;

/// How long the clock stands still after an interruption. The other processes may have to publish their records again.
const SETTLE_NS: u64 = SECOND_NS;

/// A host is starved if more threads than this are runnable for each of its processors.
const FULL_LOAD: u64 = 2;

/// The most by which starvation prolongs a timeout. A host that is always overloaded must still give up a hung replica.
const MAX_SLOWDOWN: u64 = 8;

/// An agent's clock.
#[derive(Default)]
pub(super) struct Clock {
    /// The host's time up to which this clock has counted. `None`: there was no observation yet.
    counted_to_ns: Option<u64>,
    observed_ns: u64,
    starved_ns: u64,
}

impl Clock {
    /// Counts an observation at the host's time `now_ns`, with `load` runnable threads for each processor. Returns the
    /// part of the added time in which the host was starved.
    pub fn tick(&mut self, now_ns: u64, load: u64) -> u64 {
        let last_ns = self.counted_to_ns.unwrap_or(now_ns);
        let step_ns = now_ns.saturating_sub(last_ns).min(MAX_STEP_NS);
        let starved_ns = step_ns - step_ns * FULL_LOAD / load.clamp(FULL_LOAD, FULL_LOAD * MAX_SLOWDOWN);
        self.counted_to_ns = Some(last_ns.max(now_ns));
        self.observed_ns += step_ns;
        self.starved_ns += starved_ns;
        starved_ns
    }

    /// Notes that the agent does not see the cluster at the host's time `now_ns`.
    pub fn interrupt(&mut self, now_ns: u64) {
        self.counted_to_ns = self.counted_to_ns.map(|_| now_ns + SETTLE_NS);
    }

    /// The observed time.
    pub(crate) fn observed_ns(&self) -> u64 {
        self.observed_ns
    }

    /// The observed time, less that in which the host was starved.
    pub(crate) fn unstarved_ns(&self) -> u64 {
        self.observed_ns - self.starved_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_little_and_an_interruption_not_at_all() {
        let mut clock = Clock::default();
        [5, 6, 100].into_iter().for_each(|seconds| _ = clock.tick(seconds * SECOND_NS, 0));
        assert_eq!(clock.observed_ns(), 2 * SECOND_NS);
        clock.interrupt(200 * SECOND_NS);
        [200, 201, 202].into_iter().for_each(|seconds| _ = clock.tick(seconds * SECOND_NS, 0));
        assert_eq!(clock.observed_ns(), 3 * SECOND_NS);
    }

    #[test]
    fn starvation_slows_the_clock_but_does_not_stop_it() {
        let unstarved_ms = |load| {
            let mut clock = Clock::default();
            [0, SECOND_NS].into_iter().for_each(|now_ns| _ = clock.tick(now_ns, load));
            clock.unstarved_ns() / 1_000_000
        };
        assert_eq!([0, 2, 8, 1000].map(unstarved_ms), [1000, 1000, 250, 125]);
    }
}
