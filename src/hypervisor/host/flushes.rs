//! Guesses which flush is the last one before the guest waits.
//!
//! Early writes leave with the next outputs, and each batch of them costs the nodes a flush. But a database that commits
//! for several clients needs a while to answer them all. If the writes leave at its last flush, the disks work meanwhile.

use std::time::{Duration, Instant};

/// The least head start for the disks that is worth another batch of entries.
const HEAD_START: Duration = Duration::from_millis(1);

/// The guest's recent flushes. A *burst* is those between two waits.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// The size of this burst, and the time of its newest flush.
    burst: Option<(u32, Instant)>,
    /// The sizes of the last two bursts.
    sizes: [u32; 2],
    /// The guest has run on for [`HEAD_START`] after the last one.
    ran_on: bool,
}

impl Flushes {
    /// The guest flushes. Returns whether its writes should leave now.
    pub fn on_flush(&mut self, now: Instant) -> bool {
        let size = self.burst.map_or(1, |(size, _)| size.saturating_add(1));
        self.burst = Some((size, now));
        // A guess that is too early costs a flush, and one that is too late costs nothing.
        self.ran_on && size == self.sizes[0].max(self.sizes[1])
    }

    /// The guest waits.
    pub fn on_idle(&mut self, now: Instant) {
        if let Some((size, last)) = self.burst.take() {
            (self.sizes, self.ran_on) = ([size, self.sizes[0]], now >= last + HEAD_START);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For bursts of these sizes, the numbers of the flushes at which the writes leave.
    fn guesses<const N: usize>(sizes: [u32; N], runs_on: Duration) -> [Vec<u32>; N] {
        let (mut flushes, now) = (Flushes::default(), Instant::now());
        sizes.map(|size| {
            let guessed = (1..=size).filter(|_| flushes.on_flush(now)).collect();
            flushes.on_idle(now + runs_on);
            guessed
        })
    }

    #[test]
    fn writes_leave_at_the_flush_that_was_the_last_one_before() {
        let expected: [&[u32]; 7] = [&[], &[2], &[], &[], &[2], &[2], &[3]];
        assert_eq!(guesses([2, 2, 0, 1, 2, 3, 3], HEAD_START), expected);
    }

    #[test]
    fn writes_stay_with_answers_that_follow_at_once() {
        assert!(guesses([4; 5], HEAD_START / 2).iter().all(Vec::is_empty));
    }
}
