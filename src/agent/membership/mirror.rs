//! A copy of the records for a cluster with one arbiter, which is what two hosts have.
//!
//! If that arbiter's host is restored from an image, the records go back with its disk, while the VMs on the other host
//! have gone on. So the other machines mirror the records, and the arbiter's daemon asks them for newer ones before it
//! starts the arbiter.
//!
//! A mirror is a client with a watch, so it may lack the last milliseconds. It has no vote, and delays no change.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs;
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_ensemble::tree::path;
use lockstep_hypervisor::files::replace;
use lockstep_transport::roster::{self, Roster};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use zookeeper_client as zk;

use super::local::DATA;

/// The file in [`DATA`] that has the mirror while the arbiter is away, so that it outlasts a restart of the daemon.
const FILE: &str = "mirror.json";
/// Pause after a session has failed.
const PAUSE: Duration = Duration::from_millis(100);

/// The persistent nodes of the arbiter.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Records {
    /// The ID of their cluster.
    pub cluster: String,
    /// The number of the newest change that they show.
    pub zxid: i64,
    /// The data and the version of each node, by path.
    pub nodes: BTreeMap<String, (Vec<u8>, i32)>,
}

/// A node's path, and what the arbiter has there.
type Read = (String, Option<(Vec<u8>, zk::Stat)>);

impl Records {
    fn apply(&mut self, reads: Vec<Read>) {
        for (path, node) in reads {
            self.zxid = node.iter().map(|(_, stat)| stat.mzxid.max(stat.pzxid)).fold(self.zxid, i64::max);
            match node.filter(|(_, stat)| stat.ephemeral_owner == 0) {
                Some((data, stat)) => self.nodes.insert(path, (data, stat.version)),
                None => self.nodes.remove(&path),
            };
        }
    }
}

/// This machine's mirror. Clones share it.
#[derive(Clone, Default)]
pub struct Mirror(Arc<Mutex<Option<Records>>>);

impl Mirror {
    /// The mirror that an earlier daemon has left, if there is one.
    pub fn load() -> Self {
        Mirror(Arc::new(Mutex::new(fs::read(file()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()))))
    }

    fn records(&self) -> MutexGuard<'_, Option<Records>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The records, if they show the change with this number or a later one.
    pub fn since(&self, zxid: i64) -> Option<Records> {
        self.records().as_ref().filter(|records| records.zxid >= zxid).cloned()
    }

    /// Mirrors the records whenever the cluster's only arbiter is on another machine than the member with this ID.
    pub async fn keep(&self, sessions: &Sessions, id: &str) -> Infallible {
        let mut rosters = roster::changes();
        let is_needed = |roster: &Option<Arc<Roster>>| {
            roster.as_deref().and_then(sole_arbiter).is_some_and(|(owner, ..)| owner != id)
        };
        loop {
            if is_needed(&rosters.borrow_and_update()) {
                tokio::select! {
                    never = self.follow(sessions) => match never {},
                    () = rosters.wait_for(|roster| !is_needed(roster)).map(drop) => {}
                }
            }
            if self.records().take().is_some() {
                remove_file().await;
            }
            rosters.wait_for(is_needed).map(drop).await;
        }
    }

    async fn follow(&self, sessions: &Sessions) -> Infallible {
        loop {
            let (_, session) = sessions.any(None).await;
            tokio::select! {
                Err(error) = self.follow_through(&session, sessions.root()) => {
                    tracing::debug!(%error, "the records are not mirrored now");
                }
                () = session.gone() => {}
            }
            if let Err(error) = self.store().await {
                tracing::warn!("the mirror of the cluster's records is only in memory: {error:#}");
            }
            sleep(PAUSE).await;
        }
    }

    async fn follow_through(&self, session: &Session, root: &str) -> Result<Infallible, zk::Error> {
        // The watch comes first, so that it reports the changes during the read.
        let mut watcher = session.client.watch(root, zk::AddWatchMode::PersistentRecursive).await?;
        let mut all = Records { cluster: roster::current().unwrap_or_default().cluster.clone(), ..Records::default() };
        all.apply(read(session, list(session, root).await?).await?);
        *self.records() = Some(all);
        remove_file().await;
        loop {
            let mut events = vec![watcher.changed().await];
            while events.iter().all(|event| event.event_type != zk::EventType::Session)
                && let Some(event) = watcher.changed().now_or_never()
            {
                events.push(event);
            }
            let mut paths = BTreeSet::new();
            for event in events {
                match event.event_type {
                    zk::EventType::Session => return Err(zk::Error::ConnectionLoss),
                    // Only its parent shows when a node was deleted.
                    zk::EventType::NodeDeleted => paths.extend(path::parent(&event.path).map(str::to_owned)),
                    _ => {}
                }
                paths.insert(event.path);
            }
            let reads = read(session, paths).await?;
            self.records().get_or_insert_default().apply(reads);
        }
    }

    async fn store(&self) -> anyhow::Result<()> {
        let Some(bytes) = self.records().as_ref().map(serde_json::to_vec).transpose()? else { return Ok(()) };
        spawn_blocking(move || replace(&file(), |mut file| Ok(file.write_all(&bytes)?))).await?
    }
}

fn file() -> PathBuf {
    Path::new(DATA).join(FILE)
}

async fn remove_file() {
    // A file that stays is older than the arbiter's records, and so is not used.
    let _ = tokio::fs::remove_file(file()).await;
}

/// The paths of `root`, and of all nodes below it.
async fn list(session: &Session, root: &str) -> Result<BTreeSet<String>, zk::Error> {
    let (mut all, mut level) = (BTreeSet::new(), vec![root.to_owned()]);
    while !level.is_empty() {
        let listed = join_all(level.iter().map(|parent| session.client.list_children(parent))).await;
        for (parent, children) in std::mem::take(&mut level).into_iter().zip(listed) {
            level.extend(unless_gone(children)?.into_iter().flatten().map(|child| format!("{parent}/{child}")));
            all.insert(parent);
        }
    }
    Ok(all)
}

async fn read(session: &Session, paths: BTreeSet<String>) -> Result<Vec<Read>, zk::Error> {
    let nodes = join_all(paths.iter().map(|path| session.client.get_data(path))).await;
    paths.into_iter().zip(nodes).map(|(path, node)| Ok((path, unless_gone(node)?))).collect()
}

fn unless_gone<T>(answer: Result<T, zk::Error>) -> Result<Option<T>, zk::Error> {
    match answer {
        Err(zk::Error::NoNode) => Ok(None),
        answer => answer.map(Some),
    }
}

/// The ID of the member that has the cluster's only arbiter, the arbiter's number, and its address.
pub(crate) fn sole_arbiter(roster: &Roster) -> Option<(&str, u32, IpAddr)> {
    let mut seats = roster.machines().filter_map(|(_, it, address)| Some((it.id.as_str(), it.seat?.number, address)));
    seats.next().filter(|_| seats.next().is_none())
}
