//! Chooses the nodes of a new volume.

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::catalogue::{Catalogue, NodeRecord};
use crate::chain::config::NodeId;
use crate::link::{self, NODE_TIMEOUT};
use crate::wire::{DiskHealth, NodeState};

/// The number of copies, if the user does not name the nodes.
pub const COPIES: usize = 3;

/// The state of a node, and the condition of its disk. `None`: it does not answer.
pub async fn health_of(node: &NodeRecord) -> Option<(NodeState, DiskHealth)> {
    timeout(NODE_TIMEOUT, link::health_of(node)).await.ok()?
}

/// The nodes that do not answer, or whose disk is sick.
pub async fn unreachable(catalogue: &Catalogue) -> Vec<NodeId> {
    let mut asked = JoinSet::new();
    for (node, record) in catalogue.nodes.clone() {
        asked.spawn(async move { (!matches!(health_of(&record).await, Some((_, DiskHealth::Ok)))).then_some(node) });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// The nodes that keep the fewest volumes. Those that are `unreachable` come last.
pub fn least_used(catalogue: &Catalogue, unreachable: &[NodeId]) -> Vec<NodeId> {
    let uses = |node: &NodeId| catalogue.volumes.values().filter(|volume| volume.nodes.contains(node)).count();
    let mut nodes: Vec<NodeId> = catalogue.nodes.keys().copied().collect();
    nodes.sort_by_key(|node| (unreachable.contains(node), uses(node)));
    nodes.truncate(COPIES);
    nodes
}
