//! The primary's part in the machine log: outputs, a new backup and the guest's end wait until entries are durable on
//! storage nodes, and the primary makes the log's snapshots.

use std::time::Duration;

use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::phase::Phase;
use lockstep_store::machine_log::client::Progress;

use super::Driver;
use crate::host::PairError;
use crate::host::machine_log::snapshots::{Schedule, SnapshotThread};
use crate::host::machine_log::{HostLog, News};

impl Driver<'_> {
    /// Handles news of the machine log.
    pub(super) fn on_machine_log(&mut self, news: News) -> Result<(), PairError> {
        match news {
            News::Progress(progress) => self.on_progress(progress),
            News::Ready(log) => {
                if let Some(machine_log) = &mut self.host.machine_log {
                    machine_log.write(log);
                }
                self.stall_or_resume();
                self.start_guest()
            }
            News::Fenced(fenced) => self.feed(Input::Fenced { newer: fenced.newer }),
            News::Failed(error) => Err(error.into()),
            // Only a host that takes the machine over asks for these.
            News::Snapshot(..) | News::Entries(_) => Ok(()),
        }
    }

    /// Passes `input` to the protocol when the entries below this number are durable in the machine log, if there is
    /// one.
    pub(super) fn feed_when_durable(&mut self, entries: u64, input: Input) -> Result<(), PairError> {
        // The guest may end before the state that was captured earlier is durable.
        let place = self.role.when_durable.partition_point(|(before, _)| *before <= entries);
        self.role.when_durable.insert(place, (entries, input));
        if let Some(log) = &mut self.host.machine_log {
            log.send();
        }
        self.feed_durable()
    }

    fn feed_durable(&mut self) -> Result<(), PairError> {
        let durable = self.host.machine_log.as_ref().map_or(u64::MAX, HostLog::durable);
        while let Some((_, input)) = self.role.when_durable.pop_front_if(|(entries, _)| *entries <= durable) {
            let is_state = matches!(input, Input::Captured { .. });
            self.feed(input)?;
            if is_state {
                self.role.recording.outgoing.join();
            }
        }
        Ok(())
    }

    fn on_progress(&mut self, progress: Progress) -> Result<(), PairError> {
        self.tend_cut()?;
        self.host.let_out_durable();
        self.stall_or_resume();
        self.feed_durable()?;
        match progress.fenced {
            // The successor has the log. The arbiter decides whether this host gets the machine back.
            Some(_) if matches!(self.protocol.phase(), Phase::HandingOver | Phase::Asking) => Ok(()),
            Some(fenced) if fenced.newer > self.protocol.common().generation => {
                self.feed(Input::Fenced { newer: fenced.newer })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Lets out what has waited since a cut, as soon as no restore can contradict it.
    pub(super) fn tend_cut(&mut self) -> Result<(), PairError> {
        let Some(log) = self.host.machine_log.as_mut().filter(|_| self.role.follows_cut) else { return Ok(()) };
        log.tend_cut(!self.role.needs_snapshot, self.role.recording.outgoing.has_guest_ended());
        self.role.follows_cut = log.is_cut();
        self.host.let_out_durable();
        self.feed_durable()
    }

    /// A snapshot needs an entry after it, and a cut then needs one more. A guest that does not run logs none by itself.
    pub(super) fn request_awaited_entry(&self) {
        let recording = &self.role.recording;
        let is_awaited =
            if self.role.needs_snapshot { recording.outgoing.is_locating() } else { self.role.follows_cut };
        if is_awaited {
            recording.outgoing.request_entry();
            recording.events.wake_if_paused();
        }
    }

    /// Sends entries that no output waits for, and has snapshots made. Called regularly.
    pub(super) fn tend_machine_log(&mut self) {
        let Some(log) = &mut self.host.machine_log else { return };
        // A change of the disk waits until the completions of the reads before it are durable.
        if self.host.backends.disk.as_ref().is_some_and(|disk| disk.has_changes_to_make()) {
            log.send();
        } else {
            log.send_if_due();
        }
        if self.role.needs_snapshot && self.role.snapshots.as_ref().is_some_and(SnapshotThread::has_stored) {
            self.role.needs_snapshot = false;
            self.role.snapshots.take_if(|_| self.host.control.snapshot_after().is_none());
        }
        // The nodes cannot make the first snapshot after a divergence.
        let after = self.host.control.snapshot_after().or(self.role.needs_snapshot.then_some(Duration::MAX));
        if self.role.snapshots.is_none()
            && let Some(after) = after
            && let Some(vm) = self.host.vm()
            && let Some(log) = self.host.machine_log.as_mut().filter(|log| log.written().is_some())
        {
            let schedule = match self.role.needs_snapshot || std::mem::take(&mut self.role.wants_snapshot) {
                true => Schedule::urgent(after),
                false => Schedule::new(after, log.take_recovery_time()),
            };
            let outgoing = self.role.recording.outgoing.clone();
            // After an error, the next call tries again.
            let start = |log| SnapshotThread::start(vm, outgoing, log, schedule, self.host.rate.total()).ok();
            self.role.snapshots = log.written().and_then(start);
        }
        self.pace();
    }

    /// Slows the guest if its log is short of room on the storage nodes.
    pub(super) fn pace(&mut self) {
        let is_slowed = self.role.snapshots.as_mut().is_some_and(|snapshots| snapshots.stalls(self.host.rate.total()));
        if std::mem::replace(&mut self.role.is_slowed, is_slowed) != is_slowed {
            self.stall_or_resume();
        }
    }

    /// The vCPU waits while the backup or the storage nodes lack too much of the log, or it grows too fast.
    pub(super) fn stall_or_resume(&self) {
        let waits = self.host.machine_log.as_ref().is_some_and(|log| log.progress().is_stalled);
        self.role.recording.outgoing.set_stalled(waits || self.role.is_slowed || !self.protocol.may_append());
    }
}
