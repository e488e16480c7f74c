//! The sending end of a migration: copies the state of a running guest to a new backup, whose log begins after that
//! state. A backup that does not replay the log then gets checkpoints: what the guest has changed since the last time.
//!
//! A separate thread makes the copy, and puts chunks into a short queue. If the queue is full, the link is the
//! bottleneck, and the next chunks are compressed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use lockstep_machine::os::host_events::HostEvents;
use tokio::sync::mpsc::{Receiver, Sender, channel, error::TrySendError};

use super::VmHandle;
use super::checkpoints::{Checkpoints, Part};
use super::chunk::compressed;
use super::precopy::{self, Changes, CopyError, Destination, LastPart};
use super::progress::Bar;
use crate::disk::port::DiskPort;
use crate::execution::schedule::{Cadence, Schedule};
use crate::status::TransferStatus;

/// Maximum number of chunks that wait for the link.
const QUEUE: usize = 4;
/// Number of rounds after which the guest is paused for the last one in any case.
const MAX_ROUNDS: u32 = 40;
/// The data of the last round may take this long on the link.
const LAST_ROUND: Duration = Duration::from_millis(10);
/// Limits for the data of the last round, bytes: the lower one is always small enough, the upper one is exceeded only
/// after `MAX_ROUNDS`.
const LAST_BYTES: (u64, u64) = (256 << 10, 16 << 20);
/// Slow-down of the guest, per mille: the increase for each round that does not bring the end nearer, and the maximum.
const SLOW_DOWN: (u64, u64) = (100, 900);

/// The settings of a migration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// Maximum number of bytes per second on the link; `None`: no limit.
    pub bytes_per_s: Option<u64>,
    /// Time between two checkpoints, or zero for checkpoints on demand; `None`: the backup replays the log.
    pub checkpoint_every: Option<Duration>,
}

/// What the guest is paused for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// For the end of the transfer. Outputs from this entry on have to wait for the new backup.
    Transfer {
        /// The number of the entry.
        entries: u64,
    },
    /// For a checkpoint.
    Checkpoint,
}

/// What the channel thread has to send: first chunks, then the state. The same follows for each checkpoint.
#[derive(Debug)]
pub enum Sent {
    /// The payload of a Chunk frame.
    Chunk(Vec<u8>),
    /// The guest was paused and its remaining state captured. This is the last message of a transfer.
    State {
        /// Entries of the log before that state; later outputs are held.
        entries: u64,
        /// The payload of the State frame.
        bytes: Vec<u8>,
    },
    /// The migration has failed. This is the last message.
    Failed(CopyError),
}

/// The progress of a migration.
#[derive(Debug, Default)]
struct Progress {
    /// Bytes of memory and disk that have to be copied, as far as known.
    total_bytes: AtomicU64,
    /// Bytes copied so far. Data that changes is copied and counted again.
    copied_bytes: AtomicU64,
    /// Bytes sent.
    sent_bytes: AtomicU64,
    /// Number of rounds begun.
    rounds: AtomicU64,
    /// How long the guest was paused, nanoseconds.
    stop_ns: AtomicU64,
}

/// A migration in progress. Dropping it cancels it: after the drop, the migration does not affect the guest any more.
pub struct Source {
    /// The protocol's number of this transfer.
    pub transfer: u64,
    sent: Receiver<Sent>,
    progress: Arc<Progress>,
    cancel: Arc<Cancel>,
    schedule: Arc<Schedule>,
    /// How many states it has handed out.
    states: u64,
    /// The next checkpoint waits until the backup has acknowledged these entries.
    unacknowledged: Option<u64>,
    began: Instant,
    /// The duration, once everything was sent.
    took: Option<Duration>,
    bar: Bar,
}

/// Whether the migration was cancelled.
#[derive(Default)]
struct Cancel {
    flag: AtomicBool,
    /// Locked while the migration affects the guest, so that [`set`](Self::set) waits for that.
    acting: Mutex<()>,
}

impl Cancel {
    fn set(&self) {
        let _acting = self.acting.lock().unwrap_or_else(PoisonError::into_inner);
        self.flag.store(true, SeqCst);
    }

    /// Calls `what` unless the migration was cancelled. It cannot be cancelled during the call.
    fn unless_set<T>(&self, what: impl FnOnce() -> T) -> Result<T, CopyError> {
        let _acting = self.acting.lock().unwrap_or_else(PoisonError::into_inner);
        if self.flag.load(SeqCst) { Err(CopyError::Unwanted) } else { Ok(what()) }
    }
}

impl Source {
    /// Begins to copy `vm` and its `disk` on a separate thread, which may run a moment longer than this value exists.
    /// `at_pause` is called on the vCPU thread whenever the guest is paused. If the copy cannot begin, it is reported
    /// as [failed](Sent::Failed), and the guest continues to run.
    pub(crate) fn begin(
        transfer: u64,
        vm: VmHandle,
        disk: Option<Arc<DiskPort>>,
        settings: Settings,
        checkpoints: Checkpoints,
        at_pause: impl Fn(Pause) + Clone + Send + 'static,
    ) -> Self {
        let (to, sent) = channel(QUEUE);
        let (schedule, is_new) = (checkpoints.schedule.clone(), checkpoints.missing.is_none());
        let not_begun = to.clone();
        let (progress, cancel, began) = (Arc::new(Progress::default()), Arc::new(Cancel::default()), Instant::now());
        let mut link = Copier {
            settings,
            to,
            progress: progress.clone(),
            cancel: cancel.clone(),
            compress: false,
            began,
            packing_since: began,
            round: Round { began, sent_before: 0, left_bytes: 0 },
            slow_down: 0,
            pace: Pace::new(&vm.events),
            events: vm.events.clone(),
        };
        let thread = thread::Builder::new().name("transfer".into()).spawn(move || {
            match link.copy(&vm, disk, checkpoints, at_pause) {
                Ok(()) | Err(CopyError::Unwanted) => {}
                Err(error) => {
                    // The channel is closed if the migration was cancelled.
                    let _ = link.to.blocking_send(Sent::Failed(error));
                }
            }
        });
        match thread {
            Ok(_) if is_new => tracing::info!("sending the guest's state to a new standby"),
            Ok(_) => {}
            Err(error) => {
                let sent = not_begun.try_send(Sent::Failed(CopyError::Thread(error)));
                sent.expect("the queue is empty, and its other end is here");
            }
        }
        let bar = Bar::new("state to the new standby");
        let took = (!is_new).then_some(Duration::ZERO);
        Source { transfer, sent, progress, cancel, schedule, states: 0, unacknowledged: None, began, took, bar }
    }

    /// Waits for the next message to send; forever after the last one.
    async fn next(&mut self) -> Sent {
        let Some(sent) = self.sent.recv().await else { return std::future::pending().await };
        if let Sent::State { entries, .. } = sent {
            (self.unacknowledged, self.states) = (Some(entries), self.states + 1);
        }
        if matches!(sent, Sent::State { .. }) && self.took.is_none() {
            self.took = Some(self.began.elapsed());
            self.bar.finish();
            let status = self.status();
            tracing::info!(
                mib = status.sent_bytes >> 20,
                ms = status.elapsed_ms,
                rounds = status.rounds,
                stop_us = status.stop_ns / 1000,
                "the new standby has the guest's state"
            );
        }
        sent
    }

    /// The backup protects the guest, and has acknowledged this number of entries.
    pub fn acknowledged(&mut self, entries: u64) {
        if self.unacknowledged.take_if(|waits_for| *waits_for <= entries).is_some() {
            self.schedule.note_acknowledged();
        }
    }

    /// Whether a backup with checkpoints is to get a state that was captured already.
    pub(crate) fn owes_state(&self) -> bool {
        self.schedule.has_more_than(self.states)
    }

    /// Sends nothing more, and does not affect the guest any more.
    pub(crate) fn cancel(&mut self) {
        self.cancel.set();
        self.schedule.cancel();
        self.sent.close();
        while self.sent.try_recv().is_ok() {}
    }

    /// The current progress.
    pub fn status(&self) -> TransferStatus {
        let status = TransferStatus {
            total_bytes: self.progress.total_bytes.load(SeqCst),
            copied_bytes: self.progress.copied_bytes.load(SeqCst),
            sent_bytes: self.progress.sent_bytes.load(SeqCst),
            rounds: self.progress.rounds.load(SeqCst),
            stop_ns: self.progress.stop_ns.load(SeqCst),
            elapsed_ms: self.took.unwrap_or_else(|| self.began.elapsed()).as_millis() as u64,
        };
        if self.took.is_none() {
            self.bar.show(status.copied_bytes, status.total_bytes);
        }
        status
    }
}

/// Waits for the next message of `source`; forever without a migration.
pub async fn next(source: &mut Option<Source>) -> Sent {
    match source {
        Some(source) => source.next().await,
        None => std::future::pending().await,
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.cancel.set();
        self.schedule.cancel();
    }
}

/// Makes the copying thread rest after each chunk, to leave processor time to the guest. For a guest that is always
/// busy, the rest is `patience` times as long as packing the chunk took; for a partly idle guest it is proportionally
/// shorter.
///
/// Reading, sending and receiving pages takes processor time on both hosts, which the guest and its network need as
/// well. An idle guest is copied at the full speed of the link.
struct Pace {
    patience: f64,
    /// Start of the current measurement of `busy`, and the guest's idle time at that moment.
    since: Instant,
    idle_ns: u64,
    busy: f64,
    /// Rest that is still due.
    owed: Duration,
}

/// The `patience` as long as each round brings the end nearer.
const PATIENCE: f64 = 10.0;
/// Shorter rests are added up.
const SHORTEST_REST: Duration = Duration::from_micros(500);
/// Minimum duration of a measurement of how busy the guest is.
const BUSY_OVER: Duration = Duration::from_millis(5);

impl Pace {
    fn new(events: &HostEvents) -> Self {
        Pace { patience: PATIENCE, since: Instant::now(), idle_ns: events.idle_ns(), busy: 0.0, owed: Duration::ZERO }
    }

    /// Rests after a chunk that took `packed` to pack. Short rests are added up.
    fn rest(&mut self, events: &HostEvents, packed: Duration) {
        let elapsed = self.since.elapsed();
        if elapsed >= BUSY_OVER {
            let idle_ns = events.idle_ns();
            let waited = idle_ns.saturating_sub(self.idle_ns) as f64 / elapsed.as_nanos() as f64;
            (self.since, self.idle_ns, self.busy) = (Instant::now(), idle_ns, (1.0 - waited).clamp(0.0, 1.0));
        }
        self.owed += packed.mul_f64(self.patience * self.busy);
        if self.owed >= SHORTEST_REST {
            let began = Instant::now();
            thread::sleep(self.owed);
            self.owed = self.owed.saturating_sub(began.elapsed());
        }
    }

    /// Shortens the rests, because the end does not come nearer. Returns false if there were none any more.
    fn hurry(&mut self) -> bool {
        let had = self.patience > 0.0;
        self.patience = if self.patience > 1.0 { self.patience / 4.0 } else { 0.0 };
        had
    }
}

/// A round of the copy.
struct Round {
    began: Instant,
    /// Bytes sent before this round, and bytes to copy in it.
    sent_before: u64,
    left_bytes: u64,
}

/// The copying thread's state and its end of the queue.
struct Copier {
    settings: Settings,
    to: Sender<Sent>,
    progress: Arc<Progress>,
    cancel: Arc<Cancel>,
    compress: bool,
    began: Instant,
    packing_since: Instant,
    round: Round,
    /// The guest's slow-down, per mille.
    slow_down: u64,
    pace: Pace,
    events: Arc<HostEvents>,
}

impl Copier {
    fn copy(
        &mut self,
        vm: &VmHandle,
        disk: Option<Arc<DiskPort>>,
        mut checkpoints: Checkpoints,
        at_pause: impl Fn(Pause) + Clone + Send + 'static,
    ) -> Result<(), CopyError> {
        let schedule = self.settings.checkpoint_every.map(|_| checkpoints.schedule.clone());
        let at_pause = move |pause| {
            schedule.iter().for_each(|schedule| schedule.note_taken());
            at_pause(pause);
        };
        let changes = match checkpoints.missing.take() {
            Some(pages) => Changes::of(pages),
            None => {
                let copied = self.copy_all(vm, disk, at_pause.clone());
                super::heap::release_free_memory();
                copied?
            }
        };
        let Some(every) = self.settings.checkpoint_every else { return Ok(()) };
        let cancel = self.cancel.clone();
        let at_pause = move || cancel.unless_set(|| at_pause(Pause::Checkpoint)).is_ok();
        checkpoints.take(vm, changes, Cadence::new(every), at_pause, |part| self.send_part(part))
    }

    /// Sends the whole state. Returns what the guest changes after it.
    fn copy_all(
        &mut self,
        vm: &VmHandle,
        disk: Option<Arc<DiskPort>>,
        at_pause: impl Fn(Pause) + Send + 'static,
    ) -> Result<Changes, CopyError> {
        let cancel = self.cancel.clone();
        let stood_still = precopy::copy(vm, disk, self, move |still| {
            cancel.unless_set(|| {
                let began = Instant::now();
                at_pause(Pause::Transfer { entries: still.entries() });
                (still.take(), began.elapsed())
            })
        });
        // If the migration was cancelled, the slow-down was reset then, and another migration may have begun.
        self.cancel.unless_set(|| self.events.set_slow_down(0))?;
        let (taken, changes) = stood_still?;
        let (last, stop) = taken?;
        self.progress.stop_ns.store(stop.as_nanos() as u64, SeqCst);
        let last = last?;
        let bytes: usize = last.chunks.iter().map(Vec::len).sum();
        self.progress.sent_bytes.fetch_add(bytes as u64, SeqCst);
        self.send_last(last).map(|()| changes)
    }

    fn send_last(&mut self, last: LastPart) -> Result<(), CopyError> {
        last.chunks.into_iter().try_for_each(|chunk| self.send_part(Part::Chunk(chunk)))?;
        self.send_part(Part::State(&last.state))
    }

    fn send_part(&mut self, part: Part<'_>) -> Result<(), CopyError> {
        self.queue(match part {
            Part::Chunk(chunk) => Sent::Chunk(if self.compress { compressed(chunk) } else { chunk }),
            Part::State(state) => Sent::State { entries: state.position.entries(), bytes: state.to_bytes() },
        })
    }

    fn queue(&mut self, sent: Sent) -> Result<(), CopyError> {
        // If the queue is not full, the link keeps up, and compression would only take processor time from the guest.
        match self.to.try_send(sent) {
            Ok(()) => self.compress = false,
            Err(TrySendError::Full(sent)) => {
                self.compress = true;
                self.to.blocking_send(sent).map_err(|_| CopyError::Unwanted)?;
            }
            Err(TrySendError::Closed(_)) => return Err(CopyError::Unwanted),
        }
        Ok(())
    }
}

impl Destination for Copier {
    fn runs_on(&mut self, rounds: u32, left_bytes: u64) -> bool {
        let sent = self.progress.sent_bytes.load(SeqCst);
        let before = std::mem::replace(&mut self.round, Round { began: Instant::now(), sent_before: sent, left_bytes });
        if rounds > 0 {
            let sent = sent - before.sent_before;
            let per_s = sent as f64 / before.began.elapsed().as_secs_f64().max(1e-6);
            let may_be_left = ((per_s * LAST_ROUND.as_secs_f64()) as u64).clamp(LAST_BYTES.0, LAST_BYTES.1);
            tracing::debug!(rounds, sent, left_bytes, may_be_left, "a round of the state transfer");
            if left_bytes <= may_be_left || rounds >= MAX_ROUNDS {
                return false;
            }
        }
        if rounds > 1 && left_bytes > before.left_bytes / 2 && !self.pace.hurry() {
            if self.settings.checkpoint_every.is_some() {
                // Each checkpoint of such a guest is as large as this rest.
                return false;
            }
            // The guest writes about as fast as the link transfers. Slow it down so that the migration ends.
            self.slow_down = (self.slow_down + SLOW_DOWN.0).min(SLOW_DOWN.1);
            // If the migration was cancelled, sending the next chunk fails.
            let _ = self.cancel.unless_set(|| self.events.set_slow_down(self.slow_down));
        }
        self.progress.total_bytes.fetch_add(left_bytes, SeqCst);
        self.progress.rounds.store(u64::from(rounds) + 1, SeqCst);
        true
    }

    fn compresses(&self) -> bool {
        self.compress
    }

    fn copied(&mut self, bytes: u64) {
        self.progress.copied_bytes.fetch_add(bytes, SeqCst);
    }

    /// Sends a chunk, then rests.
    fn send(&mut self, chunk: Vec<u8>) -> Result<(), CopyError> {
        let packed = self.packing_since.elapsed();
        let sent = self.progress.sent_bytes.fetch_add(chunk.len() as u64, SeqCst) + chunk.len() as u64;
        if let Some(per_s) = self.settings.bytes_per_s {
            let due = Duration::from_secs_f64(sent as f64 / per_s.max(1) as f64);
            thread::sleep(due.saturating_sub(self.began.elapsed()));
        }
        self.queue(Sent::Chunk(chunk))?;
        self.pace.rest(&self.events, packed);
        self.packing_since = Instant::now();
        Ok(())
    }
}
