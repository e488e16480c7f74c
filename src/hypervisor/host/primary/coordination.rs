//! Connects the [coordinator](lockstep_replication::coordinator), which decides who waits for whom, to the machine log,
//! the snapshots, the disk and the vCPU.

use std::time::Duration;

use lockstep_machine::machine::interface::Control;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::common::Replica;
use lockstep_replication::coordinator::{Config, Effect, Event, Observation, Sample, Snapshots, Wait};
use lockstep_replication::output_gate::Gated;
use lockstep_replication::phase::Phase;

use super::Driver;
use crate::disk::queue::ReadBudget;
use crate::host::HostError;
use crate::host::machine_log::HostLog;
use crate::host::machine_log::snapshots::{Schedule, SnapshotThread};
use crate::host::state::HostState;
use crate::host::terms::Terms;
use crate::migration::source::Source;
use crate::status::ONLY_JOIN_WAITS;

pub(super) fn config(host: &HostState) -> Config {
    let takes_checkpoints = host.takes_checkpoints();
    Config {
        machine_log: host.machine_log.as_ref().map(HostLog::release_on),
        takes_checkpoints,
        needs_transfer: takes_checkpoints || host.backends.disk.as_ref().is_some_and(|disk| disk.takes_a_copy()),
    }
}

impl Driver<'_> {
    /// Passes an event to the coordinator. Its effects follow with the next [`coordinate`](Self::coordinate).
    pub(super) fn notify(&mut self, event: Event) {
        self.role.coordinator.on(boot_clock_ns(), event, &self.protocol);
    }

    /// Does all that need not wait any more.
    pub(super) fn coordinate(&mut self) -> Result<(), HostError> {
        let allows_early_writes = self.role.coordinator.allows_early_writes(&self.protocol);
        self.host.backends.disk.iter().for_each(|disk| disk.allow_early_writes(allows_early_writes));
        self.role.snapshots.iter().for_each(|thread| thread.allow_references(self.allows_references()));
        loop {
            let seen = self.observe();
            let Some(effect) = self.role.coordinator.poll(boot_clock_ns(), &self.protocol, seen) else { return Ok(()) };
            self.apply(effect)?;
        }
    }

    /// Whether the log may have reads by reference. A new backup is asked before its state is captured.
    fn allows_references(&self) -> bool {
        self.allows_new_entries(|terms| terms.takes_references) && !self.host.control.settings().has_older_restorer
    }

    /// Whether the log may have entries that only some replicas `take`, and that the nodes should not have to replay.
    pub(super) fn allows_new_entries(&self, takes: fn(&Terms) -> bool) -> bool {
        let suits_backup = match &self.host.connection {
            Some(connection) => connection.peer_terms.as_ref().is_some_and(takes),
            // Until then, the backup that was lost may win, and replay the machine log.
            None => self.protocol.phase() == Phase::Unprotected,
        };
        takes(&self.host.terms)
            && suits_backup
            && self.host.control.snapshot_after().is_some()
            && !self.host.takes_checkpoints()
    }

    fn observe(&self) -> Observation {
        let progress = self.host.machine_log.as_ref().map(HostLog::progress).unwrap_or_default();
        Observation {
            stored: self.host.stored(),
            is_log_congested: progress.is_stalled || self.role.is_slowed,
            fenced_by: progress.fenced.map(|fenced| fenced.newer),
            owes_checkpoint: self.role.last_report.is_some()
                && self.role.source.as_ref().is_some_and(Source::owes_state),
        }
    }

    pub(super) fn sample(&self) -> Sample {
        let outgoing = &self.role.recording.outgoing;
        Sample {
            has_guest_exited: outgoing.has_guest_ended(),
            has_disk_changes: self.host.backends.disk.as_ref().is_some_and(|disk| disk.has_changes_to_make()),
            is_end_noted: self.host.machine_log.as_ref().is_some_and(HostLog::is_end_noted),
            makes_snapshots: self.host.control.snapshot_after().is_some(),
            snapshots: match &self.role.snapshots {
                None => Snapshots::Off,
                Some(thread) if thread.has_stored() => Snapshots::Stored,
                Some(_) if outgoing.is_locating() => Snapshots::AwaitsEntry,
                Some(_) => Snapshots::Started,
            },
        }
    }

    fn apply(&mut self, effect: Effect) -> Result<(), HostError> {
        let recording = &self.role.recording;
        match effect {
            Effect::Feed(input) => self.feed(input)?,
            Effect::BeginTransfer { transfer } => {
                // If there is an earlier transfer, it was complete. End it before the next one begins.
                self.role.source = None;
                self.begin_source(transfer, self.host.vm().expect("the guest runs here"), None);
            }
            Effect::HandleLastReport => self.role.last_report.take().map_or(Ok(()), |it| self.handle_report(it))?,
            Effect::ReleaseEntries => recording.outgoing.join(),
            Effect::SetDurable(below) => self.host.backends.set_durable(below),
            Effect::SetStalled(is_stalled) => recording.outgoing.set_stalled(is_stalled),
            Effect::ResumeGuest => recording.events.control(Control::Resume),
            Effect::SendLog => self.host.machine_log.iter_mut().for_each(HostLog::send),
            Effect::RequestEntry => {
                recording.outgoing.request_entry();
                recording.events.interrupt();
            }
            Effect::StartSnapshots { is_urgent } => {
                self.role.snapshots = None;
                self.role.snapshots = self.start_snapshots(is_urgent);
            }
            Effect::StopSnapshots => self.role.snapshots = None,
            Effect::NoteEnd => self.host.machine_log.iter_mut().for_each(HostLog::note_end),
        }
        Ok(())
    }

    /// After a failure, the coordinator asks again.
    fn start_snapshots(&mut self, is_urgent: bool) -> Option<SnapshotThread> {
        let (vm, log) = (self.host.vm()?, self.host.machine_log.as_mut()?);
        let after = self.host.control.snapshot_after().unwrap_or(Duration::MAX);
        let schedule = if is_urgent { Schedule::urgent(after) } else { Schedule::new(after, log.take_recovery_time()) };
        let (outgoing, disk) = (self.role.recording.outgoing.clone(), self.host.backends.disk.clone());
        SnapshotThread::start(vm, outgoing, disk, log, schedule, self.host.rate.total())
    }

    /// Slows the guest if its log is short of room on the storage nodes.
    pub(super) fn pace(&mut self) {
        let mut pace = |read| {
            let paced = self.role.snapshots.as_mut().map(|thread| thread.pace(self.host.rate.total(), read));
            self.role.is_slowed = paced.is_some_and(|(is_stalled, _)| is_stalled);
            paced.map_or(ReadBudget::UNLIMITED, |(_, read_budget)| read_budget)
        };
        match &self.host.backends.disk {
            Some(disk) => disk.pace_reads(pace),
            None => _ = pace(0),
        }
    }

    /// What a new backup waits for, and after a cut the outputs.
    pub(super) fn waits_for(&self) -> Option<String> {
        let what = match self.role.coordinator.waits_for(boot_clock_ns())? {
            Wait::Snapshot => {
                let problem = self.role.snapshots.as_ref().and_then(SnapshotThread::problem);
                let why = problem.unwrap_or_else(|| "the log before it cannot be replayed".into());
                format!("a new snapshot from this host: {why}")
            }
            Wait::Entry => "the storage nodes that keep the machine's log, to confirm its new snapshot".into(),
            Wait::EndNote => "the arbiter, to note that the machine's log has ended".into(),
            Wait::BackOff { failures } => format!("a pause, because {failures} standbys have failed"),
        };
        Some(if self.role.coordinator.is_cut() { what } else { what + ONLY_JOIN_WAITS })
    }
}
