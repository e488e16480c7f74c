//! Keeps snapshots of the machine logs on a storage node. It makes those that no host makes, by replaying the log behind
//! its machine.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use anyhow::Context;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::archive::Archive;
use super::client::LogAccess;
use super::snapshots::SnapshotRecord;
use super::writer::Settings;
use super::{NodeId, Token};
use crate::catalogue::Known;
use crate::clock::wall_clock_ns;
use crate::space::FileSystem;

/// Time between two looks at the catalogue.
const PAUSE: Duration = Duration::from_secs(1);
/// Time after a look that has left a snapshot overdue. It doubles with each further one.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Snapshots that are kept, however old they are. The newest one could be damaged.
pub(super) const LEAST: usize = 2;
/// How long a look waits for the archive, and how long it does if a disk is full.
const ARCHIVE_PATIENCE: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];
/// The snapshots of one machine at a time are archived.
static ARCHIVING: Semaphore = Semaphore::const_new(1);

/// How often snapshots are made, and how long they are kept.
#[derive(Clone, Debug)]
pub struct Policy {
    /// The time of the guest between two snapshots.
    pub every: Duration,
    /// How far back a machine can be restored from the nodes.
    pub history: Duration,
    /// Where older snapshots go. `None`: they are deleted.
    pub archive: Option<Archive>,
}

/// Where in a log snapshots are due.
#[derive(Clone, Copy, Debug)]
pub enum Due {
    /// Before this entry.
    AtEntry(u64),
    /// Each time the guest's clock has advanced so far.
    Every(Duration),
}

/// Runs machines, which a storage node cannot do by itself.
pub trait Replayer {
    /// Replays the log from `newest` on for at most `limit`, and stores the snapshots that are due on the way. Returns
    /// the number of the entry after the last one, and whether there was a snapshot. Sets `is_full` if a node has no
    /// room for one.
    fn replay(
        &self,
        access: &LogAccess,
        newest: SnapshotRecord,
        due: Due,
        limit: Duration,
        is_full: &Arc<AtomicBool>,
    ) -> impl Future<Output = anyhow::Result<(u64, bool)>> + Send;
}

/// Makes snapshots of the logs that the storage node `me` keeps, one at a time, for ever.
///
/// All nodes of a log do this, but not at the same time: the second waits until a snapshot of the first is overdue. Two
/// of them do no harm, because a snapshot is the same on whichever node it is made.
pub async fn keep(known: Known, me: NodeId, policy: Policy, replayer: impl Replayer) {
    keep_archiving(known, me, policy, replayer, false, |_| true).await;
}

/// The same, but only some logs get into the archive. `prefers_hosts`: it makes no snapshots of a machine whose host does.
pub(super) async fn keep_archiving(
    known: Known,
    me: NodeId,
    policy: Policy,
    replayer: impl Replayer,
    prefers_hosts: bool,
    is_archived: impl Fn(u64) -> bool,
) {
    let (mut looks, mut said) = (BTreeMap::<u64, Look>::new(), BTreeMap::<u64, String>::new());
    loop {
        sleep(PAUSE).await;
        let newest = known.newest();
        let logs = newest.catalogue.logs.iter().filter(|(_, log)| !log.has_ended);
        for (vm, log) in logs {
            let Some(rank) = log.configuration.members().position(|member| member.node.shares_disk(me)) else {
                continue;
            };
            let last = looks.entry(log.number).or_insert_with(|| Look { prefers_hosts, ..Look::default() });
            if last.at.is_some_and(|at| at.elapsed() < last.pause(policy.every)) {
                continue;
            }
            (last.at, last.failures) = (Some(Instant::now()), last.failures.saturating_add(1));
            let Some(access) = LogAccess::open(&known, vm, Settings::default()) else { continue };
            let policy = Policy { archive: policy.archive.clone().filter(|_| is_archived(log.number)), ..policy };
            let renewed = if prefers_hosts && has_no_work(&access.as_known(&known), &policy).await {
                last.failures = 0;
                Ok(())
            } else {
                last.renew(vm, &access, rank as u32, &policy, &replayer).await
            };
            let problem = renewed.err().map(|error| format!("{error:#}"));
            // The same problem may last for hours.
            match problem {
                Some(text) if said.get(&log.number) != Some(&text) => {
                    tracing::warn!("`{vm}`: {text}");
                    said.insert(log.number, text);
                }
                Some(_) => {}
                None => drop(said.remove(&log.number)),
            }
        }
    }
}

/// Whether the host of a machine makes its snapshots, and none of them is too old.
async fn has_no_work(access: &LogAccess, policy: &Policy) -> bool {
    let are_young =
        |all: Vec<SnapshotRecord>| !all.is_empty() && too_old(&all, wall_clock_ns(), policy.history).is_empty();
    access.host_makes_snapshots().await.unwrap_or(false) && access.snapshots().await.is_ok_and(are_young)
}

/// The last look at a log.
#[derive(Default)]
struct Look {
    prefers_hosts: bool,
    at: Option<Instant>,
    /// Looks in a row that have failed, or have left a snapshot overdue.
    failures: u32,
    /// Entries below this number have been replayed.
    entries: u64,
    /// The last replay was too slow to come to the next snapshot in its time. The next one makes it before this entry.
    sooner: Option<u64>,
    /// Archives old snapshots. It may go on after the look.
    archiving: Option<JoinHandle<anyhow::Result<()>>>,
}

impl Look {
    /// The time until the next look. The first one after a node's start often fails, because the other nodes or the
    /// writer are not back yet. A node that then waited for `every`, and restarted sooner, would make no snapshot.
    fn pause(&self, every: Duration) -> Duration {
        let doublings = self.failures.checked_sub(1);
        doublings.map_or(every, |doublings| RETRY_PAUSE.saturating_mul(2u32.saturating_pow(doublings)).min(every))
    }

    /// Makes the snapshots of this log that are due, and archives and deletes old ones.
    async fn renew(
        &mut self,
        vm: &str,
        access: &LogAccess,
        rank: u32,
        policy: &Policy,
        replayer: &impl Replayer,
    ) -> anyhow::Result<()> {
        let snapshots = access.snapshots().await.context("no new snapshot")?;
        // This look counts as a failure already, so the next one follows soon. A new log has its snapshot by then.
        if snapshots.is_empty() && self.failures == 1 {
            return Ok(());
        }
        let newest = *snapshots.last().context("no new snapshot: there is no first one")?;
        // After the clock was set back, the next snapshot must not wait until it has caught up.
        let age = Duration::from_nanos(wall_clock_ns().abs_diff(newest.wall_ns));
        // The log of a machine that stands still does not grow.
        let next = self.entries.max(newest.entry);
        let is_full = Arc::new(AtomicBool::new(false));
        let is_due = age >= policy.every * (1 + rank) && !(self.prefers_hosts && access.host_makes_snapshots().await?);
        let made = if is_due && (self.sooner.is_some() || has_entry(access, next).await?) {
            self.make(access, newest, policy.every, &is_full, replayer).await.context("no new snapshot")
        } else {
            Ok(())
        };
        // A full disk must not keep old snapshots: the log needs the space.
        let is_full = is_full.load(SeqCst);
        // The first node does this. The others do what it has left.
        let history = if is_full { Duration::ZERO } else { policy.history + policy.every * rank };
        let safe = access.newest_safe().await?.unwrap_or(0);
        let snapshots = access.snapshots().await?;
        if !is_due || snapshots.last().is_some_and(|last| last.entry > newest.entry) {
            self.failures = 0;
        }
        let mut old = too_old(&snapshots, wall_clock_ns(), history);
        old.retain(|entry| *entry < safe);
        if policy.archive.is_some() && !old.is_empty() {
            let patience = ARCHIVE_PATIENCE[usize::from(is_full)];
            let archived = self.archive(vm, access, policy, (&snapshots, &old), patience).await;
            match archived.context("old snapshots cannot be archived") {
                Ok(true) => {}
                Ok(false) if !is_full => return made,
                Err(error) if !is_full => return made.and(Err(error)),
                Ok(false) => tracing::error!("`{vm}`: old snapshots are deleted and not archived: a disk is full"),
                Err(error) => tracing::error!("`{vm}`: {error:#}. They are deleted, because a disk is full"),
            }
        }
        for entry in old {
            // A node that is away keeps its copy. It is deleted at a later look.
            if let Err(error) = access.delete_snapshot(entry).await {
                tracing::debug!(error = &error as &dyn std::error::Error, entry, "an old snapshot is not deleted yet");
            }
        }
        made
    }

    /// Archives the `old` ones of these snapshots. `false`: this takes longer, and a later look has the result. An
    /// archive may hang, and new snapshots must not wait for it.
    async fn archive(
        &mut self,
        vm: &str,
        access: &LogAccess,
        policy: &Policy,
        (snapshots, old): (&[SnapshotRecord], &[u64]),
        patience: Duration,
    ) -> anyhow::Result<bool> {
        let end = Instant::now() + patience;
        if let Some(earlier) = &mut self.archiving {
            let stored = timeout_at(end, earlier).await.context("the archive does not answer")?;
            self.archiving = None;
            stored.context("archiving panicked")??;
        }
        let (policy, vm, access) = (policy.clone(), vm.to_owned(), access.clone());
        let (snapshots, old) = (snapshots.to_vec(), old.to_vec());
        let storing = self.archiving.insert(tokio::spawn(async move {
            let Some(archive) = &policy.archive else { return Ok(()) };
            store_in(archive, &vm, &access, &snapshots, &old).await
        }));
        let Ok(stored) = timeout_at(end, storing).await else { return Ok(false) };
        self.archiving = None;
        stored.context("archiving panicked")??;
        Ok(true)
    }

    /// Replays the log from `newest` on, and stores the snapshots that are due on the way.
    async fn make(
        &mut self,
        access: &LogAccess,
        newest: SnapshotRecord,
        every: Duration,
        is_full: &Arc<AtomicBool>,
        replayer: &impl Replayer,
    ) -> anyhow::Result<()> {
        // A busy machine may run as fast as it is replayed. The other logs have their turn, too.
        let (begun, limit) = (Instant::now(), every * 2);
        let due = match self.sooner.take().filter(|entry| *entry > newest.entry) {
            Some(entry) => Due::AtEntry(entry),
            None => Due::Every(every),
        };
        let (entries, has_stored) = replayer.replay(access, newest, due, limit, is_full).await?;
        self.entries = entries;
        if !has_stored && begun.elapsed() >= limit {
            // Otherwise a slow node would replay the same entries for ever.
            self.sooner = Some(newest.entry + (entries - newest.entry).div_ceil(2));
        }
        Ok(())
    }
}

/// Whether the log has durable entries from number `first` on.
async fn has_entry(access: &LogAccess, first: u64) -> anyhow::Result<bool> {
    let mut reader = access.read(Token::default(), &access.configuration().await?, first, u64::MAX);
    Ok(reader.next_now().await?.is_some())
}

/// Archives the `old` ones of these snapshots, each with the entries up to the next one.
pub(super) async fn store_in(
    archive: &Archive,
    vm: &str,
    access: &LogAccess,
    snapshots: &[SnapshotRecord],
    old: &[u64],
) -> anyhow::Result<()> {
    let _turn = ARCHIVING.acquire().await;
    let archived = archive.list(vm).await?;
    let is_archived = |entry| archived.iter().any(|known| (known.log, known.file.record.entry) == (access.log, entry));
    // It has no name, so that a node that is killed leaves nothing behind.
    let scratch = tempfile::tempfile()?;
    let path = format!("/proc/self/fd/{}", scratch.as_raw_fd());
    for (snapshot, next) in snapshots.iter().zip(snapshots.iter().skip(1)) {
        if old.contains(&snapshot.entry) && !is_archived(snapshot.entry) {
            let disk = FileSystem::of_file(&scratch)?;
            disk.ensure_room(snapshot.bytes, disk.last_reserve())?;
            archive.store(vm, access, *snapshot, next.entry, path.as_ref()).await?;
        }
    }
    Ok(())
}

/// The entries of the snapshots that are not needed to go back by `history` from `now_ns`. `snapshots` are in order.
fn too_old(snapshots: &[SnapshotRecord], now_ns: u64, history: Duration) -> Vec<u64> {
    let since_ns = now_ns.saturating_sub(history.as_nanos() as u64);
    // A date in the future is that of a clock that was wrong, and must not keep all later snapshots.
    let dated = snapshots.iter().enumerate().skip(1).filter(|(_, snapshot)| snapshot.wall_ns <= now_ns);
    let needed = dated.take_while(|(_, snapshot)| snapshot.wall_ns <= since_ns).last().map_or(0, |(index, _)| index);
    snapshots[..needed].iter().map(|snapshot| snapshot.entry).take(snapshots.len().saturating_sub(LEAST)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_look_that_has_failed_is_repeated_soon() {
        let pause = |failures| Look { failures, ..Look::default() }.pause(Duration::from_secs(60)).as_secs();
        assert_eq!([0, 1, 2, 5, 6, u32::MAX].map(pause), [60, 2, 4, 32, 60, 60]);
    }

    #[test]
    fn the_snapshots_that_are_kept_reach_back_far_enough() {
        let snapshot = |entry: u64| SnapshotRecord { entry, batch: 0, skip_bytes: 0, wall_ns: entry * 10, bytes: 1 };
        let all: Vec<_> = (0..6).map(snapshot).collect();
        let old = |now_ns, history_ns| too_old(&all, now_ns, Duration::from_nanos(history_ns));
        assert_eq!(old(50, 25), [0, 1], "the one at 20 is needed to restore what was at 25");
        assert_eq!(old(50, 30), [0, 1]);
        assert!(old(50, 100).is_empty());
        assert_eq!(old(1000, 0), [0, 1, 2, 3], "two remain");
        assert!(too_old(&all[..1], 1000, Duration::ZERO).is_empty());
        let mut misdated = all.clone();
        misdated[1].wall_ns = 9000;
        assert_eq!(too_old(&misdated, 50, Duration::from_nanos(15)), [0, 1, 2]);
    }
}
