//! Makes the snapshots of a machine that runs on this host, and stores them with its log.
//!
//! A snapshot is due when the guest has computed for some time, because a restore takes about as long to replay that.
//! So an idle guest gets almost none. One is also due when the log has [grown](super::growth) much, or the log before it
//! needs something that should go: a detached image, or a snapshot of a volume. Most snapshots are increments, with only the pages that have changed.

use std::convert::Infallible;
use std::fs::File;
use std::io::Seek;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use anyhow::Context;
use lockstep_machine::log::file::LogWriter;
use lockstep_machine::machine::pages::{DirtyLog, RestingLog};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_os::priority::set_ordinary_priority;
use lockstep_os::task::Runtime;
use lockstep_store::machine_log::client::{LogAccess, Progress};
use lockstep_store::machine_log::snapshots::{ANNOUNCEMENT_PAUSE, Series, SnapshotRecord};
use lockstep_store::machine_log::upkeep::Upkeep;
use lockstep_store::space::ScratchWriter;
use tempfile::NamedTempFile;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::HostLog;
use super::growth::{Growth, SHORTAGE_PAUSE, STEP_BYTES};
use super::pace::Pace;
use super::volume_snapshots::VolumeSnapshots;
use crate::disk::port::DiskPort;
use crate::disk::queue::ReadBudget;
use crate::disk::references::References;
use crate::host::outgoing::{Outgoing, Place};
use crate::migration::VmHandle;
use crate::migration::heap::release_free_memory;
use crate::migration::precopy::{self, CopyError, Destination, Still};
use crate::net::early::Early;
use crate::status::SnapshotStatus;

/// The guest is paused for the last pages when at most this many bytes are left.
const FEW_BYTES: u64 = 1 << 20;
/// Snapshots that the guest's work makes due begin at least so many times as far apart as the last one took.
const REST_FACTOR: u32 = 4;
/// No snapshot counts as longer for that.
const LONGEST_SNAPSHOT: Duration = Duration::from_secs(30);
/// The shortest time between two looks at what the guest has computed.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// The time after a failed snapshot until the next attempt. Unless it is urgent, this doubles up to the second value.
const RETRY_PAUSE: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(30)];
/// So many failures in a row are reported in the status.
const LASTING_FAILURES: u32 = 3;

/// How long the guest computes before its first snapshot on this host, and before each later one.
#[derive(Clone, Copy, Debug)]
pub(in crate::host) struct Schedule {
    first: Duration,
    after: Duration,
    /// The first one is repeated until it is stored, even if the guest is idle.
    is_urgent: bool,
}

impl Schedule {
    /// The host before this one may have been close to its next snapshot. A long `recovery` shows that it was, and each
    /// further restore would take longer still.
    pub fn new(after: Duration, recovery: Duration) -> Self {
        Schedule { first: (after / 2).saturating_sub(recovery), after, is_urgent: false }
    }

    /// The first snapshot is due at once.
    pub(crate) fn urgent(after: Duration) -> Self {
        Schedule { first: Duration::ZERO, after, is_urgent: true }
    }
}

/// The thread that makes the snapshots. It ends when this is dropped.
pub(in crate::host) struct SnapshotThread {
    _alive: watch::Sender<()>,
    trigger: Trigger,
    outcome: watch::Receiver<Outcome>,
    pace: Pace,
    /// `None`: the guest has no volume.
    references: Option<Arc<References>>,
}

/// What wakes the thread.
#[derive(Clone)]
struct Trigger {
    /// The bytes that this host has logged, in steps.
    logged: watch::Sender<u64>,
    /// A snapshot is due, whatever the guest has computed.
    is_requested: Arc<AtomicBool>,
}

impl Trigger {
    fn request(&self) {
        self.is_requested.store(true, SeqCst);
        self.logged.send_modify(|_| ());
    }
}

/// What the thread has found and done.
struct Outcome {
    /// A write quorum has one of its snapshots.
    has_stored: bool,
    /// How many attempts in a row have failed, and why the last one has.
    failures: Option<(u32, String)>,
    /// See [`Growth::limit`].
    limit: u64,
    /// See [`Growth::lacks_room`].
    lacks_room: bool,
}

impl SnapshotThread {
    /// Starts it for the machine that logs to `outgoing`. This host has `logged` so many bytes. `None`: it does not write the
    /// log, or has no thread left.
    pub fn start(
        vm: VmHandle,
        outgoing: Arc<Outgoing>,
        disk: Option<Arc<DiskPort>>,
        host_log: &HostLog,
        schedule: Schedule,
        logged: u64,
    ) -> Option<Self> {
        let log = host_log.written()?;
        let (alive, mut dropped) = watch::channel(());
        let growth = Growth::new(log.upkeep(), vm.boot.memory_bytes, logged);
        let pace = Pace::new(Instant::now().into_std(), logged);
        let trigger = Trigger { logged: watch::Sender::new(logged), is_requested: Arc::default() };
        let (told, outcome) =
            watch::channel(Outcome { has_stored: false, failures: None, limit: u64::MAX, lacks_room: false });
        let volumes = disk.and_then(|disk| VolumeSnapshots::new(disk, log, vm.boot.memory_bytes, outgoing.next()));
        let references = volumes.as_ref().map(VolumeSnapshots::references);
        let own_trigger = trigger.clone();
        let keep_volumes = async move {
            let Some(volumes) = volumes else { return std::future::pending().await };
            volumes.run(|| own_trigger.request()).await
        };
        let mut maker = Maker {
            is_requested: trigger.is_requested.clone(),
            vm,
            outgoing,
            access: log.access().clone(),
            upkeep: log.upkeep(),
            progress: log.progress(),
            early: host_log.early.clone(),
            dropped: dropped.clone(),
            previous: None,
            logged: trigger.logged.subscribe(),
            growth,
            outcome: told,
        };
        std::thread::Builder::new()
            .name("snapshots".into())
            .spawn(move || {
                set_ordinary_priority();
                let work = async {
                    tokio::select! {
                        biased;
                        _ = dropped.changed() => {}
                        never = maker.run(schedule) => match never {},
                        never = keep_volumes => match never {},
                    }
                };
                match Runtime::single_threaded() {
                    Ok(runtime) => runtime.block_on(work),
                    Err(error) => tracing::warn!(%error, "this host makes no snapshots"),
                }
            })
            .ok()?;
        Some(SnapshotThread { _alive: alive, trigger, outcome, pace, references })
    }

    /// Makes a snapshot due, because the last one has an image that the guest has detached.
    pub fn request(&self) {
        self.trigger.request();
    }

    /// Sets whether every host that may replay the next entries can follow references.
    pub fn allow_references(&self, is_allowed: bool) {
        self.references.iter().for_each(|references| references.table().is_allowed = is_allowed);
    }

    /// This host has logged so many bytes by now, and has begun to `read` so many since the last call. Returns whether the
    /// guest has to wait, because its log is short of room, and how many bytes it may read.
    pub fn pace(&mut self, logged: u64, read: u64) -> (bool, ReadBudget) {
        if logged - *self.trigger.logged.borrow() >= STEP_BYTES {
            self.trigger.logged.send_replace(logged);
        }
        self.pace.update(Instant::now().into_std(), logged, read, self.outcome.borrow().limit);
        (self.pace.is_stalled(), self.pace.read_budget())
    }

    /// Whether a write quorum has one of its snapshots.
    pub fn has_stored(&self) -> bool {
        self.outcome.borrow().has_stored
    }

    /// Why the last attempt has failed.
    pub fn problem(&self) -> Option<String> {
        self.outcome.borrow().failures.as_ref().map(|(_, text)| text.clone())
    }

    /// What keeps the log from being shortened.
    pub fn status(&self) -> SnapshotStatus {
        let outcome = self.outcome.borrow();
        let lasting = outcome.failures.as_ref().filter(|(count, _)| *count >= LASTING_FAILURES);
        SnapshotStatus { failure: lasting.map(|(_, text)| text.clone()), lacks_room: outcome.lacks_room }
    }
}

impl Drop for SnapshotThread {
    fn drop(&mut self) {
        // The thread keeps the table until it notices.
        self.allow_references(false);
    }
}

struct Maker {
    vm: VmHandle,
    outgoing: Arc<Outgoing>,
    access: LogAccess,
    upkeep: Upkeep,
    progress: watch::Receiver<Progress>,
    early: Arc<Early>,
    dropped: watch::Receiver<()>,
    /// The snapshots so far, and what has changed since the last one.
    previous: Option<(Series, RestingLog)>,
    logged: watch::Receiver<u64>,
    is_requested: Arc<AtomicBool>,
    growth: Growth,
    outcome: watch::Sender<Outcome>,
}

/// A snapshot, or an increment, in a file of this host.
struct Taken {
    file: NamedTempFile,
    /// The bytes of the file that are memory. The other state follows.
    memory_bytes: u64,
    entry: u64,
    wall_ns: u64,
    place: oneshot::Receiver<Place>,
    changes: RestingLog,
}

impl Maker {
    /// How long the guest has computed on this host. A wait for a processor is no work: a restore does not repeat it,
    /// and snapshots would add to the load of a busy host.
    fn work(&self) -> Duration {
        Duration::from_nanos(self.vm.events.used_ns().unwrap_or(0))
    }

    async fn run(&mut self, Schedule { first, after, is_urgent }: Schedule) -> Infallible {
        let (mut due, mut earliest) = (self.work().saturating_add(first), Instant::now());
        let (mut announced_at, mut retry_at) = (None::<Instant>, None::<Instant>);
        loop {
            // Without announcements, the nodes make the snapshots that this host cannot make.
            if retry_at.is_none() && announced_at.is_none_or(|at| at.elapsed() >= ANNOUNCEMENT_PAUSE) {
                announced_at = self.upkeep.announce_snapshots().await.ok().map(|()| Instant::now());
            }
            let logged = self.look_at_room(retry_at.is_some()).await;
            if self.is_requested.swap(false, SeqCst) {
                due = Duration::ZERO;
            }
            let left = match retry_at {
                Some(at) => at.saturating_duration_since(Instant::now()),
                None if self.growth.is_due(logged) => Duration::ZERO,
                None => due.saturating_sub(self.work()).max(earliest.saturating_duration_since(Instant::now())),
            };
            if !left.is_zero() {
                let longest = if self.growth.lacks_room() { SHORTAGE_PAUSE } else { ANNOUNCEMENT_PAUSE };
                let end = Instant::now() + left.min(longest);
                sleep(LOOK_PAUSE).await;
                let _ = timeout_at(end, self.logged.changed()).await;
                continue;
            }
            self.previous.take_if(|(series, _)| series.is_long() || self.growth.wants_whole(logged));
            let (began, work, is_increment) = (Instant::now(), self.work(), self.previous.is_some());
            let made = self.make().await.map_err(|error| format!("{error:#}"));
            release_free_memory();
            // Waiting for sick nodes must not put off the next attempt for long.
            let rest = began.elapsed().min(LONGEST_SNAPSHOT) * REST_FACTOR;
            match made {
                Ok(()) => {
                    self.outcome.send_modify(|outcome| (outcome.has_stored, outcome.failures) = (true, None));
                    (retry_at, due, earliest) = (None, work.saturating_add(after), began + rest);
                }
                Err(text) if is_increment => tracing::debug!("no increment, so the next snapshot is whole: {text}"),
                Err(text) => {
                    let ([first, longest], failures) = (RETRY_PAUSE, self.note_failure(text));
                    let pause = first.saturating_mul(2u32.saturating_pow(failures - 1)).max(rest).min(longest);
                    let hurries = is_urgent && !self.outcome.borrow().has_stored;
                    retry_at = Some(Instant::now() + if hurries { first } else { pause });
                }
            }
        }
    }

    /// Renews the limit of the log. Returns the bytes that this host has logged.
    async fn look_at_room(&mut self, has_failed: bool) -> u64 {
        let (logged, lacked_room) = (*self.logged.borrow_and_update(), self.outcome.borrow().lacks_room);
        self.growth.renew(logged, has_failed).await;
        let (limit, lacks_room) = (self.growth.limit(), self.growth.lacks_room());
        if lacks_room && !lacked_room {
            tracing::warn!(
                "the guest is slowed: its log leaves the storage nodes no room for a snapshot (lockstep df)"
            );
        }
        self.outcome.send_modify(|outcome| (outcome.limit, outcome.lacks_room) = (limit, lacks_room));
        logged
    }

    /// Returns how many attempts in a row have failed.
    fn note_failure(&self, text: String) -> u32 {
        let (count, before) = self.outcome.borrow().failures.clone().unwrap_or_default();
        // The same problem may last for hours.
        if text != before && !self.vm.events.ended() {
            tracing::warn!("no new snapshot: {text}");
        }
        self.outcome.send_modify(|outcome| outcome.failures = Some((count + 1, text)));
        count + 1
    }

    async fn make(&mut self) -> anyhow::Result<()> {
        let previous = self.previous.take();
        let (series, changes) = previous.and_then(|(series, changes)| Some((series, changes.resume()?))).unzip();
        let Taken { file, memory_bytes, entry, wall_ns, place, changes } = self.take(changes)?;
        let logged = *self.logged.borrow();
        let Place { batch, skip_bytes } = place.await.context("the log has ended")?;
        self.progress
            .wait_for(|progress| progress.allows_snapshot(entry))
            .await
            .context("another host writes the log")?;
        // A restore could not go back behind the snapshot.
        self.early.until_resolved(entry).await;
        let record = SnapshotRecord { entry, batch, skip_bytes, wall_ns, bytes: 0 };
        let series = series.unwrap_or_default().store(&self.access, record, file.path(), memory_bytes).await?;
        self.previous = Some((series, changes));
        self.growth.cover(logged);
        Ok(())
    }

    /// Writes a snapshot to a file. With `changes`, that is only what continues the memory of the last one.
    fn take(&self, changes: Option<DirtyLog>) -> anyhow::Result<Taken> {
        let file = super::snapshot_file()?;
        let mut position: &File = file.as_file();
        let mut log = LogWriter::from_state(ScratchWriter::new(position.try_clone()?), &self.vm.boot)?;
        let outgoing = self.outgoing.clone();
        let at_stop =
            move |still: Still<'_>| Ok::<_, CopyError>((still.take()?, wall_clock_ns(), outgoing.locate_next()));
        let mut rounds = Rounds { log: &mut log, dropped: &self.dropped, left_before: u64::MAX };
        let (last, changes) = match changes {
            None => precopy::copy(&self.vm, None, &mut rounds, at_stop)?,
            Some(changes) => {
                // The first snapshot of the series has the log's head.
                position.rewind()?;
                precopy::copy_changes(&self.vm, changes, &mut rounds, at_stop)?
            }
        };
        let (last, wall_ns, place) = last?;
        last.chunks.iter().try_for_each(|chunk| log.put_chunk(chunk, 0))?;
        let memory_bytes = position.stream_position()?;
        log.put_state(&last.state.to_bytes(), &last.state.position, 0)?;
        log.close()?;
        // Not to 0 before the first write: ext4 would then write the file to the disk when it is closed.
        let end = position.stream_position()?;
        position.set_len(end)?;
        Ok(Taken { file, memory_bytes, entry: last.state.position.entries(), wall_ns, place, changes: changes.rest() })
    }
}

/// Writes the memory while the guest runs, in as many rounds as make its pause shorter.
struct Rounds<'a> {
    log: &'a mut LogWriter<ScratchWriter>,
    dropped: &'a watch::Receiver<()>,
    /// The bytes of the last round.
    left_before: u64,
}

impl Destination for Rounds<'_> {
    fn runs_on(&mut self, rounds: u32, left_bytes: u64) -> bool {
        let shrinks = left_bytes < std::mem::replace(&mut self.left_before, left_bytes) / 4 * 3;
        rounds == 0 || (shrinks && left_bytes > FEW_BYTES)
    }

    fn compresses(&self) -> bool {
        true
    }

    fn send(&mut self, chunk: Vec<u8>) -> Result<(), CopyError> {
        self.dropped.has_changed().map_err(|_| CopyError::Unwanted)?;
        Ok(self.log.put_chunk(&chunk, 0)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_restore_is_followed_by_a_snapshot_at_once() {
        let first = |recovery| Schedule::new(Duration::from_secs(8), Duration::from_secs(recovery)).first.as_secs();
        assert_eq!([0, 1, 4, 60].map(first), [4, 3, 0, 0]);
    }
}
