//! Decides when the guest's kernel hangs. Only the vCPU's processor time counts, so a pause, a slow disk or a busy host
//! adds nothing.

use std::fmt;

use super::execution_point::ExecutionPoint;

/// The most processor time that counts between two samples. A kernel that runs is sampled far more often, so the rest
/// was the host's own work, such as a digest, or polling while the guest was held.
const MAX_STEP_NS: u64 = 100_000_000;
/// How many times longer than a hard lockup a soft one may last.
const SOFT_FACTOR: u64 = 3;

/// The ways to hang, named as on Linux.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lockup {
    /// The kernel passes no safepoint and makes no exit.
    Hard,
    /// It does, but neither schedules nor sleeps.
    Soft,
}

impl fmt::Display for Lockup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Lockup::Hard => "hard lockup",
            Lockup::Soft => "soft lockup",
        })
    }
}

/// How far a kernel has got.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub at: ExecutionPoint,
    /// `None`: the kernel has none, so its long work cannot be told from a soft lockup.
    pub heartbeat: Option<u64>,
}

/// The processor time after which a kernel without progress has a hard lockup. Its longest work grows with its memory.
pub(super) fn timeout_ns(threshold_s: u64, memory_bytes: u64) -> u64 {
    match threshold_s {
        0 => u64::MAX,
        _ => threshold_s.saturating_mul(1_000_000_000 * (1024 + (memory_bytes >> 20)) / 1024),
    }
}

/// Adds up the processor time without progress.
#[derive(Default)]
pub(super) struct Watchdog {
    last: Progress,
    used_ns: Option<u64>,
    hard_ns: u64,
    soft_ns: u64,
}

impl Watchdog {
    /// Takes a sample. `used_ns` reads the vCPU's processor time, if the guest is live. That costs system calls, which a
    /// kernel with progress is spared.
    pub fn sample(&mut self, now: Progress, timeout_ns: u64, used_ns: impl FnOnce() -> Option<u64>) -> Option<Lockup> {
        let has_moved = now.at != self.last.at;
        let has_progress = now.heartbeat != self.last.heartbeat || now.heartbeat.is_none() && has_moved;
        let used_ns = if has_progress { None } else { used_ns() };
        let step_ns = used_ns.zip(self.used_ns).map(|(now, before)| now.saturating_sub(before).min(MAX_STEP_NS));
        *self = Watchdog {
            last: now,
            used_ns,
            hard_ns: step_ns.filter(|_| !has_moved).map_or(0, |step_ns| self.hard_ns + step_ns),
            soft_ns: step_ns.map_or(0, |step_ns| self.soft_ns + step_ns),
        };
        if self.hard_ns >= timeout_ns {
            Some(Lockup::Hard)
        } else {
            (self.soft_ns / SOFT_FACTOR >= timeout_ns).then_some(Lockup::Soft)
        }
    }

    /// The kernel does not hang now.
    pub fn reset(&mut self) {
        *self = Watchdog::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// The first alarm with a time-out of 1 s, and its sample. `guest` gives safepoints, heartbeat and processor time.
    fn alarm(guest: impl Fn(u64) -> (u64, Option<u64>, Option<u64>)) -> Option<(Lockup, u64)> {
        let mut watchdog = Watchdog::default();
        (0..100_000).find_map(|sample| {
            let (polls, heartbeat, used_ns) = guest(sample);
            let progress = Progress { at: ExecutionPoint::new(1, polls), heartbeat };
            watchdog.sample(progress, 1000 * MS, || used_ns).map(|lockup| (lockup, sample))
        })
    }

    #[test]
    fn a_lockup_is_found_after_its_processor_time() {
        assert_eq!(alarm(|n| (7, Some(7), Some(n * MS))), Some((Lockup::Hard, 1001)));
        assert_eq!(alarm(|n| (7, None, Some(n * MS))), Some((Lockup::Hard, 1001)), "an older kernel");
        assert_eq!(alarm(|n| (n, Some(7), Some(n * MS))), Some((Lockup::Soft, 3001)));
        assert_eq!(alarm(|n| (7, Some(7), Some(n * MS / 50))), Some((Lockup::Hard, 50_001)), "a busy host");
    }

    #[test]
    fn nothing_else_is_a_lockup() {
        assert_eq!(alarm(|n| (n / 900, Some(n / 2900), Some(n * MS))), None, "long work");
        assert_eq!(alarm(|n| (n / 900, None, Some(n * MS))), None, "long work of an older kernel");
        assert_eq!(alarm(|_| (7, Some(7), Some(MS))), None, "a vCPU that does not run");
        assert_eq!(alarm(|n| (7, Some(7), Some(n / 50_000 * 60_000 * MS))), None, "the host's work in a pause");
        assert_eq!(alarm(|_| (7, Some(7), None)), None, "a replay");
    }

    #[test]
    fn the_timeout_grows_with_memory_and_can_be_off() {
        assert_eq!([1 << 29, 8 << 30].map(|bytes| timeout_ns(10, bytes)), [15_000 * MS, 90_000 * MS]);
        assert_eq!([0, u64::MAX].map(|threshold_s| timeout_ns(threshold_s, 1 << 30)), [u64::MAX; 2]);
    }
}
