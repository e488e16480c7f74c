//! The recent times in which one node answered no trial. A link that comes and goes is fast whenever it works, so the
//! durations of the answers do not show it.

use std::collections::VecDeque;

use super::{Outcome, TRIAL_NS};

/// An outage is so many trials in a row without an answer. A lossy link causes single ones.
const LEAST_TRIALS: u32 = 2;
/// Outages recur if so many have ended within this time, ns.
const RECURRING: usize = 3;
const RECENT_NS: u64 = 120_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outage {
    ended_at: u64,
    length_ns: u64,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outages {
    /// The trials that have failed since the last answer, and when the first one began, ns.
    failed: u32,
    began_at: u64,
    /// At most [`RECURRING`], oldest first.
    ended: VecDeque<Outage>,
}

impl Outages {
    pub fn on_outcome(&mut self, now: u64, outcome: Outcome) {
        match outcome {
            Outcome::Unanswered | Outcome::Unconnected => {
                if self.failed == 0 {
                    self.began_at = now.saturating_sub(TRIAL_NS);
                }
                self.failed = self.failed.saturating_add(1);
            }
            Outcome::Answered(..) => {
                if std::mem::take(&mut self.failed) >= LEAST_TRIALS {
                    self.forget_oldest();
                    self.ended.push_back(Outage { ended_at: now, length_ns: now - self.began_at });
                }
            }
            // The node's host answers, so it has restarted, and its link is not at fault.
            Outcome::Refused => self.failed = 0,
        }
    }

    /// Whether the last trial was the first of a possible outage.
    pub fn may_have_begun(&self) -> bool {
        self.failed == 1
    }

    /// Leaves one outage too few for [`recurring_ms`](Self::recurring_ms), so that only a further one counts.
    pub fn forget_oldest(&mut self) {
        if self.ended.len() == RECURRING {
            self.ended.pop_front();
        }
    }

    fn recent_ns(&self, now: u64) -> impl Iterator<Item = u64> {
        self.ended.iter().filter(move |outage| now < outage.ended_at + RECENT_NS).map(|outage| outage.length_ns)
    }

    /// Whether the node has had no outage recently, and has none now.
    pub fn are_absent(&self, now: u64) -> bool {
        self.failed == 0 && self.recent_ns(now).next().is_none()
    }

    /// The median of their lengths, if the outages recur.
    pub fn recurring_ms(&self, now: u64) -> Option<u64> {
        let mut lengths = Vec::from_iter(self.recent_ns(now));
        lengths.sort_unstable();
        (lengths.len() >= RECURRING).then(|| lengths[lengths.len() / 2] / 1_000_000)
    }
}
