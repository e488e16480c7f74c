//! Finds the nodes that have begun a new copy of a log, because a flush of the old one has failed.
//!
//! The new copy has promised nothing, so it has another identity, and replaces the old one as any other node would.

use std::collections::BTreeMap;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::NodeId;
use super::catalogue::ANSWER_TIME;
use super::configuration::Replicas;
use crate::catalogue::Catalogue;
use crate::link;

/// Asks these members of a log. Returns those that have left their copy, each with the identity of its new one.
pub(super) async fn new_copies(
    catalogue: &Catalogue,
    log: u64,
    members: impl Iterator<Item = NodeId>,
) -> BTreeMap<NodeId, NodeId> {
    let mut asked = JoinSet::new();
    for member in members {
        let record = catalogue.nodes.values().find(|record| member.shares_disk(record.log_node));
        let Some(address) = record.map(|record| record.address.clone()) else { continue };
        asked.spawn(async move {
            let copy = *timeout(ANSWER_TIME, link::new_copies(address)).await.ok()??.get(&log)?;
            // Another disk may have this address now.
            (copy != member && copy.shares_disk(member)).then_some((member, copy))
        });
    }
    let mut found = BTreeMap::new();
    while let Some(answer) = asked.join_next().await {
        found.extend(answer.ok().flatten());
    }
    found
}

/// These nodes with the new copies in place of the old ones.
pub(super) fn renewed(replicas: &Replicas, copies: &BTreeMap<NodeId, NodeId>) -> Replicas {
    copies.values().fold(replicas.clone(), |replicas, copy| replicas.with_copy(*copy))
}
