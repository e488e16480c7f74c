//! Tells a congested link from a broken one.
//!
//! A ping or its answer cannot pass a record that is partly sent, and a share of a slow link may need seconds for one.
//! The lease lapses meanwhile, but the member stays: removing it would only add a copy to the traffic.

use std::collections::BTreeMap;

use crate::chain::config::NodeId;

/// A link on which no bulk data has moved for this long is not congested, ns. It equals the lease, so both sides
/// of a partition still report it at about the same time.
const STILL_NS: u64 = 1_000_000_000;
/// The longest silence that congestion excuses, ns. The data may be that of other volumes.
const MAX_SILENCE_NS: u64 = 10_000_000_000;

/// The members of one chain that do not answer in time.
#[derive(Default)]
pub(super) struct Congestion {
    silent_since: BTreeMap<NodeId, u64>,
}

impl Congestion {
    /// Removes those from `silent` whose answers wait behind bulk data. `progress_ns`: when such data last moved to or
    /// from a node.
    pub fn excuse(&mut self, now: u64, silent: &mut Vec<NodeId>, progress_ns: impl Fn(NodeId) -> u64) {
        self.silent_since.retain(|node, _| silent.contains(node));
        silent.retain(|&node| {
            let since = *self.silent_since.entry(node).or_insert(now);
            now >= (progress_ns(node) + STILL_NS).min(since + MAX_SILENCE_NS)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_moving_data_excuses_a_silence_and_not_for_ever() {
        let mut congestion = Congestion::default();
        let mut reported = |seconds: u64, mut silent: Vec<NodeId>| {
            let now = seconds * 1_000_000_000;
            congestion.excuse(now, &mut silent, |node| if node == 1 { now } else { now - STILL_NS });
            silent
        };
        assert_eq!([reported(100, vec![1, 2]), reported(109, vec![1, 2])], [[2]; 2]);
        assert_eq!(reported(110, vec![1, 2]), [1, 2]);
        assert_eq!([reported(111, vec![2]), reported(112, vec![1, 2])], [[2]; 2]);
    }
}
