//! The newest report of each node, and what the reports say about the links between the nodes.

use std::collections::BTreeMap;

use crate::chain::config::NodeId;
use crate::chain::node::Status;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reports {
    /// Each with the time of its arrival, ns.
    newest: BTreeMap<NodeId, (u64, Status)>,
    /// When the last report came from the node itself, and not through another one, ns.
    direct_at: BTreeMap<NodeId, u64>,
}

impl Reports {
    pub fn on_direct(&mut self, now: u64, node: NodeId, status: Status) {
        self.direct_at.insert(node, now);
        self.on_relayed(now, node, status);
    }

    pub fn on_relayed(&mut self, now: u64, node: NodeId, status: Status) {
        self.newest.insert(node, (now, status));
    }

    /// The newest report of a node, however old.
    pub fn of(&self, node: NodeId) -> Option<&Status> {
        self.newest.get(&node).map(|(_, status)| status)
    }

    /// The same, if it has arrived at `since` or later.
    pub fn since(&self, since: u64, node: NodeId) -> Option<&Status> {
        self.newest.get(&node).filter(|(at, _)| *at >= since).map(|(_, status)| status)
    }

    pub fn all(&self) -> impl Iterator<Item = (NodeId, &Status)> {
        self.newest.iter().map(|(node, (_, status))| (*node, status))
    }

    /// Whether a report has come from the node itself at `since` or later.
    pub fn is_direct(&self, since: u64, node: NodeId) -> bool {
        self.direct_at.get(&node).is_some_and(|at| *at >= since)
    }

    /// Whether `node` says that `other` is silent.
    pub fn misses(&self, node: NodeId, other: NodeId) -> bool {
        self.of(node).is_some_and(|status| status.silent.contains(&other))
    }

    /// Whether the link between two nodes works in both directions, as far as they have said.
    pub fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        !self.misses(one, other) && !self.misses(other, one)
    }

    /// Sets of these nodes in which all are linked with each other (cliques). Every maximal one is among them. Each
    /// has the order of `nodes`.
    pub fn cliques(&self, nodes: &[NodeId]) -> Vec<Vec<NodeId>> {
        /// The search is exponential. Of more nodes, the one with the most broken links is left out without a search.
        const SEARCHED: usize = 12;
        let broken =
            |node: NodeId| nodes.iter().filter(|other| **other != node && !self.are_linked(node, **other)).count();
        let worst = nodes.iter().copied().max_by_key(|node| broken(*node)).filter(|node| broken(*node) > 0);
        let Some(worst) = worst else { return vec![nodes.to_vec()] };
        let only =
            |stays: &dyn Fn(NodeId) -> bool| nodes.iter().copied().filter(|node| stays(*node)).collect::<Vec<_>>();
        let mut cliques = self.cliques(&only(&|node| node != worst));
        if nodes.len() <= SEARCHED {
            cliques.extend(self.cliques(&only(&|node| node == worst || self.are_linked(worst, node))));
        }
        cliques
    }
}
