//! Adds a host's storage node to volumes, and takes it out of them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use lockstep_operations::volumes::{COPIES, health_of};
use lockstep_store::catalogue::{Catalogue, NodeRecord, VolumeRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::wire::DiskHealth;
use tokio::task::JoinSet;

use super::record::Arbiters;

/// The address of a node's host.
pub fn address_of(node: &NodeRecord) -> Option<IpAddr> {
    node.address.parse().ok().map(|address: SocketAddr| address.ip())
}

/// The node of the host with this address.
pub fn node_at(catalogue: &Catalogue, address: IpAddr) -> Option<NodeId> {
    catalogue.nodes.iter().find(|(_, node)| address_of(node) == Some(address)).map(|(number, _)| *number)
}

/// The nodes that answer, and the condition of each one's disk.
pub async fn answering(catalogue: &Catalogue) -> BTreeMap<NodeId, DiskHealth> {
    let ask = |(number, node)| async move { Some((number, health_of(&node).await?.1)) };
    JoinSet::from_iter(catalogue.nodes.clone().into_iter().map(ask)).join_all().await.into_iter().flatten().collect()
}

/// The nodes that have the whole volume.
pub fn complete(volume: &VolumeRecord) -> impl Iterator<Item = NodeId> {
    volume.chain.members.iter().filter(|member| member.complete).map(|member| member.node)
}

/// Gives a new node a copy of each volume that has too few, because there were no more nodes.
pub fn add_node(catalogue: &mut Catalogue, new: NodeId) {
    let others: Vec<NodeId> = catalogue.nodes.keys().copied().filter(|node| *node != new).collect();
    for volume in catalogue.volumes.values_mut() {
        // If two hosts join at once, the first one has a place kept for it.
        let missing = others.iter().filter(|node| !volume.nodes.contains(node) && **node < new).count();
        if volume.nodes.len() + missing < COPIES && !volume.nodes.contains(&new) {
            volume.nodes.push(new);
        }
    }
}

/// Takes the next step that moves a volume away from a node, until it has `wanted` copies elsewhere, or as many as
/// the `usable` nodes allow. The first of those are preferred. Returns whether it is done.
pub fn move_away(volume: &mut VolumeRecord, node: NodeId, is_alive: bool, usable: &[NodeId], wanted: usize) -> bool {
    for spare in usable {
        if volume.nodes.iter().filter(|other| **other != node).count() < wanted && !volume.nodes.contains(spare) {
            volume.nodes.push(*spare);
        }
    }
    let has_copy = |other: &NodeId| complete(volume).any(|complete| complete == *other);
    let others: Vec<NodeId> = volume.nodes.iter().copied().filter(|other| usable.contains(other)).collect();
    let is_safe = others.iter().any(has_copy) || !has_copy(&node);
    let is_copied = others.iter().all(has_copy) || complete(volume).next().is_none();
    // A chain that has restarted waits for its dead node, and would copy nothing.
    if is_safe && (is_copied || !is_alive) {
        volume.nodes.retain(|other| *other != node);
        if let Some(chain) = volume.chain.without_disk(node) {
            volume.chain = chain;
        }
    }
    is_safe && is_copied
}

/// Removes the nodes of former members from the catalogue. The logs that they kept get other nodes then.
pub async fn unlist_removed(arbiters: &Arbiters) -> anyhow::Result<()> {
    // In this order, the roster knows the host of each listed node, unless it was removed.
    let known = arbiters.catalogue().await?;
    let roster = arbiters.read().await?.roster;
    // During a change of addresses, the members know the new ones before the arbiters do.
    let is_current = lockstep_transport::roster::known().is_none_or(|known| known.version <= roster.version);
    anyhow::ensure!(is_current, "the roster is changing: finish `lockstep cluster readdress`, or try again");
    let mut nodes = known.newest().catalogue.nodes.clone();
    nodes.retain(|_, node| !roster.machines().any(|(.., address)| address_of(node) == Some(address)));
    let unlisted = known.change(move |new| {
        for (number, node) in &nodes {
            if new
                .catalogue
                .nodes
                .get(number)
                .is_some_and(|it| (it.log_node, &it.address) == (node.log_node, &node.address))
            {
                new.catalogue.remove_node(*number)?;
            }
        }
        Ok(())
    });
    Ok(unlisted.await?)
}
