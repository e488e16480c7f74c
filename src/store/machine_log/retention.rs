//! Limits the *history* on a storage node: the snapshots before the newest one that a write quorum has, and the entries
//! between them. No restore from a log's end needs them.
//!
//! | history that | is deleted |
//! | --- | --- |
//! | belongs to a machine with a disk, and so cannot be restored | on all nodes, except one snapshot |
//! | exceeds this node's budget | on all nodes, once it is archived |
//! | takes this node's reserve | here at once. Other nodes keep theirs, unless this node needs the entries' space |
//!
//! A log begins at the same entry on all its nodes, so entries go only when their snapshot is deleted everywhere.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::NodeId;
use super::archive::Archive;
use super::client::LogAccess;
use super::files::{self, Sizes};
use super::keeper::{self, LEAST, Policy, Replayer};
use super::room::Room;
use super::snapshots::{SnapshotFile, SnapshotFiles, SnapshotRecord, bytes_of_entries};
use super::writer::Settings;
use crate::blocks::open::{BLOCKS, IMAGES, INDEX, LOGS};
use crate::catalogue::Known;
use crate::space::reclaim::{Disposable, Holder, Reason, Reclaimer};
use crate::space::usage::{Tally, bytes_below};
use crate::space::{self, FileSystem, Kind};

/// Time between two looks at the snapshots on this node.
const PAUSE: Duration = Duration::from_millis(500);
/// The other nodes are asked for theirs when those here have changed, and otherwise after this time.
const ASKING_PAUSE: Duration = Duration::from_secs(10);
/// How long a deletion waits for a node. The others have done it by then.
const DELETION_PATIENCE: Duration = Duration::from_secs(2);

/// Whether the machine in the snapshot at this path has a disk. `None`: the file cannot be read.
pub type HasDisk = fn(&Path) -> Option<bool>;

/// What this node knows about the snapshots of a log.
#[derive(Clone, Default)]
struct Snapshots {
    /// Those that this node had when it asked the others.
    here: Vec<SnapshotFile>,
    /// Those of all nodes, oldest first, up to the newest one that a write quorum has.
    up_to_safe: Vec<SnapshotRecord>,
    asked_at: Option<Instant>,
    /// How many answers in a row were the same.
    repeats: u32,
    has_disk: Option<bool>,
    has_ended: bool,
    /// Those up to this entry are to be deleted on all nodes.
    given_up: Option<u64>,
}

impl Snapshots {
    /// The entries of those that are to be deleted on all nodes.
    fn unwanted(&self) -> Vec<u64> {
        let count = self.up_to_safe.len();
        let useless = if self.has_disk == Some(true) { count.saturating_sub(LEAST) } else { 0 };
        let history = self.up_to_safe.iter().map(|snapshot| snapshot.entry).take(count.saturating_sub(1));
        let unwanted = history.enumerate().filter(|(index, entry)| *index < useless || Some(*entry) <= self.given_up);
        unwanted.map(|(_, entry)| entry).collect()
    }
}

/// See the module.
#[derive(Clone)]
pub struct Retention {
    directory: PathBuf,
    has_disk: HasDisk,
    logs: Arc<Mutex<BTreeMap<u64, Snapshots>>>,
    prefers_hosts: bool,
}

impl Retention {
    /// For the node with the directory `data`. The history gives way while the second result lives.
    pub fn start(data: &Path, has_disk: HasDisk) -> io::Result<(Self, Reclaimer)> {
        let retention = Retention { directory: data.join(LOGS), has_disk, logs: Arc::default(), prefers_hosts: false };
        let history = History { retention: retention.clone(), listed: BTreeMap::new(), largest: 0 };
        Ok((retention, Reclaimer::start(data.join(LOGS), history)?))
    }

    /// Sets whether the node makes no snapshots of a machine whose host does.
    pub fn preferring_hosts(self, prefers_hosts: bool) -> Self {
        Retention { prefers_hosts, ..self }
    }

    /// Does its part that needs the other nodes, for ever. It also [makes snapshots](keeper::keep), unless the time
    /// between them is zero.
    pub async fn run(self, known: Known, me: NodeId, policy: Policy, replayer: impl Replayer) {
        let following = self.follow(&known, me, policy.archive.clone());
        if policy.every.is_zero() {
            return following.await;
        }
        let is_archived = |log| self.snapshots(log).has_disk != Some(true);
        let keeping = keeper::keep_archiving(known.clone(), me, policy, replayer, self.prefers_hosts, is_archived);
        tokio::join!(following, keeping);
    }

    fn logs(&self) -> MutexGuard<'_, BTreeMap<u64, Snapshots>> {
        self.logs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshots(&self, log: u64) -> Snapshots {
        self.logs().get(&log).cloned().unwrap_or_default()
    }

    fn log_directory(&self, log: u64) -> PathBuf {
        self.directory.join(format!("{log:016x}"))
    }

    /// Each log has tasks of its own, because nodes and archives may hang.
    async fn follow(&self, known: &Known, me: NodeId, archive: Option<Archive>) {
        let mut tasks = BTreeMap::<u64, [Option<JoinHandle<()>>; 2]>::new();
        let is_idle = |task: &Option<JoinHandle<()>>| task.as_ref().is_none_or(JoinHandle::is_finished);
        loop {
            let is_calm = self.logs().values().all(|log| log.repeats > 0);
            sleep(if is_calm { 4 * PAUSE } else { PAUSE }).await;
            let newest = known.newest();
            tasks.retain(|log, _| newest.catalogue.log(*log).is_ok());
            self.logs().retain(|log, _| tasks.contains_key(log));
            for (vm, log) in &newest.catalogue.logs {
                let is_member = log.configuration.members().any(|member| member.node.shares_disk(me));
                let Some(access) = is_member.then(|| LogAccess::open(known, vm, Settings::default())).flatten() else {
                    continue;
                };
                self.logs().entry(access.log).or_default().has_ended = log.has_ended;
                let [asking, deleting] = tasks.entry(access.log).or_default();
                if is_idle(deleting) && !self.snapshots(access.log).unwanted().is_empty() {
                    *deleting = Some(tokio::spawn(self.clone().delete(vm.clone(), access.clone(), archive.clone())));
                }
                if is_idle(asking) {
                    let (retention, glance) = (self.clone(), access.as_known(known));
                    *asking = Some(tokio::spawn(async move {
                        if let Err(error) = retention.ask(&access, &glance).await {
                            tracing::debug!(log = access.log, "the history is not known: {error:#}");
                        }
                    }));
                }
            }
        }
    }

    /// Renews what is known about a log's snapshots, if that is due. A `glance` is enough to see that nothing has changed.
    async fn ask(&self, access: &LogAccess, glance: &LogAccess) -> anyhow::Result<()> {
        let (before, files) = (self.snapshots(access.log), SnapshotFiles::new(&self.log_directory(access.log)));
        let (known_disk, read_disk) = (before.has_disk, self.has_disk);
        let list = move || {
            let here = files.list()?;
            let has_disk = known_disk.or_else(|| read_disk(&files.newest_head().ok()??));
            io::Result::Ok((here, has_disk))
        };
        let (here, has_disk) = spawn_blocking(list).await??;
        // The other nodes get a new snapshot a moment sooner or later than this one.
        let newest_here = here.last().map(|file| file.record.entry);
        let is_settled = newest_here <= before.up_to_safe.last().map(|safe| safe.entry);
        let pause = if here != before.here {
            Duration::ZERO
        } else if is_settled {
            // An idle VM makes no snapshots.
            ASKING_PAUSE * (1 << before.repeats.min(5))
        } else {
            4 * PAUSE
        };
        if before.asked_at.is_some_and(|at| at.elapsed() < pause) {
            return Ok(());
        }
        {
            let mut logs = self.logs();
            let log = logs.entry(access.log).or_default();
            (log.here, log.has_disk, log.asked_at) = (here, has_disk, Some(Instant::now()));
        }
        let is_same = is_settled && up_to_safe(glance).await.is_ok_and(|all| all == before.up_to_safe);
        let all = if is_same { before.up_to_safe } else { up_to_safe(access).await? };
        let mut logs = self.logs();
        let log = logs.entry(access.log).or_default();
        log.repeats = if is_settled && log.up_to_safe == all { before.repeats.saturating_add(1) } else { 0 };
        log.up_to_safe = all;
        Ok(())
    }

    /// Deletes a log's unwanted snapshots on all nodes.
    async fn delete(self, vm: String, access: LogAccess, archive: Option<Archive>) {
        let snapshots = self.snapshots(access.log);
        let (unwanted, archive) = (snapshots.unwanted(), archive.filter(|_| snapshots.has_disk != Some(true)));
        for entry in &unwanted {
            // One by one, so that a slow archive does not keep the space of those that it has.
            if let Some(archive) = &archive
                && let Err(error) = keeper::store_in(archive, &vm, &access, &snapshots.up_to_safe, &[*entry]).await
            {
                tracing::warn!("`{vm}`: the history exceeds its budget, and cannot be archived: {error:#}");
                return sleep(6 * ASKING_PAUSE).await;
            }
            // A node that is away keeps its copy. It is listed and deleted when the node is back.
            let deleted = timeout(DELETION_PATIENCE, access.delete_snapshot(*entry)).await;
            tracing::debug!(vm, entry, ?deleted, "an old snapshot is deleted");
        }
        if let Some(log) = self.logs().get_mut(&access.log) {
            log.up_to_safe.retain(|snapshot| !unwanted.contains(&snapshot.entry));
        }
    }
}

/// Asks the nodes for [`Snapshots::up_to_safe`].
async fn up_to_safe(access: &LogAccess) -> anyhow::Result<Vec<SnapshotRecord>> {
    let safe = access.newest_safe().await?.context("no write quorum has a snapshot")?;
    let mut all = access.snapshots().await?;
    all.retain(|snapshot| snapshot.entry <= safe);
    Ok(all)
}

/// The history on this node's disk.
struct History {
    retention: Retention,
    /// The snapshots of the last list, by their paths.
    listed: BTreeMap<PathBuf, Listed>,
    /// The bytes of the largest of the logs' newest snapshots.
    largest: u64,
}

struct Listed {
    log: u64,
    entry: u64,
    /// Whether entries are dropped here once no node has this snapshot.
    holds_entries: bool,
}

impl Holder for History {
    fn list(&mut self) -> Vec<Disposable> {
        let (logs, mut found) = (self.retention.logs().clone(), Vec::new());
        let newest = logs.values().filter_map(|log| log.up_to_safe.last());
        (self.largest, self.listed) = (newest.map(|safe| safe.bytes).max().unwrap_or(0), BTreeMap::new());
        for (log, snapshots) in logs.iter().filter(|(_, snapshots)| snapshots.up_to_safe.len() > 1) {
            let directory = self.retention.log_directory(*log);
            let (files, sizes) = (SnapshotFiles::new(&directory), Sizes::of(&directory));
            let freed = files.inventory().map(|inventory| inventory.freed_bytes()).unwrap_or_default();
            for (old, next) in snapshots.up_to_safe.iter().zip(&snapshots.up_to_safe[1..]) {
                // The entries of a snapshot that was given up are about to go.
                let is_given_up = Some(old.entry) <= snapshots.given_up;
                let entries =
                    if is_given_up { 0 } else { sizes.below(next.batch).saturating_sub(sizes.below(old.batch)) };
                let bytes = entries + freed.get(&old.entry).unwrap_or(&0);
                if bytes > 0 {
                    let path = files.path(&SnapshotFile { record: *old, checksum: 0 });
                    self.listed
                        .insert(path.clone(), Listed { log: *log, entry: old.entry, holds_entries: entries > 0 });
                    found.push(Disposable::new(
                        Kind::History,
                        path,
                        bytes,
                        UNIX_EPOCH + Duration::from_nanos(old.wall_ns),
                    ));
                }
            }
        }
        let running = logs.values().filter(|log| !log.has_ended).filter_map(|log| log.up_to_safe.last());
        space::expect_snapshot(running.map(|safe| safe.bytes).max(), found.iter().map(|file| file.bytes).sum());
        found
    }

    fn floor(&self, disk: &FileSystem) -> u64 {
        super::snapshots::history_floor(disk, self.largest)
    }

    fn give_up(&mut self, file: &Disposable, reason: Reason) -> io::Result<()> {
        let Listed { log, entry, holds_entries } = self.listed[&file.path];
        if (reason == Reason::Budget || holds_entries)
            && let Some(snapshots) = self.retention.logs().get_mut(&log)
        {
            snapshots.given_up = snapshots.given_up.max(Some(entry));
        }
        match reason {
            Reason::Shortage => {
                // Older ones that free nothing by themselves were not listed.
                let files = SnapshotFiles::new(&self.retention.log_directory(log));
                let mut entries = files.list()?.into_iter().map(|snapshot| snapshot.record.entry);
                entries.try_for_each(|old| if old <= entry { files.delete(old) } else { Ok(()) })
            }
            Reason::Budget => Ok(()),
        }
    }
}

/// Where the node with the directory `data` keeps root images, unless it is given another directory for them.
pub fn own_images(data: &Path) -> PathBuf {
    data.join(IMAGES)
}

/// The first file of the newest snapshot of each log on the node with the directory `data`.
pub fn newest_snapshots(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut newest = Vec::new();
    for (_, log) in files::logs(&data.join(LOGS)).map_err(io::Error::other)? {
        newest.extend(SnapshotFiles::new(&log).newest_head()?);
    }
    Ok(newest)
}

/// The bytes of a log's newest snapshot on this node, and of what is before it.
#[derive(Default)]
struct LogBytes {
    newest: u64,
    old_snapshots: u64,
    old_entries: u64,
}

impl LogBytes {
    fn of(log: &Path) -> io::Result<Self> {
        let inventory = SnapshotFiles::new(log).inventory()?;
        let Some(newest) = inventory.snapshots().last().map(|file| file.record) else { return Ok(LogBytes::default()) };
        let old_snapshots = inventory.freed_bytes().range(..newest.entry).map(|(_, bytes)| bytes).sum();
        Ok(LogBytes { newest: newest.bytes, old_snapshots, old_entries: Sizes::of(log).below(newest.batch) })
    }
}

/// The space for one of the logs in `directory`.
pub(super) fn room(directory: &Path, number: u64) -> io::Result<Room> {
    let mut room = Room::default();
    for (own, log) in files::logs(directory).map_err(io::Error::other)? {
        let bytes = LogBytes::of(&log)?;
        room.history += bytes.old_snapshots + bytes.old_entries;
        if own == number {
            (room.snapshot, room.entries) = (bytes.newest, bytes_of_entries(&log).saturating_sub(bytes.old_entries));
        }
    }
    let disk = FileSystem::of(directory)?;
    Ok(Room { spare: disk.free.saturating_sub(disk.last_reserve()), file_system: disk.identity(), ..room })
}

/// Whether the volumes of the node with the directory `data` are about to run out of space, even if its history gives
/// way. They must leave room for the next snapshot of a log.
pub fn is_short_for_volumes(data: &Path) -> io::Result<bool> {
    let (disk, directory, mut snapshot, mut history) = (FileSystem::of(data)?, data.join(LOGS), 0, 0);
    // A disk that is half empty is not worth listing the logs for.
    if disk.free < disk.size / 2 && directory.exists() {
        for (_, log) in files::logs(&directory).map_err(io::Error::other)? {
            let bytes = LogBytes::of(&log)?;
            snapshot = bytes.newest.max(snapshot);
            history += bytes.old_snapshots + bytes.old_entries;
        }
    }
    Ok(disk.free + history < disk.reserve().saturating_add(2 * snapshot))
}

/// Counts the volumes, machine logs, history and images of the node with the directory `data`. It need not run.
pub fn count(data: &Path, tally: &mut Tally) -> io::Result<()> {
    tally.add(data, Kind::Volumes, bytes_below(&data.join(BLOCKS)) + bytes_below(&data.join(INDEX)), 0)?;
    let (directory, mut old_snapshots, mut old_entries) = (data.join(LOGS), 0, 0);
    let logs = if directory.exists() { files::logs(&directory).map_err(io::Error::other)? } else { Vec::new() };
    for (_, log) in logs {
        let bytes = LogBytes::of(&log)?;
        old_snapshots += bytes.old_snapshots;
        old_entries += bytes.old_entries;
    }
    tally.add(data, Kind::Images, bytes_below(&own_images(data)), 0)?;
    let history = old_snapshots + old_entries;
    tally.add(&directory, Kind::MachineLogs, bytes_below(&directory).saturating_sub(history), 0)?;
    tally.add(&directory, Kind::History, history, old_snapshots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_snapshot_of_a_write_quorum_is_never_unwanted() {
        let record = |entry| SnapshotRecord { entry, batch: entry, skip_bytes: 0, wall_ns: 0, bytes: 1 };
        let unwanted = |has_disk, given_up| {
            let up_to_safe = [0, 10, 20, 30].map(record).into();
            Snapshots { up_to_safe, has_disk, given_up, ..Snapshots::default() }.unwanted()
        };
        assert!(unwanted(None, None).is_empty() && unwanted(Some(false), None).is_empty());
        assert_eq!(unwanted(Some(true), None), [0, 10]);
        assert_eq!(unwanted(Some(false), Some(0)), [0]);
        assert_eq!(unwanted(Some(true), Some(u64::MAX)), [0, 10, 20]);
        assert!(Snapshots { given_up: Some(5), ..Snapshots::default() }.unwanted().is_empty());
    }
}
