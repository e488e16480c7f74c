//! Keeps the node on the writer's own host a spare, as long as that delays entries only a little.
//!
//! That node is lost together with the primary, so an entry is worth more on another one. And its flushes would take
//! the processor from the guest. But it is the nearest, so the time until entries are durable is measured both ways.

use super::Writer;
use crate::machine_log::NodeId;

/// The times of so many batches are a round, of which the median counts.
const ROUND_BATCHES: usize = 32;
/// Without the own node, that may be longer by this part, and by this time.
const TOLERANCE_DIVISOR: u64 = 4;
const TOLERANCE_NS: u64 = 100_000;
/// A trial that fails within so many rounds multiplies the pause before the next one by as many.
const FEW_ROUNDS: u32 = 4;
/// The longest pause, and the longest time without a new comparison, in rounds.
const MAX_ROUNDS: u32 = 256;

/// See the module.
#[derive(Default)]
pub struct OwnNode {
    /// The end of the batch that is being timed, and when it was appended.
    timed: Option<(u64, u64)>,
    times_ns: Vec<u64>,
    /// The end of the round's first batch. A node that lacks it when the round ends would make a trial fail.
    first_end: u64,
    is_on_trial: bool,
    /// The rounds since a trial began or ended.
    rounds: u32,
    pause_rounds: u32,
    /// The median of the last round between trials.
    usual_ns: u64,
}

impl OwnNode {
    /// Call this after each of the writer's events. `own` finds the node.
    pub fn observe(&mut self, now: u64, writer: &mut Writer, own: impl FnOnce() -> Option<NodeId>) {
        let median_ns = self.end_round(now, writer);
        if self.is_on_trial {
            let most_ns = self.usual_ns + self.usual_ns / TOLERANCE_DIVISOR + TOLERANCE_NS;
            if writer.fixed_spare.is_none() || median_ns > Some(most_ns) || self.rounds >= MAX_ROUNDS {
                let pause_rounds = if self.rounds < FEW_ROUNDS {
                    (FEW_ROUNDS * self.pause_rounds).clamp(FEW_ROUNDS, MAX_ROUNDS)
                } else {
                    0
                };
                (*self, writer.fixed_spare) = (OwnNode { pause_rounds, ..OwnNode::default() }, None);
            }
        } else if let Some(median_ns) = median_ns
            && self.rounds >= self.pause_rounds
            && writer.nodes().all(|node| node.stored >= Some(self.first_end))
        {
            writer.fixed_spare = own();
            (self.is_on_trial, self.rounds, self.usual_ns) = (true, 0, median_ns);
        }
    }

    /// Times one batch after the other. Returns the median when a round ends.
    fn end_round(&mut self, now: u64, writer: &Writer) -> Option<u64> {
        let durable = writer.durable?;
        self.times_ns.extend(self.timed.take_if(|(end, _)| *end <= durable).map(|(_, began)| now - began));
        if durable < writer.log.end {
            let (end, _) = self.timed.get_or_insert((writer.log.end, now));
            if self.times_ns.is_empty() {
                self.first_end = *end;
            }
        }
        if self.times_ns.len() < ROUND_BATCHES {
            return None;
        }
        self.rounds = self.rounds.saturating_add(1);
        let median_ns = *self.times_ns.select_nth_unstable(ROUND_BATCHES / 2).1;
        self.times_ns.clear();
        Some(median_ns)
    }
}
