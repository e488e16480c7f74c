//! A node's failure detector, which all its volumes share: a state machine without I/O.
//!
//! A lease lapses whenever a ping of one volume is late. That stops the volume's reads, but does not show that the other
//! node is gone. Removing a member that lives only adds a copy and three changes of the catalogue to the load that made it
//! late. So a node reports a member as silent only if that member has answered for none of its volumes.
//!
//! Silence is measured in the time during which this node ran. A starved node could not have heard an answer, so it
//! blames nobody for the time that it has lost.

use std::collections::BTreeMap;

use super::config::NodeId;

/// A node is suspected after this time without an answer, ns. It equals the lease, so both sides of a partition report it
/// at about the same time.
const SUSPICION_NS: u64 = 1_000_000_000;
/// The longest silence of one volume that other answers excuse, ns.
const MAX_EXCUSED_NS: u64 = 10_000_000_000;
/// A tick that is this late shows that the node did not run, ns.
const STALL_NS: u64 = 100_000_000;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailureDetector {
    /// The last tick of any volume, ns.
    ticked_at: Option<u64>,
    /// The running time at that tick, ns.
    running_ns: u64,
    /// The end of the last stall, ns.
    stalled_until: Option<u64>,
    /// The running time at each node's last answer, ns.
    answered: BTreeMap<NodeId, u64>,
}

/// The members of one chain whose pings are late, each with the running time at which that began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LateMembers(BTreeMap<NodeId, u64>);

impl FailureDetector {
    /// A volume's timer has expired, which was set for at most `period_ns`.
    pub fn on_tick(&mut self, now: u64, period_ns: u64) {
        let before = self.ticked_at.unwrap_or(now);
        let elapsed_ns = now.saturating_sub(before);
        self.ticked_at = Some(now.max(before));
        if elapsed_ns > period_ns + STALL_NS {
            self.running_ns += STALL_NS;
            self.stalled_until = Some(now);
        } else {
            self.running_ns += elapsed_ns;
        }
    }

    /// At the time `at`, a node has answered a ping, or has shown in another way that its answers will come.
    pub fn on_answer(&mut self, at: u64, node: NodeId) {
        let age_ns = self.ticked_at.map_or(0, |ticked_at| ticked_at.saturating_sub(at));
        let answered = self.answered.entry(node).or_default();
        *answered = self.running_ns.saturating_sub(age_ns).max(*answered);
    }

    /// Whether this node has stalled so recently that it may not have read the other nodes' reports yet.
    pub fn is_starved(&self, now: u64) -> bool {
        self.stalled_until.is_some_and(|until| now < until + SUSPICION_NS)
    }

    /// Takes the members of a chain whose pings are late, and keeps those that should be reported.
    pub fn retain_suspects(&self, silent: &mut Vec<NodeId>, late: &mut LateMembers) {
        late.0.retain(|node, _| silent.contains(node));
        silent.retain(|node| {
            let late_since = *late.0.entry(*node).or_insert(self.running_ns);
            let answered = self.answered.get(node).copied().unwrap_or_default();
            self.running_ns >= (answered + SUSPICION_NS).min(late_since + MAX_EXCUSED_NS)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Node 1 answers for another volume at each tick, and node 2 never again. Returns when each is first reported, ms.
    fn reported_after(tick_ms: u64) -> [u64; 2] {
        [1, 2].map(|node| {
            let (mut detector, mut late) = (FailureDetector::default(), LateMembers::default());
            let is_reported = |ms: &u64| {
                detector.on_tick(ms * MS, 50 * MS);
                detector.on_answer(ms * MS, 1);
                let mut silent = vec![1, 2];
                detector.retain_suspects(&mut silent, &mut late);
                silent.contains(&node)
            };
            (0..).step_by(tick_ms as usize).find(is_reported).unwrap()
        })
    }

    #[test]
    fn answers_for_other_volumes_excuse_a_silence_but_not_for_ever() {
        assert_eq!(reported_after(50), [10_000, 1_000]);
    }

    #[test]
    fn a_starved_node_counts_only_the_time_in_which_it_ran_and_still_finds_a_dead_one() {
        assert_eq!(reported_after(2_000), [200_000, 20_000]);
    }
}
