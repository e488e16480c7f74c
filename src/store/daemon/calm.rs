//! Tells when a volume is *calm*: its chain is whole, its nodes hear each other, and no client writes. Then no time
//! limit is about to end, and a node needs to look at its clock only when it pings.

use std::collections::BTreeMap;

use crate::chain::config::{Config, NodeId};
use crate::chain::node::{Standing, Status};

/// A node that is not heard for this long ends the calm, ns. It counts as silent only after a second.
const LATE_NS: u64 = 500_000_000;
/// The calm begins after so many ticks without a reason against it.
const TICKS: u32 = 20;

/// See the module.
#[derive(Default)]
pub(super) struct Calm {
    /// When each node last answered a ping, and when it last reported, ns.
    answered: BTreeMap<NodeId, u64>,
    reported: BTreeMap<NodeId, u64>,
    ticks: u32,
}

impl Calm {
    pub fn holds(&self) -> bool {
        self.ticks >= TICKS
    }

    pub fn end(&mut self) {
        self.ticks = 0;
    }

    pub fn on_pong(&mut self, now: u64, node: NodeId) {
        self.answered.insert(node, now);
    }

    pub fn on_status(&mut self, now: u64, node: NodeId, status: &Status, chain: &Config) {
        self.reported.insert(node, now);
        let is_complete = matches!(status.standing, Standing::Complete { .. }) && status.epoch == chain.epoch;
        if !is_complete || status.is_full || !status.silent.is_empty() {
            self.end();
        }
    }

    /// `nodes` shall keep the volume.
    pub fn on_tick(&mut self, now: u64, me: NodeId, nodes: &[NodeId], chain: &Config) {
        let is_heard = |node: &NodeId| {
            [&self.answered, &self.reported].iter().all(|heard| heard.get(node).is_some_and(|at| now < at + LATE_NS))
        };
        let is_well = chain.copies() == nodes.len() && nodes.iter().filter(|node| **node != me).all(is_heard);
        self.ticks = if is_well { self.ticks.saturating_add(1) } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::config::Member;
    use crate::chain::storage::Version;

    #[test]
    fn the_calm_ends_before_a_node_is_silent_and_when_another_one_misses_it() {
        let members = [1, 2].map(|node| Member { node, since: 1, complete: true }).into();
        let chain = Config { epoch: 1, members, blocks: 0 };
        let (standing, last, committed) = (Standing::Complete { since: 1 }, Version::ZERO, Version::ZERO);
        let well = Status { epoch: 1, standing, last, committed, generation: 0, is_full: false, silent: Vec::new() };
        let calm = || {
            let mut calm = Calm::default();
            calm.on_pong(0, 2);
            calm.on_status(0, 2, &well, &chain);
            (0..TICKS).for_each(|_| calm.on_tick(0, 1, &[1, 2], &chain));
            assert!(calm.holds());
            calm
        };
        let mut without_pongs = calm();
        without_pongs.on_status(LATE_NS, 2, &well, &chain);
        without_pongs.on_tick(LATE_NS, 1, &[1, 2], &chain);
        assert!(!without_pongs.holds());
        let mut missed = calm();
        missed.on_status(0, 2, &Status { silent: vec![1], ..well.clone() }, &chain);
        assert!(!missed.holds());
    }
}
