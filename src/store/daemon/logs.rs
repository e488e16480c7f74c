//! Finds the machine logs on this node that have lost a node or a copy and have no writer, and has them
//! [repaired](crate::machine_log::repair). Removes the copies that new ones have replaced, and the snapshots of volumes
//! that ended logs have left.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Shared;
use crate::log_snapshots;
use crate::machine_log::client::LogAccess;
use crate::machine_log::repair::lost_nodes;
use crate::machine_log::writer::Settings;

/// Time between two looks at the catalogue.
const PAUSE: Duration = Duration::from_secs(2);
/// A log without a request for so long has no writer, which asks every 5 s what a node has.
const SILENCE: Duration = Duration::from_secs(10);
/// The longest time between two looks for old copies.
const REMOVAL_PAUSE: Duration = Duration::from_secs(60);
/// How long the snapshots of an ended log stay. Its backup may still replay its last entries.
const ENDED_PAUSE: Duration = log_snapshots::READ_TIMEOUT.saturating_add(PAUSE);

/// Repairs one log at a time, for ever.
pub(super) async fn repair(shared: Arc<Shared>) {
    let (known, me) = (&shared.known, shared.logs.identity());
    let mut said = BTreeMap::new();
    loop {
        sleep(PAUSE).await;
        let (newest, copies) = (known.newest(), shared.logs.new_copies());
        said.retain(|vm, _| newest.catalogue.logs.contains_key(vm));
        for (vm, log) in &newest.catalogue.logs {
            let is_old = |copy: &_| !log.configuration.has_renewed(*copy);
            let is_due = log.configuration.members().any(|member| member.node.shares_disk(me))
                && (copies.get(&log.number).is_some_and(is_old)
                    || !lost_nodes(&newest.catalogue, &log.configuration).is_empty())
                && shared.logs.silence(log.number) >= SILENCE;
            let Some(access) = LogAccess::open(known, vm, Settings::default()).filter(|_| is_due) else { continue };
            match access.repair(known).await.map_err(|error| error.to_string()) {
                Ok(()) => {
                    tracing::info!("the log of `{vm}` has other storage nodes in place of lost ones");
                    said.remove(vm);
                }
                // The same may be so for days.
                Err(why) if said.get(vm) == Some(&why) => {}
                Err(why) => {
                    tracing::warn!("storage nodes that keep the log of `{vm}` are gone: {why}");
                    said.insert(vm.clone(), why);
                }
            }
        }
    }
}

/// Removes each copy that this node has left, once its log does not count on it any more. For ever.
pub(super) async fn remove_old_copies(shared: Arc<Shared>) {
    let (mut changes, mut done) = (shared.known.changes(), BTreeMap::new());
    loop {
        let newest = changes.borrow_and_update().clone();
        for (log, copy) in shared.logs.new_copies() {
            if done.get(&log) == Some(&copy) || !newest.catalogue.log(log).is_ok_and(|it| it.has_renewed(copy)) {
                continue;
            }
            match shared.logs.remove_old_copies(log, copy).await {
                Ok(()) => drop(done.insert(log, copy)),
                Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "an old copy of a log stays"),
            }
        }
        // After a start, the copies are opened later than the catalogue is read.
        let _ = timeout(REMOVAL_PAUSE, changes.changed()).await;
    }
}

/// Deletes the [snapshots](log_snapshots) to which no log can refer any more, of the volumes whose head this node is.
/// For ever.
pub(super) async fn delete_left_snapshots(shared: Arc<Shared>) {
    let mut changes = shared.known.changes();
    loop {
        let (newest, mut left) = (changes.borrow_and_update().clone(), Vec::new());
        for volume in newest.catalogue.volumes.values().filter(|volume| volume.chain.head() == Some(shared.me)) {
            let is_left = |log| Some(log) != log_snapshots::referring_log(&newest.catalogue, volume);
            left.extend(log_snapshots::listed(volume).filter(|name| is_left(name.log)).map(|it| (volume.number, it)));
        }
        if left.is_empty() {
            changes.changed().await.expect("this node has the sender");
            continue;
        }
        sleep(ENDED_PAUSE).await;
        for (volume, name) in left {
            if let Err(error) = log_snapshots::delete(&shared.known, volume, name).await {
                tracing::debug!(%error, "the snapshot `{name}` of a volume is not deleted yet");
            }
        }
    }
}
