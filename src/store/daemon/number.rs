//! Finds the number of a node that is started without one.
//!
//! A node with an empty disk at the address of a listed node has lost its data, or they are not mounted. It takes that
//! node's number, and so gets its volumes again. The old disk is refused from then on, so it does this only when other
//! nodes answer that have everything.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::{DaemonError, damage};
use crate::blocks::error::StoreError;
use crate::blocks::open::{BLOCKS, damaged_file};
use crate::blocks::store::{Options, Store};
use crate::catalogue::{Catalogue, Known, NodeRecord};
use crate::chain::config::NodeId;
use crate::chain::node::Standing;
use crate::chain::storage::Version;
use crate::link;
use crate::machine_log;
use crate::wire::NodeState;

/// How long another node may take to tell its state.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The result of [`find`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Number {
    /// The number that the data belong to, or a free one.
    Own(NodeId),
    /// The number of the node whose disk this one replaces.
    Inherited(NodeId),
    /// None yet: the disk of this node is missing, and perhaps no other one has this.
    Withheld(NodeId, Needed),
}

/// What a missing disk may still be needed for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Needed {
    /// The volume with this name.
    Volume(String),
    /// The log of the virtual machine with this name.
    Log(String),
}

impl fmt::Display for Needed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Needed::Volume(name) => write!(f, "no other node answers that has the volume `{name}`"),
            Needed::Log(vm) => write!(f, "too few other nodes answer that have the log of `{vm}`"),
        }
    }
}

/// Finds the number of the node with the directory `data`, and enters it in the catalogue. The caller listens at
/// `address` already, so no other node does.
pub async fn find(known: &Known, data: &Path, [address, nbd, site]: [&str; 3]) -> Result<Number, DaemonError> {
    known.renew().await?;
    let newest = known.newest();
    // A node makes this file only after the catalogue knows it.
    let has_blocks = || std::fs::metadata(data.join(BLOCKS)).is_ok_and(|file| file.len() > 0);
    if newest.number == 0 && has_blocks() {
        return Err(DaemonError::NoCatalogue);
    }
    // It is made with the directory, and the catalogue knows the node by it.
    let log_node = damage::identity(known, data, address).await?;
    let nodes = &newest.catalogue.nodes;
    if let Some((number, _)) = nodes.iter().find(|(_, node)| node.log_node == log_node) {
        return Ok(Number::Own(*number));
    }
    // A node that was removed from the catalogue comes back with the number of its data.
    let earlier = if has_blocks() { number_of_data(data).await? } else { None };
    let replaced = nodes.iter().find(|(_, node)| earlier.is_none() && node.address == address);
    let replaced = replaced.map(|(number, node)| (*number, node.log_node));
    if let Some((number, _)) = replaced
        && let Some(needed) = needed(&newest.catalogue, &states(&newest.catalogue, address).await, number)
    {
        return Ok(Number::Withheld(number, needed));
    }
    let (address, nbd, site) = (address.to_owned(), nbd.to_owned(), site.to_owned());
    let record = NodeRecord { address, nbd, process: 0, log_node, site, archive: None };
    let entered = known.change(move |new| {
        let catalogue = &mut new.catalogue;
        let is_listed = |(number, log_node): &(NodeId, machine_log::NodeId)| {
            catalogue.nodes.get(number).is_some_and(|node| node.log_node == *log_node)
        };
        if let Some((number, _)) = replaced.filter(is_listed) {
            catalogue.nodes.insert(number, record.clone());
            return Ok(Ok(Number::Inherited(number)));
        }
        let free = (1..).find(|number| !catalogue.nodes.contains_key(number));
        let number = earlier.or(free).expect("there are fewer nodes than numbers");
        if catalogue.nodes.contains_key(&number) {
            return Ok(Err(DaemonError::OtherDisk(number)));
        }
        catalogue.nodes.insert(number, record.clone());
        Ok(Ok(Number::Own(number)))
    });
    entered.await?
}

/// The number of the node that these data belong to. `None`: there are none yet.
async fn number_of_data(data: &Path) -> Result<Option<NodeId>, StoreError> {
    let own = data.to_owned();
    // No node has the number of these options, 0. So the store is not opened, and the error names its node.
    match spawn_blocking(move || Store::open(&own, Options::default())).await.expect("opening does not panic") {
        Err(StoreError::OtherNode { found, .. }) => Ok(Some(found.into())),
        Err(error) => {
            Err(damaged_file(&error).map_or(error, |file| damage::refusal(&data.join(file), damage::UNLISTED)))
        }
        Ok(_) => Ok(None),
    }
}

/// The states of the nodes that answer, except at this address.
pub(super) async fn states(catalogue: &Catalogue, own: &str) -> BTreeMap<NodeId, NodeState> {
    let mut asked = JoinSet::new();
    for (number, record) in catalogue.nodes.clone().into_iter().filter(|(_, record)| record.address != own) {
        asked.spawn(async move { Some((number, timeout(ANSWER_TIME, link::state_of(&record)).await.ok()??)) });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// What the disk of `node` may still be needed for, if the others have these states.
pub(super) fn needed(catalogue: &Catalogue, states: &BTreeMap<NodeId, NodeState>, node: NodeId) -> Option<Needed> {
    for (name, volume) in catalogue.volumes.iter().filter(|(_, volume)| volume.nodes.contains(&node)) {
        let complete = volume.chain.members.iter().filter(|member| member.complete);
        let mut copies = complete.filter_map(|member| states.get(&member.node)?.volumes.get(&volume.number));
        // A volume that no client has opened yet has no records.
        let has_it = copies
            .any(|copy| copy.status.last > Version::ZERO || matches!(copy.status.standing, Standing::Complete { .. }));
        if !has_it && !volume.chain.members.is_empty() {
            return Some(Needed::Volume(name.clone()));
        }
    }
    let log_node = catalogue.nodes.get(&node)?.log_node;
    let answers = |member| states.values().any(|state| state.log_node.shares_disk(member)).then_some(0);
    let (vm, _) = catalogue.logs.iter().find(|(_, log)| {
        let is_member = log.configuration.members().any(|member| member.node.shares_disk(log_node));
        is_member && !log.has_ended && log.configuration.durable(answers).is_none()
    })?;
    Some(Needed::Log(vm.clone()))
}
