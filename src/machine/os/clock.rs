//! The guest's clock: nanoseconds since its boot, from the host's monotonic clock. It never goes backwards.
//!
//! After a failover, the clock starts at the last value in the log and catches up with the real time at a limited rate.
//! So the guest sees a clock that is slightly fast for a moment, instead of a jump.

/// While the clock is behind, it runs faster: this fraction (over [`CATCH_UP_DENOMINATOR`]) of the elapsed time is
/// added.
const CATCH_UP_NUMERATOR: u64 = 1;
/// See [`CATCH_UP_NUMERATOR`].
const CATCH_UP_DENOMINATOR: u64 = 2;

/// The host's wall clock, nanoseconds since 1970 UTC; 0 if it shows an earlier time.
pub fn wall_clock_ns() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |elapsed| elapsed.as_nanos() as u64)
}

/// The host's clock for the protocol: nanoseconds since the host booted, including suspended time, because the protocol
/// must notice a suspended host.
pub fn boot_clock_ns() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("Linux has this clock");
    now.tv_sec() as u64 * 1_000_000_000 + now.tv_nsec() as u64
}

/// The guest's wall clock is corrected only if the error is at least this, in nanoseconds.
const WALL_TOLERANCE_NS: u64 = 100_000;

/// If the guest's wall clock is ahead by at least this, in nanoseconds, it is set back at once: the host's clock was
/// set back, too. If it is ahead by less, it runs at half speed until it is right. Clocks of two hosts differ by some
/// milliseconds, and after a failover the guest must not see an earlier time than before.
const WALL_STEP_NS: u64 = 1_000_000_000;

/// The new offset of the guest's wall clock from its clock; `None`: no change. The guest last received the offset
/// `offset_ns`, and its clock has advanced by `elapsed_ns` since. Its clock now shows `clock_ns`, and the host's wall
/// clock `wall_ns`.
pub fn wall_offset_ns(offset_ns: u64, clock_ns: u64, wall_ns: u64, elapsed_ns: u64) -> Option<u64> {
    let right = wall_ns.saturating_sub(clock_ns);
    match offset_ns.saturating_sub(right) {
        _ if offset_ns.abs_diff(right) < WALL_TOLERANCE_NS => None,
        ahead @ 1..WALL_STEP_NS => Some(offset_ns - ahead.min(elapsed_ns / 2)).filter(|&offset| offset < offset_ns),
        _ => Some(right),
    }
}

/// The guest's clock as a calculation: the caller passes the host's time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GuestClock {
    /// The last value, and the host time that belongs to it.
    last_ns: u64,
    last_host_ns: u64,
    /// How far the last value was behind the real time.
    behind_ns: u64,
    /// The clock is stopped, because the machine is paused.
    paused: bool,
}

impl GuestClock {
    /// A clock that shows `shown_ns` at host time `host_ns`, and should show `due_ns`. A `due_ns` below `shown_ns`
    /// counts as equal.
    pub fn starting_at(shown_ns: u64, due_ns: u64, host_ns: u64) -> Self {
        GuestClock {
            last_ns: shown_ns,
            last_host_ns: host_ns,
            behind_ns: due_ns.saturating_sub(shown_ns),
            paused: false,
        }
    }

    /// Stops or restarts the clock at host time `host_ns`.
    pub fn set_paused(&mut self, paused: bool, host_ns: u64) {
        self.read(host_ns);
        self.paused = paused;
    }

    /// Whether it had not caught up at its last reading.
    pub(super) fn is_behind(&self) -> bool {
        self.behind_ns > 0
    }

    /// The time at host time `host_ns`.
    pub fn read(&mut self, host_ns: u64) -> u64 {
        let elapsed = if self.paused { 0 } else { host_ns.saturating_sub(self.last_host_ns) };
        let catch_up = (elapsed / CATCH_UP_DENOMINATOR).saturating_mul(CATCH_UP_NUMERATOR).min(self.behind_ns);
        self.behind_ns -= catch_up;
        self.last_ns = self.last_ns.saturating_add(elapsed).saturating_add(catch_up);
        self.last_host_ns = self.last_host_ns.max(host_ns);
        self.last_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_host() {
        let mut clock = GuestClock::starting_at(0, 0, 1_000);
        assert_eq!(clock.read(1_500), 500);
        assert_eq!(clock.read(2_500), 1_500);
    }

    #[test]
    fn never_backwards_even_if_the_host_is() {
        let mut clock = GuestClock::starting_at(0, 0, 1_000);
        let first = clock.read(2_000);
        assert!(clock.read(1_000) >= first);
        assert_eq!(clock.read(2_000), first, "and time is not counted twice");
    }

    #[test]
    fn catches_up_after_a_failover_without_a_jump() {
        let mut clock = GuestClock::starting_at(1_000, 1_300, 0);
        assert_eq!(clock.read(0), 1_000);
        assert_eq!(clock.read(100), 1_150);
        assert_eq!(clock.read(1_000), 1_000 + 1_000 + 300);
        assert_eq!(clock.read(2_000), 3_300, "caught up: the host's pace again");
    }

    #[test]
    fn stands_still_while_paused_and_goes_on_from_there() {
        let mut clock = GuestClock::starting_at(0, 100, 0);
        clock.set_paused(true, 100);
        assert_eq!(clock.read(100), 150);
        assert_eq!(clock.read(9_000), 150);
        clock.set_paused(true, 9_500);
        clock.set_paused(false, 10_000);
        assert_eq!(clock.read(10_000), 150);
        assert_eq!(clock.read(10_500), 150 + 500 + 50, "and still catches up");
    }

    #[test]
    fn the_wall_clock_is_set_forward_at_once_and_back_only_by_a_step() {
        const MS: u64 = 1_000_000;
        const S: u64 = 1000 * MS;
        let offset = 1_700_000_000 * S;
        // The host's wall clock is `ahead_ms` ahead of the guest's.
        let next = |ahead_ms: i64, elapsed| {
            let wall = (offset + 5 * S).saturating_add_signed(ahead_ms * MS as i64);
            wall_offset_ns(offset, 5 * S, wall, elapsed)
        };
        assert_eq!(next(0, 10 * MS), None);
        assert_eq!(next(40, 10 * MS), Some(offset + 40 * MS), "after a pause");
        assert_eq!(next(-40, 10 * MS), Some(offset - 5 * MS), "at half its pace");
        assert_eq!(next(-2, 10 * MS), Some(offset - 2 * MS), "and then right");
        assert_eq!(next(-40, 0), None, "never backwards");
        assert_eq!(next(-3_600_000, 10 * MS), Some(offset - 3600 * S), "the host's was set back");
        assert_eq!(wall_offset_ns(5, 7 * S, 0, 0), None, "a host before 1970");
    }

    #[test]
    fn an_estimate_behind_the_log_does_not_count() {
        let mut clock = GuestClock::starting_at(1_000, 500, 0);
        assert_eq!(clock.read(10), 1_010);
    }
}
