//! The log of the last stretch, in memory. It has segments, each of which begins with a snapshot or with the boot.

use std::collections::VecDeque;
use std::sync::mpsc::Sender;

use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::entry::Entry;
use lockstep_machine::machine::incident::Incident;
use lockstep_machine::machine::snapshot::MachineState;
use lockstep_store::machine_log::Batch;
use tokio::sync::oneshot;

use super::Limits;
use super::snapshots::{Changes, LastPages};
use crate::console::state::ConsoleState;
use crate::console_port::wire::Answer;
use crate::migration::state::GuestState;
use crate::status::StretchStatus;

/// The most segments. Each has a snapshot, which may need as much room as the guest's memory.
const SEGMENTS: usize = 3;

/// Entries are gathered into batches of this size.
const BATCH_BYTES: usize = 64 << 10;

/// The most recordings that wait to be written. They keep their entries in memory.
const MOST_WAITING: usize = 4;

/// Why there is no stretch to save.
pub const NOTHING: &str = "this host keeps no stretch of the run just now";

/// The number of the "snapshot" that is the guest's boot.
pub const BOOT: u64 = 0;

/// The guest's clocks, in nanoseconds. They follow from its log, so they are the same on both hosts of a pair.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clocks {
    pub clock_ns: u64,
    pub wall_ns: u64,
}

/// Why a stretch is saved.
pub enum Cause {
    Incident(Incident),
    Request(oneshot::Sender<Answer>),
}

/// A recording that is to be written.
pub struct Recording {
    pub cause: Cause,
    /// The number of the snapshot with which it starts.
    pub snapshot: u64,
    pub batches: Vec<Batch>,
    pub length_ns: u64,
    /// The guest's wall clock at its end.
    pub wall_ns: u64,
}

/// What the keeper's thread does, in this order.
pub enum Work {
    /// Copy the memory for the next snapshot while the guest runs, and call [`Stretch::copied`].
    Copy,
    /// The rest of that snapshot, and its number.
    Complete(u64, LastPages, Box<GuestState>),
    /// No snapshot before this one is needed any more.
    StartAt(u64),
    /// No snapshot is needed any more.
    Clear,
    Save(Recording),
    End,
}

struct Segment {
    snapshot: u64,
    began_ns: u64,
    batches: Vec<Batch>,
    bytes: u64,
}

/// How far the next snapshot is.
enum Copying {
    /// It has not begun, and will not before the guest's clock shows this.
    NotBefore(u64),
    Asked,
    /// The guest must stop for the rest.
    Ready(Changes),
}

/// The stretch of one machine.
pub struct Stretch {
    limits: Limits,
    segments: VecDeque<Segment>,
    encoder: Encoder,
    /// The newest entries of the last segment, which are in no batch yet, and how many they are.
    open: (Vec<u8>, u32),
    now: Clocks,
    copying: Copying,
    /// The number of the newest snapshot.
    newest: u64,
    /// An incident that is saved with the next entry, because a replay runs only as far as its log goes.
    incident: Option<Incident>,
    /// How many recordings wait to be written.
    waiting: usize,
    work: Sender<Work>,
}

impl Stretch {
    /// An empty stretch. With `boots`, it begins at once; otherwise with its first snapshot.
    pub fn new(limits: Limits, boots: bool, work: Sender<Work>) -> Self {
        let first = Segment { snapshot: BOOT, began_ns: 0, batches: Vec::new(), bytes: 0 };
        Stretch {
            limits,
            segments: boots.then_some(first).into_iter().collect(),
            encoder: Encoder::new(),
            open: Default::default(),
            now: Clocks::default(),
            copying: Copying::NotBefore(0),
            newest: BOOT,
            incident: None,
            waiting: 0,
            work,
        }
    }

    /// Gives work to the keeper's thread.
    pub fn ask(&self, work: Work) {
        // This fails only if the thread has panicked.
        let _ = self.work.send(work);
    }

    fn length_ns(&self) -> u64 {
        self.limits.seconds.saturating_mul(1_000_000_000)
    }

    fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    fn age_ns(&self, segment: &Segment) -> u64 {
        self.now.clock_ns.saturating_sub(segment.began_ns)
    }

    /// Appends an entry. Returns whether the machine's state is [wanted](Self::captured).
    pub fn append(&mut self, entry: &Entry, now: Clocks) -> bool {
        self.now = now;
        if let Some(last) = self.segments.back_mut() {
            let before = self.open.0.len();
            match self.encoder.encode(entry, &mut self.open.0) {
                Ok(()) => {
                    self.open.1 += 1;
                    last.bytes += (self.open.0.len() - before) as u64;
                }
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "the kept stretch is lost");
                    self.lose();
                }
            }
        }
        if let Some(incident) = self.incident.take()
            && let Err(why) = self.save(Cause::Incident(incident.clone()))
        {
            tracing::warn!("{incident}, and no recording is saved: {why}");
        }
        if self.open.0.len() >= BATCH_BYTES {
            self.close_batch();
        }
        self.drop_old();
        if matches!(self.copying, Copying::NotBefore(ns) if ns <= now.clock_ns) && self.needs_segment() {
            self.copying = Copying::Asked;
            self.ask(Work::Copy);
        }
        matches!(self.copying, Copying::Ready(_))
    }

    fn close_batch(&mut self) {
        let (bytes, count) = std::mem::take(&mut self.open);
        if let Some(last) = self.segments.back_mut().filter(|_| count > 0) {
            let first = self.encoder.entries() - u64::from(count);
            last.batches.push(Batch { first, count, bytes: bytes.into_boxed_slice().into() });
        }
    }

    /// Drops the segments that are not needed for the length, or for which there is no room.
    fn drop_old(&mut self) {
        while self.segments.get(1).is_some_and(|next| self.age_ns(next) >= self.length_ns())
            || self.bytes() > self.limits.log_bytes
        {
            self.segments.pop_front();
            match self.segments.front() {
                Some(first) => self.ask(Work::StartAt(first.snapshot)),
                None => self.lose(),
            }
        }
    }

    fn needs_segment(&self) -> bool {
        let is_full = |last: &Segment| {
            self.age_ns(last) >= self.length_ns() / (SEGMENTS as u64 - 1)
                || last.bytes >= self.limits.log_bytes / SEGMENTS as u64
        };
        self.segments.len() < SEGMENTS && self.segments.back().is_none_or(is_full)
    }

    /// Drops all entries. The next snapshot begins a new stretch.
    pub fn lose(&mut self) {
        self.segments.clear();
        self.open = Default::default();
    }

    /// Drops the entries and the snapshots. Returns false, and does nothing, while one of them is being used.
    pub fn give_up(&mut self) -> bool {
        if matches!(self.copying, Copying::Asked) || self.incident.is_some() {
            return false;
        }
        self.lose();
        self.copying = Copying::NotBefore(0);
        self.ask(Work::Clear);
        true
    }

    /// The memory was copied, except for these changes. `None`: that has failed.
    pub fn copied(&mut self, changes: Option<Changes>) {
        self.copying = changes.map_or(Copying::NotBefore(0), Copying::Ready);
        self.pause();
    }

    /// Delays the next snapshot, unless it has begun, because the last one has failed.
    pub fn pause(&mut self) {
        let until_ns = self.now.clock_ns.saturating_add(self.length_ns() / 2);
        if let Copying::NotBefore(ns) = &mut self.copying {
            *ns = until_ns;
        }
    }

    /// Begins a segment with this state. `last_pages` reads the changes while the guest stands still.
    pub fn captured(&mut self, machine: MachineState, last_pages: impl FnOnce(Changes) -> LastPages) {
        if !matches!(self.copying, Copying::Ready(_)) {
            return;
        }
        let Copying::Ready(changes) = std::mem::replace(&mut self.copying, Copying::NotBefore(0)) else { return };
        self.close_batch();
        self.newest += 1;
        let (position, guest_clock_ns) = (self.encoder.clone(), self.now.clock_ns);
        let state = GuestState { machine, position, guest_clock_ns, console: ConsoleState::default() };
        self.ask(Work::Complete(self.newest, last_pages(changes), Box::new(state)));
        if self.segments.is_empty() {
            self.ask(Work::StartAt(self.newest));
        }
        let began_ns = guest_clock_ns;
        self.segments.push_back(Segment { snapshot: self.newest, began_ns, batches: Vec::new(), bytes: 0 });
    }

    /// The guest tells of an incident that is worth a recording. Of several between two entries, the last one names it.
    pub fn incident(&mut self, incident: Incident) {
        self.incident = Some(incident);
    }

    /// Has the stretch up to now written as a recording.
    pub fn save(&mut self, cause: Cause) -> Result<(), &'static str> {
        let first = self.segments.front().ok_or(NOTHING)?;
        if self.waiting >= MOST_WAITING {
            return Err("too many others are being saved");
        }
        let (snapshot, length_ns) = (first.snapshot, self.age_ns(first));
        self.close_batch();
        let batches = self.segments.iter().flat_map(|segment| &segment.batches).cloned().collect();
        self.waiting += 1;
        self.ask(Work::Save(Recording { cause, snapshot, batches, length_ns, wall_ns: self.now.wall_ns }));
        Ok(())
    }

    /// A recording no longer waits.
    pub fn saved(&mut self) {
        self.waiting -= 1;
    }

    /// The machine is gone. Frees what was kept of it, as soon as the recordings that wait are written.
    pub fn end(&mut self) {
        self.lose();
        self.ask(Work::End);
    }

    /// What is kept.
    pub fn status(&self) -> Option<StretchStatus> {
        let first = self.segments.front()?;
        let length_ms = self.age_ns(first) / 1_000_000;
        Some(StretchStatus { since_ns: first.began_ns, length_ms, log_bytes: self.bytes() })
    }
}
