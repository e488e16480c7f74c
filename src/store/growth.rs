//! Which volumes grow by themselves, and how much room their nodes have for that.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::catalogue::{Catalogue, VolumeRecord};
use crate::chain::config::NodeId;
use crate::link;

/// The size with which a volume starts if nobody names one. So a smaller one was given its size, and never grows.
pub const INITIAL_BYTES: u64 = 10 << 30;
/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes that the fullest node in a volume's chain can still take, beside its reserve. `None`: no node answers.
pub async fn room(catalogue: &Catalogue, volume: &VolumeRecord) -> Option<u64> {
    room_on(catalogue, volume.chain.members.iter().map(|member| member.node).collect()).await
}

/// The same for these nodes.
pub async fn room_on(catalogue: &Catalogue, nodes: Vec<NodeId>) -> Option<u64> {
    let mut asked = JoinSet::new();
    for node in nodes.iter().filter_map(|node| catalogue.nodes.get(node).cloned()) {
        asked.spawn(async move { timeout(TIMEOUT, link::room(&node)).await.ok()? });
    }
    asked.join_all().await.into_iter().flatten().min()
}
