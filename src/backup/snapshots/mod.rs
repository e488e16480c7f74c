//! Snapshots of a project, or of a VM outside of one: all its volumes as of one moment, and the settings of that moment.
//!
//! A snapshot is recorded before its parts are made, and until they are deleted. So whatever a killed process leaves
//! can be found.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `record` | what the cluster stores about a snapshot |
//! | `settings` | the specifications of its VMs, and what belongs to them |
//! | `moment` | holds the VMs' writes while their volumes get snapshots |
//! | `expiry` | decides which snapshots are deleted |
//! | `upkeep` | an agent's task that deletes them |

mod expiry;
mod moment;
mod record;
mod settings;
pub mod upkeep;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::reader;
use lockstep_os::task;
use lockstep_store::catalogue::{Catalogue, Known};
use lockstep_store::chain::message::{Consistency, Refusal};
use lockstep_store::chain::snapshots::{Snapshot as VolumeSnapshot, SnapshotError};
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::client::{ChainVolume, refusal};
use lockstep_store::transfer::Image;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::moment::{Moment, Spoiled};
pub use self::record::{Cause, Kind, Owner, Pin, SavedVolume, Snapshot, State, table};
pub use self::settings::{SavedVm, Settings};

/// The pauses between the attempts at a snapshot, in ms. Together they outlast a failover.
const BACK_OFF_MS: [u64; 8] = [100, 400, 1000, 2000, 4000, 8000, 8000, 8000];
/// How long the storage nodes may take to make or to delete the snapshots of the volumes.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// No attempt is retried after this time: the VMs of a rollback are down meanwhile.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The snapshots of a cluster.
#[derive(Clone)]
pub struct Snapshots {
    sessions: Arc<Sessions>,
    known: Known,
    /// Follows the catalogue, because nodes may move during a long read.
    _following: Arc<JoinSet<()>>,
}

/// A volume as it is in a snapshot.
pub struct VolumeReader {
    client: ChainVolume,
    snapshot: VolumeSnapshot,
}

impl VolumeReader {
    /// The volume's size, in bytes.
    pub fn size(&self) -> u64 {
        self.snapshot.blocks * BLOCK_BYTES
    }

    /// Reads `length` bytes from offset `at`.
    pub async fn read(&self, at: u64, length: u32) -> io::Result<Vec<u8>> {
        self.client.read_as(at, length, Consistency::Snapshot(self.snapshot.version)).await.map(Vec::from)
    }

    /// The snapshot as a device for ext4, for threads that may block. The present runtime must keep running.
    #[cfg(feature = "full")]
    pub fn into_device(self) -> lockstep_tree::read_only::Device {
        /// A backup waits for storage nodes that restart.
        const READ_TIMEOUT: Duration = Duration::from_secs(20 * 60);
        let runtime = tokio::runtime::Handle::current();
        lockstep_tree::read_only::Device::new(self.size(), move |at, to| {
            let data = runtime.block_on(async { timeout(READ_TIMEOUT, self.read(at, to.len() as u32)).await })??;
            io::Read::read_exact(&mut &data[..], to)
        })
    }
}

impl Snapshots {
    /// Reads the store's catalogue.
    pub async fn open(sessions: &Arc<Sessions>) -> anyhow::Result<Self> {
        let known = Known::read(lockstep_arbiter::catalogue::over(sessions.clone())).await?;
        let mut following = JoinSet::new();
        following.spawn(task::any(known.clone().follow(Duration::from_secs(1))));
        Ok(Snapshots { sessions: sessions.clone(), known, _following: Arc::new(following) })
    }

    /// The store's catalogue.
    pub fn known(&self) -> &Known {
        &self.known
    }

    /// The complete snapshots of all owners, oldest first.
    pub async fn list(&self) -> anyhow::Result<Vec<Snapshot>> {
        let mut all = Vec::from_iter(table(&self.sessions).read().await?.into_values());
        self.known.renew().await?;
        let newest = self.known.newest();
        all.retain(|it| it.state == State::Complete && !it.has_lost_all_volumes(&newest.catalogue));
        all.sort_by_key(|it| it.time_ms);
        Ok(all)
    }

    /// The settings of a snapshot's moment.
    pub async fn settings(&self, snapshot: &Snapshot) -> anyhow::Result<Settings> {
        Settings::read(&self.sessions, &snapshot.name).await
    }

    /// Saves the owner's settings, the volumes that they name, and those of `more_volumes` that exist.
    pub async fn take(&self, owner: &Owner, kind: Kind, more_volumes: &BTreeSet<String>) -> anyhow::Result<Snapshot> {
        let view = reader::read_current_over(&self.sessions).await?;
        let settings = Settings::capture(&self.sessions, &view, owner).await?;
        self.take_with(owner, kind, &settings, more_volumes).await
    }

    /// Like `take`, with settings that were captured earlier.
    pub async fn take_with(
        &self,
        owner: &Owner,
        kind: Kind,
        settings: &Settings,
        more_volumes: &BTreeSet<String>,
    ) -> anyhow::Result<Snapshot> {
        if let Err(error) = self.expire(Some(owner), &BTreeSet::new()).await {
            tracing::warn!("{error:#}");
        }
        let (volumes, mut pauses) = (&settings.volumes() | more_volumes, BACK_OFF_MS.into_iter());
        let began = Instant::now();
        loop {
            match (self.attempt(owner, kind, settings, &volumes).await, pauses.next()) {
                (Err(error), Some(pause_ms)) if error.is::<Spoiled>() && began.elapsed() < RETRY_TIMEOUT => {
                    tracing::info!("retrying a snapshot of {owner}: {error:#}");
                    sleep(Duration::from_millis(pause_ms)).await;
                }
                (result, _) => return result.with_context(|| format!("cannot take a snapshot of {owner}")),
            }
        }
    }

    async fn attempt(
        &self,
        owner: &Owner,
        kind: Kind,
        settings: &Settings,
        volumes: &BTreeSet<String>,
    ) -> anyhow::Result<Snapshot> {
        let moment = Moment::prepare(&self.sessions, &self.known, volumes).await?;
        let mut snapshot = Snapshot::new(owner, kind, moment.volumes(), settings.images())?;
        self.begin(&snapshot, settings).await?;
        let save = async {
            moment.save(&self.known, &mut snapshot).await?;
            self.await_catalogue(|it| snapshot.volumes.keys().all(|name| snapshot.find(it, name).is_some())).await
        };
        // After a time-out, requests may still be under way. The record stays, so that expiry deletes what they make.
        let saved = timeout(STORAGE_TIMEOUT, save).await;
        if let Err(error) = saved.map_err(|_| Spoiled("the storage nodes do not answer".into()))? {
            self.delete(&snapshot).await.unwrap_or_else(|left| tracing::warn!("{left:#}"));
            return Err(error);
        }
        let pin = snapshot.pin.take().filter(|_| kind == Kind::Backup);
        self.commit(Snapshot { state: State::Complete, pin, ..snapshot }).await
    }

    /// Keeps the settings of VMs that are about to be removed, for the snapshot before their next version.
    pub(crate) async fn keep_settings(&self, owner: &Owner, settings: &Settings) -> anyhow::Result<Snapshot> {
        let newest = self.known.newest();
        let saved = |name: String| newest.catalogue.volumes.get(&name).map(|volume| (name, SavedVolume::of(volume)));
        let volumes = settings.volumes().into_iter().filter_map(saved).collect();
        let snapshot = Snapshot::new(owner, Kind::Update, volumes, settings.images())?;
        self.begin(&snapshot, settings).await?;
        self.commit(Snapshot { state: State::SettingsOnly, pin: None, ..snapshot }).await
    }

    async fn begin(&self, snapshot: &Snapshot, settings: &Settings) -> anyhow::Result<()> {
        let settings = settings.with_directories(&self.sessions, &snapshot.volumes).await?;
        table(&self.sessions).change(|all| _ = all.insert(snapshot.name.clone(), snapshot.clone())).await?;
        settings.write(&self.sessions, &snapshot.name).await
    }

    async fn commit(&self, snapshot: Snapshot) -> anyhow::Result<Snapshot> {
        self.change(&snapshot.name, |row| row.clone_from(&snapshot)).await?;
        Ok(snapshot)
    }

    /// Changes a snapshot's record. Fails if it is being deleted.
    pub async fn change(&self, name: &str, change: impl Fn(&mut Snapshot)) -> anyhow::Result<()> {
        let table = table(&self.sessions);
        table
            .change(|all| all.get_mut(name).into_iter().filter(|it| it.state != State::Deleting).for_each(&change))
            .await?;
        let exists = table.read().await?.get(name).is_some_and(|it| it.state != State::Deleting);
        ensure!(exists, "the snapshot `{name}` was deleted meanwhile");
        Ok(())
    }

    /// The head of a chain lists a change of its snapshots a moment later.
    async fn await_catalogue(&self, is_ready: impl Fn(&Catalogue) -> bool) -> anyhow::Result<()> {
        while !is_ready(&self.known.newest().catalogue) {
            sleep(POLL_INTERVAL).await;
            self.known.renew().await?;
        }
        Ok(())
    }

    /// Opens a volume, by the name that it had at the snapshot's moment.
    pub async fn open_volume(&self, snapshot: &Snapshot, volume: &str) -> anyhow::Result<VolumeReader> {
        let found = snapshot.find(&self.known.newest().catalogue, volume);
        let found = found.with_context(|| format!("there is no snapshot `{volume}@{}`", snapshot.name))?;
        let client = ChainVolume::open(self.known.clone(), snapshot.volumes[volume].number, None).await;
        let client = client.with_context(|| format!("no storage node of `{volume}` answers"))?;
        Ok(VolumeReader { client, snapshot: found })
    }

    /// Opens a snapshot's volume, to read it once from its beginning.
    pub async fn read(&self, snapshot: &Snapshot, volume: &str) -> anyhow::Result<Image> {
        let VolumeReader { client, snapshot } = self.open_volume(snapshot, volume).await?;
        Ok(Image::of_snapshot(client, snapshot))
    }

    /// Deletes a snapshot, or what is left of it. If that fails halfway, the agents complete it.
    pub async fn delete(&self, snapshot: &Snapshot) -> anyhow::Result<()> {
        let (table, name) = (table(&self.sessions), &snapshot.name);
        let delete = async {
            table.change(|all| all.get_mut(name).into_iter().for_each(|it| it.state = State::Deleting)).await?;
            self.known.renew().await?;
            let deletions = Vec::from_iter(snapshot.volumes.values().map(|volume| self.delete_on(volume, name)));
            join_all(deletions).await.into_iter().collect::<io::Result<()>>()?;
            self.await_catalogue(|it| snapshot.volumes.keys().all(|name| snapshot.find(it, name).is_none())).await?;
            Settings::delete(&self.sessions, name).await?;
            table.change(|all| _ = all.remove(name)).await
        };
        let deleted = timeout(STORAGE_TIMEOUT, delete).await.ok().context("the storage nodes do not answer").flatten();
        deleted.with_context(|| format!("the snapshot `{name}` is not deleted yet"))
    }

    /// Deletes a snapshot, unless a rollback reads it.
    #[cfg(feature = "full")]
    pub(crate) async fn delete_unless_pinned(&self, snapshot: &Snapshot) -> anyhow::Result<()> {
        let (table, now_ms) = (table(&self.sessions), record::now_ms());
        let mark = |all: &mut record::Rows| {
            if let Some(row) = all.get_mut(&snapshot.name).filter(|it| !expiry::is_pinned(it, now_ms)) {
                row.state = State::Deleting;
            }
        };
        table.change(mark).await?;
        let is_marked = table.read().await?.get(&snapshot.name).is_some_and(|it| it.state == State::Deleting);
        if is_marked { self.delete(snapshot).await } else { Ok(()) }
    }

    async fn delete_on(&self, volume: &SavedVolume, name: &str) -> io::Result<()> {
        while volume.record(&self.known.newest().catalogue).is_some() {
            let client = ChainVolume::open(self.known.clone(), volume.number, None).await?;
            let Err(error) = client.delete_snapshot(name).await else { break };
            match refusal(&error) {
                Some(Refusal::Snapshot(SnapshotError::Missing(_))) => break,
                // A host has just claimed the volume.
                Some(Refusal::Generation(_)) => {}
                _ => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the [expired](expiry) snapshots of one owner, or of all. The `short` volumes lack space.
    async fn expire(&self, owner: Option<&Owner>, short: &BTreeSet<u64>) -> anyhow::Result<()> {
        let table = table(&self.sessions);
        // In this order, the catalogue lacks a snapshot's volume only if that was deleted.
        let mut rows = table.read().await?;
        rows.retain(|_, it| owner.is_none_or(|owner| it.owner == *owner));
        self.known.renew().await?;
        let expired = expiry::expired(&rows, &self.known.newest().catalogue, short, record::now_ms());
        if expired.is_empty() {
            return Ok(());
        }
        // A rollback may have pinned one since.
        let mark = |all: &mut record::Rows| {
            all.values_mut().filter(|it| expired.contains(&**it)).for_each(|it| it.state = State::Deleting);
        };
        table.change(mark).await?;
        let mut marked = table.read().await?;
        marked.retain(|name, it| it.state == State::Deleting && rows.contains_key(name));
        let deletions = Vec::from_iter(marked.values().map(|snapshot| self.delete(snapshot)));
        join_all(deletions).await.into_iter().collect()
    }
}
