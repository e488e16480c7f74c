//! Slows a guest whose log is about to take the room for the snapshot that would shorten it.

use std::time::{Duration, Instant};

/// The guest may log as fast as if it were to use up its headroom in this time. So it slows down as that shrinks.
const HORIZON: Duration = Duration::from_secs(5);
/// It may always log so many bytes a second: a snapshot needs a guest that runs, and so does its operator.
const LEAST_RATE: u64 = 256 << 10;
/// It may log at once what its rate allows in this time.
const BURST: Duration = Duration::from_millis(500);

/// A token bucket for the bytes of a log.
#[derive(Debug)]
pub(super) struct Pace {
    /// The bytes that may be logged now.
    credit: f64,
    logged: u64,
    at: Instant,
}

impl Pace {
    pub fn new(now: Instant, logged: u64) -> Self {
        Pace { credit: f64::INFINITY, logged, at: now }
    }

    /// The guest has `logged` so many bytes, and its log has room up to `limit`.
    pub fn update(&mut self, now: Instant, logged: u64, limit: u64) {
        let rate = (limit.saturating_sub(logged) as f64 / HORIZON.as_secs_f64()).max(LEAST_RATE as f64);
        let earned = rate * (now - self.at).as_secs_f64();
        let credit = (self.credit + earned).min(rate * BURST.as_secs_f64()) - (logged - self.logged) as f64;
        *self = Pace { credit, logged, at: now };
    }

    /// Whether the guest has to wait.
    pub fn is_stalled(&self) -> bool {
        self.credit < 0.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB that a guest logs in so many seconds, if it would log 100 MiB in each.
    fn logged(seconds: u32, limit: u64) -> u64 {
        let (begun, mut logged) = (Instant::now(), 0);
        let mut pace = Pace::new(begun, 0);
        for step in 0..100 * seconds {
            logged += u64::from(!pace.is_stalled()) << 20;
            pace.update(begun + step * Duration::from_millis(10), logged, limit);
        }
        logged >> 20
    }

    #[test]
    fn a_guest_is_slowed_before_its_room_is_gone_and_never_stopped() {
        assert_eq!([logged(10, u64::MAX), logged(10, 2 << 30)], [1000; 2]);
        assert!((150..200).contains(&logged(10, 200 << 20)));
        assert!((25..=26).contains(&logged(100, 0)));
    }
}
