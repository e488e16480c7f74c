//! Tells a congested link from a broken one.
//!
//! A ping or its answer cannot pass a record that is partly sent, and a share of a slow link may need seconds for one.
//! The lease lapses meanwhile, but the member stays: removing it would only add a copy to the traffic.

use std::collections::BTreeMap;

use crate::chain::config::NodeId;

/// A link counts as congested for this long after bulk data has arrived, ns.
const AFTER_RECEIVING_NS: u64 = 1_000_000_000;
/// The same after a write that had to wait. The kernel has yet to send its bytes.
const AFTER_SENDING_NS: u64 = 2_000_000_000;
/// Congestion explains no longer silence, ns. The data may be that of other volumes.
const MAX_SILENCE_NS: u64 = 10_000_000_000;

/// Until when a link counts as congested, if bulk data last moved at these times.
pub(super) fn lasts_until(sent_ns: u64, received_ns: u64) -> u64 {
    (sent_ns + AFTER_SENDING_NS).max(received_ns + AFTER_RECEIVING_NS)
}

/// The members of one chain that do not answer in time.
#[derive(Default)]
pub(super) struct Congestion {
    silent_since: BTreeMap<NodeId, u64>,
}

impl Congestion {
    /// Removes those from `silent` whose answers wait behind bulk data.
    pub fn excuse(&mut self, now: u64, silent: &mut Vec<NodeId>, congested_until: impl Fn(NodeId) -> u64) {
        self.silent_since.retain(|node, _| silent.contains(node));
        silent.retain(|&node| {
            let since = *self.silent_since.entry(node).or_insert(now);
            now >= congested_until(node).min(since + MAX_SILENCE_NS)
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
            congestion.excuse(now, &mut silent, |node| {
                if node == 1 { lasts_until(now, 0) } else { lasts_until(0, now - AFTER_RECEIVING_NS) }
            });
            silent
        };
        assert_eq!([reported(100, vec![1, 2]), reported(109, vec![1, 2])], [[2]; 2]);
        assert_eq!(reported(110, vec![1, 2]), [1, 2]);
        assert_eq!([reported(111, vec![2]), reported(112, vec![1, 2])], [[2]; 2]);
    }
}
