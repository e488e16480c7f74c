//! Keeps a log in order while its machine runs: old entries are dropped, and nodes that are gone are replaced.
//!
//! The host that writes the log does this. The machine goes on meanwhile.

use super::NodeId;
use super::catalogue::replacement;
use super::client::{Command, LogAccess, LogState};
use super::renewal::{new_copies, renewed};
use super::room::Rooms;
use super::snapshots::SnapshotError;
use crate::catalogue::{Catalogue, Known};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Time between two looks at the snapshots, unless nodes are being replaced.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(10);
/// The same while all nodes are well and the log has grown by few entries.
const QUIET_SNAPSHOT_PAUSE: Duration = Duration::from_secs(60);
const FEW_ENTRIES: u64 = 1000;
/// A node is replaced when it has taken no entries for so long. A host may need some minutes to start again, and then
/// its node lacks little.
const PATIENCE: Duration = Duration::from_secs(600);

/// See the module.
#[derive(Clone)]
pub struct Upkeep {
    pub(super) access: LogAccess,
    pub(super) writer: mpsc::WeakUnboundedSender<Command>,
    pub(super) state: watch::Receiver<LogState>,
}

impl Upkeep {
    /// Works until the log is not written any more. Other nodes are chosen from those in the catalogue.
    pub async fn run(mut self, known: Known) {
        let (mut idle, mut said, mut looked_at) = (IdleNodes::default(), String::new(), Instant::now());
        let (mut end_then, mut start) = (None, None);
        while self.state.changed().await.is_ok() {
            let state = self.state.borrow_and_update().clone();
            let lost = idle.lost(Instant::now(), &state, &known.newest().catalogue);
            let wanted = state.configuration.next.as_ref().unwrap_or(&state.configuration.replicas);
            let silent = state.nodes.iter().filter(|node| node.is_unreachable).map(|node| node.node);
            let next = renewed(wanted, &new_copies(&known.newest().catalogue, self.access.log, silent).await);
            if next != *wanted {
                self.tell(Command::Change(next));
            } else if !lost.is_empty() {
                let text = match replacement(&known, wanted, &lost).await {
                    Ok(Some(next)) => {
                        self.tell(Command::Change(next));
                        "other storage nodes take their place".into()
                    }
                    Ok(None) => "no other storage node can take their place".into(),
                    Err(error) => format!("they cannot be replaced: {error}"),
                };
                // The same may be so for days.
                if text != said {
                    tracing::warn!(log = self.access.log, "storage nodes that keep the log are gone: {text}");
                    said = text;
                }
            }
            let end = state.nodes.iter().filter_map(|node| node.stored).max();
            let is_quiet = end < end_then.map(|then| then + FEW_ENTRIES)
                && state.nodes.iter().all(|node| !node.is_full && !node.is_unreachable);
            let pause = if is_quiet { QUIET_SNAPSHOT_PAUSE } else { SNAPSHOT_PAUSE };
            if state.configuration.next.is_some() || looked_at.elapsed() >= pause {
                (looked_at, end_then) = (Instant::now(), end);
                if state.configuration.next.is_some() || !self.still_starts_at(start, &known).await {
                    start = self.look_at_snapshots().await;
                } else if let Some(Some(start)) = start {
                    // The writer ignores an entry that it does not know to be durable yet.
                    self.tell(Command::Snapshot { start });
                }
            }
        }
    }

    /// [`LogAccess::announce_snapshots`] for the writer's nodes. If each VM read the catalogue of all VMs for that, the
    /// traffic of an idle cluster would be quadratic.
    pub async fn announce_snapshots(&self) -> Result<(), SnapshotError> {
        let configuration = self.state.borrow().configuration.clone();
        self.access.announce_to(&configuration).await
    }

    /// Asks the nodes for their space. It needs no arbiter, and waits little for a silent node.
    pub async fn rooms(&self) -> Rooms {
        let configuration = self.state.borrow().configuration.as_ref().clone();
        Rooms { nodes: self.access.rooms(&configuration).await, configuration }
    }

    /// Has the entries before the oldest snapshot dropped now, because their space is needed.
    pub fn look_at_snapshots_soon(&self) {
        let upkeep = self.clone();
        tokio::spawn(async move { upkeep.look_at_snapshots().await });
    }

    /// Tells the writer what the snapshots cover. Returns the first entry that they need, or `Some(None)` if there is no
    /// snapshot. After an error, the next look may succeed.
    async fn look_at_snapshots(&self) -> Option<Option<u64>> {
        let coverage = self.access.coverage().await.ok()?;
        coverage.start.into_iter().for_each(|start| self.tell(Command::Snapshot { start }));
        coverage.prepared.into_iter().for_each(|epoch| self.tell(Command::Prepared { epoch }));
        Some(coverage.start)
    }

    /// Whether a look would find the same as the last one. Unlike a look, this costs the arbiters no flush.
    async fn still_starts_at(&self, start: Option<Option<u64>>, known: &Known) -> bool {
        start.is_some() && self.access.as_known(known).coverage().await.ok().map(|coverage| coverage.start) == start
    }

    fn tell(&self, command: Command) {
        if let Some(writer) = self.writer.upgrade() {
            // If the writer has ended, there is nothing left to do.
            let _ = writer.send(command);
        }
    }
}

/// Nodes that take no entries, and since when.
#[derive(Default)]
struct IdleNodes(BTreeMap<NodeId, Instant>);

impl IdleNodes {
    /// The nodes that should be replaced: those that are gone for long, and those that the catalogue has no more.
    fn lost(&mut self, now: Instant, state: &LogState, catalogue: &Catalogue) -> BTreeSet<NodeId> {
        let is_idle = |node| {
            let progress = state.nodes.iter().find(|progress| progress.node == node);
            progress.is_none_or(|progress| progress.is_unreachable || progress.is_full)
        };
        if state.configuration.durable(|node| (!is_idle(node)).then_some(0)).is_none() {
            // Perhaps this host is cut off. Without a quorum, nothing can be replaced anyway.
            self.0.clear();
            return BTreeSet::new();
        }
        self.0.retain(|node, _| is_idle(*node));
        let is_listed = |node| catalogue.nodes.values().any(|record| record.log_node.shares_disk(node));
        let wanted = state.configuration.next.as_ref().unwrap_or(&state.configuration.replicas);
        let nodes = wanted.members().iter().map(|member| member.node).filter(|node| is_idle(*node));
        nodes.filter(|node| !is_listed(*node) || now >= *self.0.entry(*node).or_insert(now) + PATIENCE).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::NodeRecord;
    use crate::machine_log::configuration::{Configuration, Member, Replicas};
    use crate::machine_log::writer::NodeProgress;
    use std::sync::Arc;

    const NONE: [u64; 0] = [];

    #[test]
    fn a_node_is_replaced_when_it_is_gone_for_long_or_for_good() {
        let member = |node| Member { node: NodeId(node), site: String::new() };
        let configuration = Arc::new(Configuration::first(Replicas::new([1, 2, 3].map(member).into(), 2).unwrap()));
        let mut catalogue = Catalogue::default();
        for node in [1, 2, 3] {
            let (address, nbd, site, archive) = Default::default();
            let record = NodeRecord { address, nbd, process: 0, log_node: NodeId(node), site, archive };
            catalogue.nodes.insert(node, record);
        }
        let state = |idle: &[u64]| {
            let progress = |node| {
                let is_unreachable = idle.contains(&node);
                NodeProgress { node: NodeId(node), stored: Some(0), is_full: false, is_unreachable }
            };
            let (configuration, nodes) = (configuration.clone(), [1, 2, 3].map(progress).into());
            LogState { configuration, durable: Some(0), end: 0, nodes }
        };
        let (begun, mut nodes) = (Instant::now(), IdleNodes::default());
        let mut lost = |seconds, idle: &[u64], catalogue: &Catalogue| {
            let lost = nodes.lost(begun + Duration::from_secs(seconds), &state(idle), catalogue);
            lost.into_iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(lost(0, &[3], &catalogue), NONE);
        assert_eq!(lost(599, &[3], &catalogue), NONE);
        assert_eq!(lost(600, &[3], &catalogue), [3]);
        assert_eq!(lost(601, &[], &catalogue), NONE, "it is back");
        assert_eq!(lost(602, &[2], &catalogue), NONE);
        assert_eq!(lost(700, &[1, 2, 3], &catalogue), NONE, "this host was cut off");
        assert_eq!(lost(1300, &[2], &catalogue), NONE);
        catalogue.nodes.remove(&2);
        assert_eq!(lost(1301, &[2], &catalogue), [2], "nobody expects it back");
    }
}
