//! An agent's task: it deletes expired snapshots, and learns which images the others and the projects' files
//! need. All agents do the same, since a deletion is idempotent.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_image::roots::RootId;
use lockstep_os::task;
use lockstep_store::catalogue::Catalogue;
use lockstep_store::link;
#[cfg(feature = "full")]
use lockstep_store::machine_log::retention::is_short_for_volumes;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::record::{Kind, Rows, State, now_ms, table};
use super::{Snapshots, expiry};
use crate::projects::{self, Row};

const INTERVAL: Duration = Duration::from_secs(2);
/// How often the storage nodes are asked whether they are full. Not every node has an agent beside it.
const NODE_INTERVAL: Duration = Duration::from_secs(30);

/// This program runs no storage nodes.
#[cfg(not(feature = "full"))]
fn is_short_for_volumes(_: &std::path::Path) -> std::io::Result<bool> {
    Ok(false)
}

/// The task ends when this is dropped.
pub struct Upkeep {
    images: watch::Receiver<Option<BTreeSet<RootId>>>,
    _task: JoinSet<()>,
}

impl Upkeep {
    /// A storage node at the IP `address` has its data in `directory`, or beside it.
    pub fn start(sessions: Arc<Sessions>, address: String, directory: PathBuf) -> Self {
        let ((sender, images), mut tasks) = (watch::channel(None), JoinSet::new());
        let ((version, rows, snapshots, of_projects), asked_at) = (Default::default(), Instant::now());
        let mut state =
            Task { sessions, address, directory, images: sender, version, rows, of_projects, snapshots, asked_at };
        tasks.spawn(task::any(async move {
            loop {
                if let Err(error) = state.step().await {
                    tracing::info!("snapshots do not expire now: {error:#}");
                }
                sleep(INTERVAL).await;
            }
        }));
        Upkeep { images, _task: tasks }
    }

    /// The images of all snapshots, and those with the projects' files. `None`: they are not known yet.
    pub fn images(&self) -> Option<BTreeSet<RootId>> {
        self.images.borrow().clone()
    }
}

struct Task {
    sessions: Arc<Sessions>,
    address: String,
    directory: PathBuf,
    images: watch::Sender<Option<BTreeSet<RootId>>>,
    version: Option<u64>,
    rows: Rows,
    /// The version of the projects' record, and the images that it names.
    of_projects: (Option<u64>, BTreeSet<RootId>),
    /// Open while there are any.
    snapshots: Option<Snapshots>,
    asked_at: Instant,
}

impl Task {
    async fn step(&mut self) -> anyhow::Result<()> {
        if let Some((version, rows)) = table(&self.sessions).read_if_changed(self.version).await? {
            (self.version, self.rows) = (Some(version), rows);
        }
        // If it cannot be read, snapshots must still expire.
        match projects::table(&self.sessions).read_if_changed(self.of_projects.0).await {
            Ok(Some((version, rows))) => {
                self.of_projects = (Some(version), rows.values().flat_map(Row::needed).collect())
            }
            Ok(None) => {}
            Err(error) => tracing::info!("{error:#}"),
        }
        let needed = self.rows.values().flat_map(|it| &it.images).chain(&self.of_projects.1).copied();
        self.images.send_replace(self.of_projects.0.map(|_| needed.collect()));
        let snapshots = match self.snapshots.take() {
            _ if self.rows.is_empty() => return Ok(()),
            Some(snapshots) => snapshots,
            None => Snapshots::open(&self.sessions).await?,
        };
        self.snapshots = Some(snapshots.clone());
        let newest = snapshots.known.newest();
        let may_give_way = self.rows.values().any(|it| (it.kind, it.state) == (Kind::Update, State::Complete));
        let short = if may_give_way { self.short_volumes(&newest.catalogue).await? } else { BTreeSet::new() };
        let expired = expiry::expired(&self.rows, &newest.catalogue, &short, now_ms());
        if expired.is_empty() {
            return Ok(());
        }
        for snapshot in expired.iter().filter(|it| it.state == State::Complete && !short.is_empty()) {
            tracing::warn!(
                "space is short: deleting the snapshot {} of {} (lockstep df)",
                snapshot.name,
                snapshot.owner
            );
        }
        snapshots.expire(None, &short).await
    }

    /// The volumes on this host if its disk is nearly full, and those on nodes that are full.
    async fn short_volumes(&mut self, catalogue: &Catalogue) -> anyhow::Result<BTreeSet<u64>> {
        let directory = self.directory.clone();
        let is_short = spawn_blocking(move || is_short_for_volumes(&directory)).await??;
        let (asks, mut nodes) = (self.asked_at.elapsed() >= NODE_INTERVAL, Vec::new());
        for (id, node) in &catalogue.nodes {
            let ip = node.address.rsplit_once(':').map(|(ip, _port)| ip.trim_matches(['[', ']']));
            let state = if asks { timeout(INTERVAL, link::state_of(node)).await.ok().flatten() } else { None };
            if (ip == Some(self.address.as_str()) && is_short) || state.is_some_and(|it| it.is_full) {
                nodes.push(*id);
            }
        }
        if asks {
            self.asked_at = Instant::now();
        }
        let short = catalogue.volumes.values().filter(|volume| volume.nodes.iter().any(|node| nodes.contains(node)));
        Ok(short.map(|volume| volume.number).collect())
    }
}
