//! Finds the storage nodes that are still catching up with a machine log. A node's log has no holes, so such a node
//! counts in no quorum. But spares are always a little behind, and one status may show them just before a large batch.
//! So a node that seems far behind is watched until it has what was durable at first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockstep_cluster::state::View;
use lockstep_cluster::state::replica_status::{Figures, status_of};
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::status::{LogNodeStatus, LogStatus, Status};
use lockstep_os::task;
use lockstep_store::chain::config::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// How long a node is watched. A replica renews the figures of its log once a second.
const WATCH_TIME: Duration = Duration::from_secs(3);

/// The time between two questions to a replica.
const PAUSE: Duration = Duration::from_millis(100);

/// The nodes that answer and have room, but lack some of the first `entries`.
fn lacking(log: &LogStatus, entries: u64) -> BTreeSet<NodeId> {
    let lacks = |node: &&LogNodeStatus| node.is_reachable && !node.is_full && node.entries.unwrap_or(0) < entries;
    log.nodes.iter().filter(lacks).filter_map(|node| node.node).collect()
}

/// The nodes that are behind in the status `first`, and do not catch up within `time`. `ask` gets a later status.
pub(super) async fn behind<F: Future<Output = Option<Status>>>(
    first: &Status,
    time: Duration,
    mut ask: impl FnMut() -> F,
) -> BTreeSet<NodeId> {
    // Just after a change of the log's configuration, no node has said what it has.
    let is_known = |log: &&LogStatus| log.nodes.iter().any(|node| node.entries.is_some());
    let Some(log) = first.machine_log.as_ref().filter(is_known) else { return BTreeSet::new() };
    let of_one_second = first.log_kinds.iter().map(|kind| kind.entries_per_s).fold(0, u64::saturating_add);
    let (mut behind, began) = (lacking(log, log.durable_entries.saturating_sub(of_one_second)), Instant::now());
    while !behind.is_empty() && began.elapsed() < time {
        sleep(PAUSE).await;
        if let Some(later) = ask().await.and_then(|status| status.machine_log) {
            let has_it = |node: &&LogNodeStatus| node.entries >= Some(log.durable_entries);
            for node in later.nodes.iter().filter(has_it).filter_map(|node| node.node) {
                behind.remove(&node);
            }
        }
    }
    behind
}

/// The lagging log nodes for each VM in `view`. `figures` has a first status of each, and `timeout` limits every later
/// question.
pub(super) async fn watch(view: &View, figures: &Figures, timeout: Duration) -> BTreeMap<String, BTreeSet<NodeId>> {
    let mut watching = JoinSet::new();
    for (name, vm) in &view.vms {
        let Some((runner, first)) = vm.runner().and_then(|it| Some((it, status_of(figures, it)?))) else { continue };
        let (name, address, first) = (name.clone(), runner.control.clone(), first.clone());
        watching.spawn(task::any(async move {
            let ask = || async { Port::of(&name, &address).status(timeout).await.ok() };
            let nodes = behind(&first, WATCH_TIME, ask).await;
            (name, nodes)
        }));
    }
    watching.join_all().await.into_iter().collect()
}
