//! Keeps retention from deleting a snapshot while a command reads it.
//!
//! A pin at the arbiters stops this cluster's retention, also if the repository cannot be locked: with read-only
//! credentials, or during a check. A lock in the repository stops other clusters, and the repository's owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::records::table::Table;
use tokio::sync::Notify;

use super::layout::Backup;
use super::locks;
use crate::schedules::Repository;
use crate::schedules::calendar::now;
use crate::snapshots::Pin;

/// Only its own computer can tell that a process has ended, so a pin also has a time limit.
const MAX_AGE_S: u64 = 7 * 86_400;

/// By the snapshots' names.
fn table(sessions: &Arc<Sessions>) -> Table<String, Vec<Pin>> {
    Table::open(sessions, "backup-pins")
}

fn retain(rows: &mut BTreeMap<String, Vec<Pin>>, stays: impl Fn(&Pin) -> bool) {
    rows.values_mut().for_each(|pins| pins.retain(&stays));
    rows.retain(|_, pins| !pins.is_empty());
}

/// The names of the pinned snapshots. It removes the pins of killed commands.
pub(super) async fn pinned(sessions: &Arc<Sessions>) -> anyhow::Result<BTreeSet<String>> {
    let is_live = |pin: &Pin| !pin.process.is_gone() && now().saturating_sub(pin.since_ms / 1000) < MAX_AGE_S;
    table(sessions).change(|rows| retain(rows, is_live)).await?;
    Ok(table(sessions).read().await?.into_keys().collect())
}

/// Does `work` while the snapshot of this `name` is pinned, if there is a cluster.
pub(super) async fn while_pinned<T>(
    sessions: Option<&Arc<Sessions>>,
    name: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let Some(table) = sessions.map(table) else { return work.await };
    let own = Pin::of_this_process();
    table.change(|rows| rows.entry(name.into()).or_default().push(own.clone())).await?;
    let result = work.await;
    let removed = table.change(|rows| retain(rows, |pin| *pin != own)).await;
    removed.unwrap_or_else(|error| note!("warning: {name} stays pinned: {error:#}"));
    result
}

/// Does `work` while the repository of this backup is locked. Getting the data back matters more than the lock.
pub(super) async fn while_locked<T>(
    repository: &Repository,
    backup: &Backup,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let (repository, id) = (repository.clone(), backup.id().to_owned());
    let (may_begin, (working, ended)) = (Arc::new(Notify::new()), mpsc::channel::<()>());
    let is_locked = may_begin.clone();
    let lock = async {
        let hold = move || {
            locks::while_shared(&repository, &id, || {
                is_locked.notify_one();
                let _ = ended.recv();
            })
        };
        if let Err(error) = on_a_thread(hold).await {
            note!("warning: the repository is read without a lock, so others could delete the backup: {error:#}");
        }
        may_begin.notify_one();
    };
    let work = async {
        let _working = working;
        may_begin.notified().await;
        work.await
    };
    tokio::join!(lock, work).1
}
