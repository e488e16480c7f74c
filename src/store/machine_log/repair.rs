//! Replaces the lost nodes of a log that nobody writes: its machine has ended, or all its hosts are lost. A storage
//! node does this in place of the writer's [`upkeep`](super::upkeep).
//!
//! The node wins no generation, since a host that seems lost may only be cut off. It sets the joint configuration two
//! epochs ahead, and works in the epoch between, which no host can ever hold. So it fences the writer's old epoch, and
//! a writer that returns reads the new one and fences the repair. It appends nothing, and tells no node that an entry
//! is durable: the next recovery decides that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::NodeId;
use super::catalogue::{replacement, usable};
use super::client::{Connections, Event, LogAccess};
use super::configuration::{Configuration, ConfigurationError};
use super::message::{Extent, ReplyBody, Request, RequestBody};
use super::recovery::longest;
use super::renewal::{new_copies, renewed};
use super::snapshots::SnapshotError;
use super::writer::{self, Writer};
use crate::catalogue::{Catalogue, CatalogueError, Known};

/// How long the nodes may take for the next step of a repair.
const PATIENCE: Duration = Duration::from_secs(30);
/// Time between two looks at the snapshots that are being copied.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);

/// Why a log still lacks nodes.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// No node is left to take a lost one's place.
    #[error("no other storage node can take their place")]
    NoOtherNode,
    /// The repair needs a write quorum of the present nodes, and all of the next ones.
    #[error("too few of its other storage nodes answer and have room")]
    TooFew,
    /// A host or another node has changed the configuration.
    #[error("a host or another storage node has taken over")]
    Overtaken,
    /// The nodes that are left cannot keep the log.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
    /// The arbiter cannot be used.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// The snapshots cannot be listed.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
}

/// The nodes of a log that the catalogue has no more.
pub fn lost_nodes(catalogue: &Catalogue, configuration: &Configuration) -> BTreeSet<NodeId> {
    let is_listed = |node: &NodeId| catalogue.nodes.values().any(|record| node.shares_disk(record.log_node));
    configuration.members().map(|member| member.node).filter(|node| !is_listed(node)).collect()
}

impl LogAccess {
    /// Replaces the [lost nodes](lost_nodes) by others, which get the entries and the snapshots, and copies that their
    /// nodes have left by new ones. If a host writes the log after all, it pauses for a moment and completes the change
    /// itself.
    pub async fn repair(&self, known: &Known) -> Result<(), RepairError> {
        known.renew().await?;
        let newest = known.newest();
        let held = newest.catalogue.log(self.log)?;
        let copies = new_copies(&newest.catalogue, self.log, held.members().map(|member| member.node)).await;
        let mut lost = lost_nodes(&newest.catalogue, held);
        lost.extend(copies.keys());
        if lost.is_empty() {
            return Ok(());
        }
        let mut next = renewed(held.next.as_ref().unwrap_or(&held.replicas), &copies);
        if next.members().iter().any(|member| lost.contains(&member.node)) {
            next = replacement(known, &next, &lost).await?.ok_or(RepairError::NoOtherNode)?;
        }
        let own = held.joint(next.clone());
        let needed: BTreeSet<NodeId> =
            own.members().map(|member| member.node).filter(|node| !lost.contains(node)).collect();
        let (usable, _) = usable(&newest.catalogue).await;
        let all_answer = needed.iter().all(|node| usable.iter().any(|member| member.node.shares_disk(*node)));
        if !all_answer || own.durable(|node| needed.contains(&node).then_some(0)).is_none() {
            return Err(RepairError::TooFew);
        }

        let joint = own.joint(next.clone());
        self.replace_configuration(known, held.epoch, joint.clone()).await?;
        let (connections, events) = Connections::new(self.clone());
        let mut repair = Repair { connections, events, own: Arc::new(own), needed };
        let found = timeout(PATIENCE, repair.seal()).await.map_err(|_| RepairError::TooFew)??;
        // No node has heard of a writer if its host was lost before the guest's boot.
        if found.history.newest().is_some() {
            repair.copy(found, self.settings).await?;
        }
        while !self.spread_snapshots(&repair.needed).await?.ok_or(RepairError::TooFew)? {
            sleep(SNAPSHOT_PAUSE).await;
            repair.keep_others_away();
            if known.newest().catalogue.log(self.log)?.epoch != joint.epoch {
                return Err(RepairError::Overtaken);
            }
        }
        self.replace_configuration(known, joint.epoch, joint.only(next)).await
    }

    /// Succeeds only if this very call has replaced the configuration of `epoch`.
    async fn replace_configuration(&self, known: &Known, epoch: u64, next: Configuration) -> Result<(), RepairError> {
        let number = self.log;
        let replaced = known.change(move |new| {
            let mut logs = new.catalogue.logs.values_mut();
            let log = logs.find(|log| log.number == number && log.configuration.epoch == epoch);
            Ok(log.map(|log| log.configuration.clone_from(&next)))
        });
        replaced.await?.ok_or(RepairError::Overtaken)
    }
}

/// A repair under way.
struct Repair {
    connections: Connections,
    events: mpsc::Receiver<Event>,
    /// The joint configuration, in the epoch that the arbiter has skipped.
    own: Arc<Configuration>,
    /// Its nodes that are not lost.
    needed: BTreeSet<NodeId>,
}

impl Repair {
    fn send_seal(&mut self, to: NodeId) {
        self.connections.send(to, Request { token: self.own.token(), body: RequestBody::Seal });
    }

    /// Nodes that get no requests for a log would begin repairs of their own.
    fn keep_others_away(&mut self) {
        self.needed.clone().into_iter().for_each(|node| self.send_seal(node));
    }

    /// Waits for a node's reply, until `deadline` at most, ns.
    async fn next(&mut self, deadline: Option<u64>) -> Result<writer::Input, RepairError> {
        tokio::select! {
            Some(event) = self.events.recv() => match event {
                Event::Reply(_, reply) if reply.token > self.own.token() => Err(RepairError::Overtaken),
                Event::Reply(from, reply) => Ok(writer::Input::Received { from, reply }),
                Event::Connected(node) => Ok(writer::Input::Connected(node)),
                Event::Configuration(_) => Ok(writer::Input::Tick),
            },
            () = self.connections.wait_until(deadline) => Ok(writer::Input::Tick),
        }
    }

    /// Seals all nodes, so that the copy cuts off no log that is newer. Returns the newest one.
    async fn seal(&mut self) -> Result<Extent, RepairError> {
        let (mut sealed, mut witnesses, mut again_at) = (BTreeMap::new(), BTreeSet::new(), 0);
        while sealed.len() < self.needed.len() {
            if again_at <= self.connections.now() {
                again_at = self.connections.now() + self.connections.retry_ns();
                self.keep_others_away();
            }
            if let writer::Input::Received { from, reply } = self.next(Some(again_at)).await?
                && let ReplyBody::Sealed(log) | ReplyBody::SealedWithGap(log) = &reply.body
            {
                witnesses.extend(matches!(reply.body, ReplyBody::Sealed(_)).then_some(from));
                sealed.insert(from, log.clone());
            }
        }
        // The new nodes would vouch for a log that may lack durable entries.
        let is_old = |node| self.own.replicas.members().iter().any(|member| member.node == node);
        if witnesses.into_iter().filter(|node| is_old(*node)).count() < self.own.replicas.read_quorum() {
            return Err(RepairError::TooFew);
        }
        longest(sealed.values()).ok_or(RepairError::TooFew)
    }

    /// Has `log` copied to all nodes.
    async fn copy(&mut self, log: Extent, settings: writer::Settings) -> Result<(), RepairError> {
        let (end, mut writer) = (log.end, Writer::new(self.own.clone(), log, settings));
        let (mut input, mut stored, mut progress_at) = (writer::Input::Start, Vec::new(), self.connections.now());
        loop {
            let (now, mut actions) = (self.connections.now(), Vec::new());
            writer.on(now, input, &mut actions);
            for action in actions {
                if let writer::Action::Send { to, mut request } = action
                    && self.needed.contains(&to)
                {
                    if let RequestBody::Begin { durable, .. } = &mut request.body {
                        *durable = 0;
                    }
                    self.connections.send(to, request);
                }
            }
            let needed = writer.nodes().filter(|node| self.needed.contains(&node.node));
            let stored_now: Vec<Option<u64>> = needed.map(|node| node.stored).collect();
            if stored_now.iter().all(|stored| *stored >= Some(end)) {
                return Ok(());
            } else if stored_now != stored {
                (stored, progress_at) = (stored_now, now);
            } else if Duration::from_nanos(now - progress_at) >= PATIENCE {
                return Err(RepairError::TooFew);
            }
            input = self.next(writer.next_deadline()).await?;
        }
    }
}
