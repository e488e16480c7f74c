//! The vCPU thread, with the order of events of the hypervisor's recorder, and the queue of its disk.

use std::collections::VecDeque;

use lockstep_replication::Pairing;
use lockstep_replication::output_gate::{OutputGate, Protection};

use super::InjectedBug;
use super::environment::{Environment, MS};
use super::guest::{Entry, Guest};

/// The entries that fit between the vCPU thread and the driver.
const CAPACITY: usize = 32;
/// How long a guest that was stopped waits for its early writes.
const DISK_TIMEOUT: u64 = 2_000 * MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Report {
    WentLive,
    Parked,
    Diverged,
    Ended,
}

/// A copy of the guest's state, for a backup or a snapshot.
#[derive(Debug, Default)]
pub enum Capture {
    #[default]
    None,
    /// Memory is copied while the guest runs.
    Copying,
    Requested,
    Taken(Guest),
}

/// The schedule of one backup's checkpoints.
#[derive(Debug, Default)]
pub struct Checkpoints {
    /// The backup has a state, so no entries are withheld for the next ones.
    pub has_first: bool,
    /// The next one waits until the backup has acknowledged so many entries.
    pub unacknowledged: u64,
    /// The guest pauses for a switch right after the next one.
    pub then_switches: bool,
}

/// What lasts from going live to the next switch.
#[derive(Debug, Default)]
pub struct Recording {
    /// Entries for the driver, and whether they are awaited.
    pub outgoing: VecDeque<(Entry, bool)>,
    pub withheld_from: Option<u64>,
    pub is_stalled: bool,
    pub wants_entry: bool,
    pub controls: VecDeque<Entry>,
    /// What the guest does next, because of its clients.
    pub work: VecDeque<Entry>,
    pub stopped_at: Option<u64>,
    pub transfer: Capture,
    pub checkpoints: Option<Checkpoints>,
    pub snapshot: Capture,
    pub allows_early_writes: bool,
    /// The write in flight may complete early.
    is_eligible: bool,
    /// The writes that this host has seen on the volume.
    written: usize,
    generation: u64,
}

#[derive(Debug, Default)]
pub struct Vcpu {
    pub guest: Guest,
    pub is_live: bool,
    pub recording: Recording,
    /// Entries to replay, with the `sent_at` of their frames.
    pub incoming: VecDeque<(Entry, u64)>,
    pub executed_sent_at: u64,
    /// It will not reproduce the next output or write.
    pub will_diverge: bool,
    pub has_diverged: bool,
    /// It may go live at the end of its log: the generation, and the number of that end.
    pub permission: Option<(u64, u64)>,
    pub reports: VecDeque<Report>,
}

impl Vcpu {
    pub fn go_live(&mut self, generation: u64, env: &mut Environment) {
        env.claim_volume(generation, &self.guest);
        (self.is_live, self.recording) = (true, Recording { generation, ..Recording::default() });
    }

    pub fn step(&mut self, host: u64, gate: &mut OutputGate, env: &mut Environment) {
        if self.guest.has_ended {
            return;
        }
        let next = if self.is_live { self.record(gate, env) } else { self.replay(env) };
        let Some(entry) = next else { return };
        env.trace(host, &(self.guest.entries, entry));
        self.guest.execute(entry);
        if entry == Entry::End {
            self.reports.push_back(Report::Ended);
        } else if entry == Entry::Switch && std::mem::take(&mut self.is_live) {
            (self.executed_sent_at, self.has_diverged) = (0, false);
            self.reports.push_back(Report::Parked);
        }
    }

    fn replay(&mut self, env: &mut Environment) -> Option<Entry> {
        let Some((entry, sent_at)) = self.incoming.pop_front().filter(|_| !self.has_diverged) else {
            let can_go_live = !self.has_diverged || env.setup.pairing == Pairing::Verified;
            let (generation, end) = self.permission.take().filter(|_| can_go_live)?;
            // A guest that has not reached the end continues behind a cut.
            self.guest.entries = end + u64::from(self.guest.entries < end);
            self.incoming.clear();
            self.go_live(generation, env);
            self.reports.push_back(Report::WentLive);
            return None;
        };
        if matches!(entry, Entry::Output(_) | Entry::Write(_)) && std::mem::take(&mut self.will_diverge) {
            self.has_diverged = true;
            self.reports.push_back(Report::Diverged);
            return None;
        }
        self.executed_sent_at = self.executed_sent_at.max(sent_at);
        Some(entry)
    }

    fn record(&mut self, gate: &mut OutputGate, env: &mut Environment) -> Option<Entry> {
        if self.recording.is_stalled || self.recording.outgoing.len() >= CAPACITY {
            return None;
        }
        self.guest.has_exited |= self.recording.stopped_at.is_some();
        let entry = if self.guest.has_exited { self.next_after_exit(env) } else { self.next(gate, env) }?;
        let is_awaited = match entry {
            Entry::Tick | Entry::Early | Entry::Stable | Entry::Exit => false,
            Entry::Write(_) => {
                self.recording.is_eligible = self.recording.allows_early_writes && !env.random.one_in(4);
                !self.recording.is_eligible
            }
            Entry::Output(_) | Entry::Pause | Entry::Resume | Entry::Switch | Entry::End | Entry::Cut => true,
        };
        let is_wanted = std::mem::take(&mut self.recording.wants_entry) || self.is_locating();
        self.recording.outgoing.push_back((entry, is_awaited || is_wanted));
        Some(entry)
    }

    fn next_after_exit(&self, env: &Environment) -> Option<Entry> {
        let gives_up = self.recording.stopped_at.is_some_and(|at| env.now >= at + DISK_TIMEOUT);
        if gives_up || !self.guest.has_early_writes() {
            return Some(Entry::End);
        }
        (self.guest.stable < self.written()).then_some(Entry::Stable)
    }

    fn next(&mut self, gate: &mut OutputGate, env: &mut Environment) -> Option<Entry> {
        let Vcpu { guest, recording, .. } = self;
        if matches!(recording.transfer, Capture::Requested) {
            recording.transfer = Capture::Taken(guest.clone());
            if let Some(checkpoints) = recording.checkpoints.as_mut().filter(|it| it.has_first) {
                recording.controls.extend(std::mem::take(&mut checkpoints.then_switches).then_some(Entry::Switch));
            } else {
                recording.withheld_from = Some(guest.entries);
                gate.protect(Protection::HeldFrom(guest.entries));
            }
        }
        if matches!(recording.snapshot, Capture::Requested) {
            recording.snapshot = Capture::Taken(guest.clone());
        }
        if let Some(control) = recording.controls.pop_front() {
            Some(control)
        } else if recording.wants_entry && (guest.is_paused || env.bug != InjectedBug::NoEntryFromIdleGuest) {
            Some(Entry::Tick)
        } else if guest.is_paused {
            None
        } else if env.setup.has_timer && env.random.one_in(16) {
            Some(Entry::Tick)
        } else if guest.stable < recording.written {
            Some(Entry::Stable)
        } else if guest.awaits_write() {
            (std::mem::take(&mut recording.is_eligible) && recording.allows_early_writes).then_some(Entry::Early)
        } else {
            recording.work.pop_front()
        }
    }

    /// Whether a snapshot waits for the entry after it.
    pub fn is_locating(&self) -> bool {
        matches!(&self.recording.snapshot, Capture::Taken(state) if state.entries == self.guest.entries)
    }

    /// The number of writes that are known to be on the volume.
    pub fn written(&self) -> usize {
        self.guest.stable.max(self.recording.written)
    }

    /// Makes the next write, if it may begin. Fails with the generation that has taken over the volume.
    pub fn write(&mut self, gate: &OutputGate, env: &mut Environment) -> Result<(), u64> {
        let (index, guest) = (self.written(), &self.guest);
        let Some(write) = guest.writes.get(index).filter(|_| self.is_live && !guest.has_ended) else { return Ok(()) };
        // An ordinary write waits until the completions of all early ones are released.
        let is_in_turn = index < guest.completed
            || !self.recording.is_eligible && !guest.has_early_writes() && gate.may_leave(guest.stable_entry, env.now);
        if is_in_turn && gate.may_leave(write.entry, env.now) {
            if env.volume.generation > self.recording.generation {
                return Err(env.volume.generation);
            }
            env.write(index, write.value);
            self.recording.written = index + 1;
        }
        Ok(())
    }
}
