//! Finds the copies of volumes that wait for an operator because a disk has gone back in time, and chooses between them.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_store::catalogue::{Catalogue, Known, VolumeRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::lineage::{Choice, Doubt, Lineage};
use lockstep_store::chain::node::{Standing, Status};
use lockstep_store::client::ChainVolume;
use lockstep_store::link;
use lockstep_store::wire::{CopyState, NodeState};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{NODE_TIMEOUT, delete, wait_for_chain};

/// What the storage nodes that answer say about their copies.
#[derive(Clone, Debug, Default)]
pub struct Copies(pub(crate) BTreeMap<NodeId, (NodeState, BTreeMap<u64, CopyState>)>);

/// A copy that waits for an operator. Its text says what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Dispute {
    volume: String,
    node: NodeId,
    /// The machine of that node.
    machine: Option<String>,
    /// Whether the node is known not to have been copying.
    is_whole: bool,
    #[serde(flatten)]
    cause: Cause,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "cause", rename_all = "lowercase")]
enum Cause {
    /// The volume has gone on from an older copy, and is on the node `head` now.
    Diverged { own_changes: u64, other_changes: u64, head: NodeId },
    /// The volume waits. The node `newer` answers, and has a newer copy that the catalogue does not count on.
    Outdated { missing_changes: u64, newer: Option<NodeId>, has_other_nodes: bool },
}

impl Dispute {
    /// Whether the volume answers no request because of it.
    pub fn stops_volume(&self) -> bool {
        matches!(self.cause, Cause::Outdated { .. })
    }
}

impl fmt::Display for Dispute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Dispute { volume, node, machine, is_whole, cause } = self;
        let place = machine.as_ref().map_or_else(|| format!("node {node}"), |name| format!("{name} (node {node})"));
        let place = if *is_whole { place } else { format!("{place}, which may be incomplete,") };
        let choose = |chosen: &NodeId| {
            format!(
                "lockstep volume choose {volume} {chosen}{}",
                if chosen == node && !is_whole { " --force" } else { "" }
            )
        };
        match cause {
            Cause::Diverged { own_changes, other_changes, head } => write!(
                f,
                "it has gone on from an older copy, and lacks flushed writes that the copy on {place} has. That copy has \
                 {own_changes} changes of its own, and the running one {other_changes}. To return to it, stop the \
                 volume's VM and run `{}`. To give it up: {}",
                choose(node),
                choose(head)
            ),
            Cause::Outdated { missing_changes, newer, has_other_nodes } => {
                let lack = match missing_changes {
                    0 => "may lack flushed changes".into(),
                    _ => format!("lacks {missing_changes} or more flushed changes"),
                };
                write!(f, "it waits, because the copy on {place} {lack}. Was that disk restored from an image? ")?;
                match newer {
                    Some(newer) => write!(f, "To go on from the newer copy of node {newer}: {}", choose(newer)),
                    None if !has_other_nodes => write!(f, "There is no other copy. To go on: {}", choose(node)),
                    None => write!(f, "Start the volume's other hosts. To give those changes up: {}", choose(node)),
                }
            }
        }
    }
}

impl Copies {
    /// Asks all nodes.
    pub async fn ask(catalogue: &Catalogue) -> Self {
        let ask =
            |(number, node)| async move { Some((number, timeout(NODE_TIMEOUT, link::copies(&node)).await.ok()??)) };
        let asked = JoinSet::from_iter(catalogue.nodes.clone().into_iter().map(ask));
        Copies(asked.join_all().await.into_iter().flatten().collect())
    }

    fn status(&self, volume: &VolumeRecord, node: NodeId) -> Option<&Status> {
        Some(&self.0.get(&node)?.0.volumes.get(&volume.number)?.status)
    }

    fn of(&self, volume: &VolumeRecord) -> impl Iterator<Item = (NodeId, &Lineage, Option<Doubt>)> {
        self.0.iter().filter_map(|(node, (_, copies))| {
            let copy = copies.get(&volume.number)?;
            Some((*node, copy.lineage.as_ref()?, copy.doubt))
        })
    }

    /// The disputes about a volume. `machine` names the machine of a node.
    pub fn disputes(
        &self,
        name: &str,
        volume: &VolumeRecord,
        machine: impl Fn(NodeId) -> Option<String>,
    ) -> Vec<Dispute> {
        let disputes = self.of(volume).filter_map(|(node, own, doubt)| {
            let cause = match doubt? {
                Doubt::Diverged { own, chain } => {
                    Cause::Diverged { own_changes: own, other_changes: chain, head: volume.chain.head()? }
                }
                Doubt::Outdated(missing_changes) => {
                    let newer = self.of(volume).filter(|(_, other, _)| other.is_whole && other.confirmed > own.last);
                    let newer = newer.max_by_key(|(_, other, _)| other.last).map(|(node, ..)| node);
                    Cause::Outdated { missing_changes, newer, has_other_nodes: volume.nodes.len() > 1 }
                }
            };
            Some(Dispute { volume: name.into(), node, machine: machine(node), is_whole: own.is_whole, cause })
        });
        disputes.collect()
    }
}

/// Lets a volume go on from the copy of `node`. The copies of the other nodes that answer are overwritten. With `force`,
/// also if a VM uses the volume, or that copy may be incomplete.
pub async fn choose(arbiter: &ArbiterUri, known: &Known, name: &str, node: NodeId, force: bool) -> anyhow::Result<()> {
    let newest = known.newest();
    let (catalogue, volume) = (&newest.catalogue, newest.catalogue.volume(name)?);
    ensure!(volume.nodes.contains(&node), "node {node} does not keep `{name}` (lockstep volume status {name})");
    let copies = Copies::ask(catalogue).await;
    ensure!(
        !copies.disputes(name, volume, |_| None).is_empty(),
        "there is nothing to choose: no node that answers has another history of `{name}`, or too old a copy"
    );
    let chosen = copies.of(volume).find(|(other, ..)| *other == node).zip(copies.status(volume, node));
    let ((_, lineage, _), status) = chosen.with_context(|| format!("node {node} does not answer"))?;
    let serves = |node| copies.status(volume, node).is_some_and(|it| matches!(it.standing, Standing::Complete { .. }));
    let switches = !serves(node);
    if switches && !force {
        ensure!(
            lineage.is_whole,
            "node {node} may have been copying `{name}`, and then has a mix of old and new blocks. To use it anyway, \
             add --force"
        );
        if volume.nodes.iter().any(|node| serves(*node)) {
            delete::check_unused(arbiter, catalogue, name).await?;
        }
    }

    let epoch = copies.of(volume).map(|(_, lineage, _)| lineage.epoch).fold(volume.chain.epoch, u64::max) + 1;
    let overruled = copies.of(volume).map(|(other, ..)| other).filter(|other| *other != node).collect();
    let (choice, copy) = (Choice { epoch, overruled }, (node, lineage.blocks, status.generation));
    let (own_name, seen) = (name.to_owned(), volume.chain.clone());
    let changed = known.change(move |new| match new.catalogue.volume(&own_name)?.chain == seen {
        true if switches => Ok(Some(Some(new.catalogue.choose_copy(&own_name, copy, choice.clone())?))),
        true => new.catalogue.choose_chain(&own_name, choice.clone()).map(|()| Some(None)),
        false => Ok(None),
    });
    let Some(claim) = changed.await? else {
        bail!("the chain of `{name}` has changed meanwhile: look again (lockstep volume status {name})")
    };
    if claim.is_some() {
        // From now on, the nodes refuse the machine that had it.
        let opened = ChainVolume::open(known.clone(), volume.number, claim).await;
        // The VM may have booted anew already.
        if let Some(error) = opened.err().filter(|error| error.kind() != std::io::ErrorKind::PermissionDenied) {
            return Err(error).with_context(|| format!("node {node} is chosen, but does not start `{name}`"));
        }
    }
    note!("`{name}` goes on from the copy of node {node}");
    wait_for_chain(known, name).await
}
