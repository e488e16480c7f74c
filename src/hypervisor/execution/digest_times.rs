//! Decides at which ticks a live machine takes a digest.
//!
//! A digest shows a divergence soon after the work that has caused it. A tickless guest that only handles its timers does
//! little work, which would cost less than its digests.

/// Such a guest needs a digest in each interval in which it has worked for this part of the time.
const WORK_DIVISOR: u64 = 50;
/// Otherwise its first tick after so many intervals takes one.
const IDLE_INTERVALS: u64 = 30;

/// All times are the host's, in nanoseconds.
pub(super) struct DigestTimes {
    interval_ns: u64,
    last_ns: u64,
    /// How long the guest had waited by then.
    idle_ns: u64,
    /// There was input or output since.
    has_io: bool,
}

impl DigestTimes {
    /// `u64::MAX` is the interval for no digests.
    pub fn new(interval_ns: u64, now_ns: u64, idle_ns: u64) -> Self {
        DigestTimes { interval_ns, last_ns: now_ns, idle_ns, has_io: false }
    }

    /// Returns whether this changes [`tick_wanted_ns`](Self::tick_wanted_ns).
    pub fn on_io(&mut self) -> bool {
        !std::mem::replace(&mut self.has_io, true)
    }

    pub fn on_digest(&mut self, now_ns: u64, idle_ns: u64) {
        *self = Self::new(self.interval_ns, now_ns, idle_ns);
    }

    pub fn is_due(&self, now_ns: u64, idle_ns: u64, is_tickless: bool) -> bool {
        let elapsed_ns = now_ns.saturating_sub(self.last_ns);
        let worked_ns = elapsed_ns.saturating_sub(idle_ns.saturating_sub(self.idle_ns));
        let is_idle = is_tickless && !self.has_io && worked_ns < self.interval_ns / WORK_DIVISOR;
        elapsed_ns / if is_idle { IDLE_INTERVALS } else { 1 } >= self.interval_ns
    }

    /// When a guest that waits needs a tick, for the digest after its last input or output.
    pub fn tick_wanted_ns(&self) -> u64 {
        if self.has_io { self.last_ns.saturating_add(self.interval_ns) } else { u64::MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_follow_work_and_io() {
        let mut times = DigestTimes::new(1000, 0, 0);
        assert!(times.is_due(1000, 1000, false) && !times.is_due(999, 0, false));
        assert!(!times.is_due(29_999, 29_980, true) && times.is_due(30_000, 30_000, true));
        assert!(times.is_due(1000, 980, true));
        assert_eq!(times.tick_wanted_ns(), u64::MAX);
        assert!(times.on_io() && !times.on_io());
        assert!(times.is_due(times.tick_wanted_ns(), 1000, true));
        times.on_digest(1000, 1000);
        assert!(!times.is_due(2000, 2000, true));
    }
}
