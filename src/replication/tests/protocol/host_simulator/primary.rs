//! The driver of a primary. Like the hypervisor's, it only carries out what the protocol and the coordinator say.

use bytes::Bytes;
use lockstep_replication::common::Replica;
use lockstep_replication::coordinator::{Coordinator, Effect, Event, Observation, Sample, Snapshots, Wait};
use lockstep_replication::cut::Takeover;
use lockstep_replication::input::Input;
use lockstep_replication::message::{BackupFault, Message, Operation};
use lockstep_replication::output_gate::{OutputGate, Protection};
use lockstep_replication::phase::Phase;
use lockstep_replication::primary::{Action, Primary};
use lockstep_replication::{Settings, StopReason};

use super::InjectedBug;
use super::environment::{Environment, Snapshot};
use super::guest::{Entry, Guest, encode};
use super::host::{Host, Task, Writer};
use super::vcpu::{Capture, Checkpoints, Report};

/// The machine log stalls the vCPU when so many entries are not durable.
const LOG_WINDOW: u64 = 24;

#[derive(Debug, Default)]
struct SnapshotThread {
    has_stored: bool,
    /// The snapshot that one node has so far.
    storing: Option<usize>,
}

#[derive(Debug)]
pub struct PrimaryRole {
    pub protocol: Primary,
    coordinator: Coordinator,
    /// The number of the last transfer, and whether it has yet to begin.
    transfer: (u64, bool),
    snapshots: Option<SnapshotThread>,
    last_report: Option<Report>,
    notes_end: bool,
    is_end_noted: bool,
    pub waits_for: Option<Wait>,
}

impl PrimaryRole {
    fn new(protocol: Primary, coordinator: Coordinator) -> Self {
        let (transfer, snapshots, last_report, notes_end, is_end_noted, waits_for) = Default::default();
        PrimaryRole { protocol, coordinator, transfer, snapshots, last_report, notes_end, is_end_noted, waits_for }
    }

    pub fn boot(host: &mut Host, settings: Settings, env: &Environment) -> Self {
        let settings = Settings { start_alone: env.setup.config.needs_transfer, ..settings };
        let coordinator = Coordinator::new(env.setup.config, false);
        host.vcpu.recording.controls.extend(coordinator.starts_paused().then_some(Entry::Pause));
        Self::new(Primary::new(host.me.clone(), settings), coordinator)
    }

    pub fn survivor(protocol: Primary, takeover: Takeover, host: &mut Host, env: &mut Environment) -> Self {
        let mut config = env.setup.config;
        config.needs_transfer &= env.bug != InjectedBug::SurvivorStaysPaused;
        let forgets_cut = env.bug == InjectedBug::NoSnapshot
            || env.bug == InjectedBug::RestoreIgnoresCut && takeover.skipped_to().is_some();
        let takeover = if forgets_cut { Takeover::default() } else { takeover };
        let coordinator = Coordinator::survivor(config, &protocol, takeover, false);
        if env.bug != InjectedBug::GatesOpenAtTakeover {
            host.gate.set_durable(coordinator.output_limit(host.writer.reported.stored));
        }
        host.gate.go_live(Protection::HeldFrom(0));
        env.note_if(host.vcpu.guest.has_early_writes(), "a host takes over early writes");
        env.note_if(host.vcpu.guest.is_paused, "a paused guest is taken over");
        if config.takes_checkpoints && protocol.phase() == Phase::Protected {
            env.note("the roles change with checkpoints");
            host.vcpu.recording.checkpoints = Some(Checkpoints { has_first: true, ..Checkpoints::default() });
        }
        Self::new(protocol, coordinator)
    }
}

pub struct Driver<'a> {
    pub role: &'a mut PrimaryRole,
    pub host: &'a mut Host,
    pub env: &'a mut Environment,
}

impl Driver<'_> {
    pub fn run(&mut self, task: Task) {
        match task {
            Task::Channel => self.accept(),
            Task::VcpuReport => self.on_vcpu(),
            Task::Entries if self.host.vcpu.recording.outgoing.iter().any(|entry| entry.1) => self.take_entries(),
            Task::Transfer => self.transfer(),
            Task::Snapshots => self.make_snapshots(),
            Task::Catalogue if self.role.notes_end => match self.env.end_log(self.host.writer.generation) {
                Ok(()) => self.role.is_end_noted = true,
                Err(newer) => self.feed(Input::Fenced { newer }),
            },
            Task::Refresh => self.refresh(),
            Task::Entries
            | Task::Catalogue
            | Task::Arbiter
            | Task::Vcpu
            | Task::Log
            | Task::LogProgress
            | Task::Disk => {}
        }
        self.settle();
    }

    pub fn feed(&mut self, input: Input) {
        let mut actions = Vec::new();
        self.role.protocol.set_pairing(self.env.setup.pairing);
        self.role.protocol.on(self.env.now, input, &mut actions);
        for action in actions {
            self.perform(action);
            self.host.send_outputs(self.env);
        }
    }

    fn notify(&mut self, event: Event) {
        self.role.coordinator.on(self.env.now, event, &self.role.protocol);
    }

    fn send(&mut self, message: Message) {
        self.host.send(self.role.protocol.common().envelope(message), self.env);
    }

    fn accept(&mut self) {
        if self.host.link.is_none()
            && let Some(link) = self.env.backlog.pop_front()
        {
            self.host.attach(link, 0);
            self.feed(Input::Connected);
        }
    }

    fn accepts_operations(&self) -> bool {
        let has_switch = self.host.vcpu.recording.controls.contains(&Entry::Switch);
        self.role.coordinator.accepts_operations() && !(self.env.bug == InjectedBug::StopAwaitsSwitch && has_switch)
    }

    fn perform(&mut self, action: Action) {
        self.env.trace(self.host.me.host(), &action);
        self.role.coordinator.on_action(&action);
        let (generation, accepts_operations) = (self.role.protocol.common().generation, self.accepts_operations());
        let Host { gate, vcpu, .. } = &mut *self.host;
        match action {
            Action::Send(envelope) => self.host.send(envelope, self.env),
            Action::SendBoot => self.send(Message::Boot(encode(&Guest::default()))),
            Action::Disconnect => self.host.disconnect(self.env),
            Action::StartGuest => self.start_guest(generation),
            Action::Lease { until_ns } => gate.set_lease(until_ns),
            Action::Release { below: u64::MAX } => gate.protect(Protection::Unprotected),
            Action::Release { below } => gate.release(self.role.coordinator.release_limit(below)),
            Action::Hold => gate.hold(),
            Action::Ask(question) => self.host.question = Some(question),
            Action::StopGuest if !accepts_operations => self.host.operations.push_front(Operation::Stop),
            Action::StopGuest => _ = vcpu.recording.stopped_at.get_or_insert(self.env.now),
            Action::BeginTransfer { transfer } => {
                self.role.transfer = (transfer, true);
                self.send(Message::Transfer(Bytes::new()));
            }
            Action::EndTransfer => {
                (vcpu.recording.transfer, vcpu.recording.withheld_from) = (Capture::None, None);
                (self.role.transfer.1, vcpu.recording.checkpoints) = (false, None);
                gate.protect(Protection::Unprotected);
            }
            Action::SwitchGuest => match &mut vcpu.recording.checkpoints {
                Some(checkpoints) => checkpoints.then_switches = true,
                None => vcpu.recording.controls.push_back(Entry::Switch),
            },
            Action::TakeBack => vcpu.permission = Some((generation, vcpu.guest.entries)),
            Action::BecomeBackup => (*gate, self.host.writer) = (OutputGate::default(), Writer::default()),
            Action::Operate(operation) => self.host.operations.push_back(operation),
            Action::Suspect(suspicion) => {
                self.cancel_checkpoints();
                if suspicion.backup_fault() == Some(BackupFault::Divergence) {
                    self.notify(Event::BackupFailed { has_diverged: true });
                }
            }
            Action::Stop(StopReason::Ended) => self.host.finish(self.env),
            Action::Stop(reason) => {
                self.env.note_if(matches!(reason, StopReason::Fenced { .. }), "a host is fenced");
                self.host.has_stopped = true;
            }
            Action::Stall | Action::Resume | Action::SlowDown { .. } | Action::NoSwitch(_) | Action::Inject(_) => {}
        }
    }

    fn cancel_checkpoints(&mut self) {
        let recording = &mut self.host.vcpu.recording;
        let Some(checkpoints) = recording.checkpoints.take() else { return };
        if self.env.bug != InjectedBug::ReportAwaitsLostBackup {
            recording.transfer = Capture::None;
        }
        if checkpoints.then_switches && self.env.bug != InjectedBug::SwitchAwaitsLostBackup {
            recording.controls.push_back(Entry::Switch);
        }
    }

    fn start_guest(&mut self, generation: u64) {
        if self.env.setup.config.machine_log.is_some() {
            (self.env.log.generation, self.host.writer.generation) = (generation, generation);
            self.env.log.snapshots.push(Snapshot { guest: Guest::default(), is_safe: true });
        }
        let controls = std::mem::take(&mut self.host.vcpu.recording.controls);
        self.host.vcpu.go_live(generation, self.env);
        self.host.vcpu.recording.controls = controls;
        self.notify(Event::GuestRuns);
    }

    fn take_entries(&mut self) {
        // No batch has entries from both sides of a state.
        if let Capture::Taken(state) = &self.host.vcpu.recording.transfer {
            self.take_batch(Some(state.entries));
        }
        self.take_batch(self.host.vcpu.recording.withheld_from);
    }

    fn take_batch(&mut self, end: Option<u64>) {
        let (first, recording) = (self.role.protocol.common().entries, &mut self.host.vcpu.recording);
        let count = end.map_or(recording.outgoing.len(), |end| end.saturating_sub(first) as usize);
        if count == 0 {
            return;
        }
        let (entries, awaited): (Vec<_>, Vec<_>) = recording.outgoing.drain(..count).unzip();
        let (log, is_awaited) = (encode(&entries), awaited.contains(&true));
        self.host.recent.extend((first..).zip(entries));
        if is_awaited {
            self.host.send_log();
        }
        self.feed(Input::Appended { entries: count as u32, log, is_awaited });
    }

    fn on_vcpu(&mut self) {
        let Some(report) = self.host.vcpu.reports.pop_front() else { return };
        if report == Report::WentLive || self.env.bug == InjectedBug::ReportBeforeCheckpoint {
            return self.handle_report(report);
        }
        self.role.last_report = Some(report);
        self.notify(Event::LastReport);
        self.coordinate();
        self.env.note_if(
            self.role.last_report.is_some() && !self.host.has_stopped,
            "the last report waits for a checkpoint",
        );
    }

    fn handle_report(&mut self, report: Report) {
        self.take_entries();
        match report {
            Report::Parked => self.feed(Input::Parked),
            Report::WentLive => {
                self.env.note("a guest is taken back");
                // Until now, the driver has used the recording that the guest has left.
                (self.role.snapshots, self.host.vcpu.recording.is_stalled) = (None, false);
                self.host.gate.go_live(Protection::Unprotected);
                self.notify(Event::GuestRuns);
            }
            Report::Ended if self.env.bug == InjectedBug::EndBeforeDurable => self.feed(Input::GuestEnded),
            Report::Ended => {
                let was_taken = matches!(std::mem::take(&mut self.host.vcpu.recording.transfer), Capture::Taken(_));
                let withheld_from = self.host.vcpu.recording.withheld_from;
                self.notify(Event::GuestEnded { entries: self.host.vcpu.guest.entries });
                self.coordinate();
                if was_taken && self.env.bug == InjectedBug::EndWithheld {
                    self.host.vcpu.recording.withheld_from = withheld_from;
                }
            }
            Report::Diverged => unreachable!("a primary replays nothing"),
        }
    }

    fn transfer(&mut self) {
        if matches!(self.host.vcpu.recording.transfer, Capture::Taken(_)) {
            self.take_entries();
        }
        let (protocol, checkpoints) = (&self.role.protocol, self.host.vcpu.recording.checkpoints.as_ref());
        if self.env.setup.config.takes_checkpoints && checkpoints.is_none() {
            return;
        }
        let is_due =
            protocol.phase() == Phase::Protected && checkpoints.is_some_and(|it| it.unacknowledged <= protocol.acked());
        match std::mem::take(&mut self.host.vcpu.recording.transfer) {
            Capture::None if is_due => self.host.vcpu.recording.transfer = Capture::Requested,
            Capture::None => {}
            Capture::Copying | Capture::Requested => self.host.vcpu.recording.transfer = Capture::Requested,
            Capture::Taken(guest) => {
                let (transfer, entries, rest) = (self.role.transfer.0, guest.entries, encode(&guest));
                if let Some(checkpoints) = &mut self.host.vcpu.recording.checkpoints {
                    (checkpoints.has_first, checkpoints.unacknowledged) = (true, entries);
                }
                if self.env.bug == InjectedBug::StateBeforeDurable {
                    self.feed(Input::Captured { transfer, entries, rest });
                    self.apply(Effect::ReleaseEntries);
                } else {
                    self.notify(Event::Captured { transfer, entries, rest });
                }
            }
        }
    }

    fn make_snapshots(&mut self) {
        let Some(thread) = &mut self.role.snapshots else { return };
        let (capture, snapshots) = (&mut self.host.vcpu.recording.snapshot, &mut self.env.log.snapshots);
        if let Some(index) = thread.storing.take() {
            (snapshots[index].is_safe, thread.has_stored) = (true, true);
        }
        match capture {
            Capture::None if self.env.random.one_in(64) => *capture = Capture::Copying,
            Capture::Copying => *capture = Capture::Requested,
            Capture::Taken(guest) if guest.entries < self.host.writer.progress.stored => {
                thread.storing = Some(snapshots.len());
                snapshots.push(Snapshot { guest: std::mem::take(guest), is_safe: false });
                *capture = Capture::None;
            }
            Capture::None | Capture::Requested | Capture::Taken(_) => {}
        }
    }

    fn refresh(&mut self) {
        self.take_entries();
        let vcpu = &self.host.vcpu;
        self.notify(Event::Refresh(Sample {
            has_guest_exited: vcpu.guest.has_exited,
            has_disk_changes: vcpu.written() < vcpu.guest.writes.len(),
            is_end_noted: self.role.is_end_noted,
            makes_snapshots: self.env.setup.makes_snapshots,
            snapshots: match &self.role.snapshots {
                None => Snapshots::Off,
                Some(thread) if thread.has_stored => Snapshots::Stored,
                Some(_) if vcpu.is_locating() => Snapshots::AwaitsEntry,
                Some(_) => Snapshots::Started,
            },
        }));
    }

    fn start_alone(&mut self) {
        self.host.starts_alone = self.env.bug != InjectedBug::AloneOnlyOnce;
        if self.env.bug != InjectedBug::AloneButPaused {
            self.notify(Event::StartAlone);
        }
        if let Some(claim) = self.role.protocol.start_alone() {
            let had_backup = self.role.protocol.common().generation > 0;
            self.env.note("a guest starts alone");
            self.env.note_if(had_backup, "a guest starts alone after the loss of its first standby");
            self.perform(claim);
        }
    }

    fn settle(&mut self) {
        if self.host.starts_alone {
            self.start_alone();
        }
        self.coordinate();
        self.host.send_outputs(self.env);
        let next = self.host.vcpu.guest.outputs.get(self.host.sent_outputs).map_or(u64::MAX, |output| output.entry);
        let below = self.host.gate.below().min(next);
        if below > self.role.protocol.common().left {
            self.feed(Input::Left { below });
        }
        while self.accepts_operations()
            && let Some(operation) = self.host.operations.pop_front()
        {
            match operation {
                Operation::Stop => self.feed(Input::StopRequested),
                Operation::Pause => self.host.vcpu.recording.controls.push_back(Entry::Pause),
                Operation::Resume => self.host.vcpu.recording.controls.push_back(Entry::Resume),
                Operation::Reset | Operation::PowerButton => unreachable!("the operator does not ask for this"),
            }
        }
    }

    fn coordinate(&mut self) {
        loop {
            let PrimaryRole { protocol, coordinator, .. } = &mut *self.role;
            let Host { vcpu, writer, .. } = &mut *self.host;
            vcpu.recording.allows_early_writes = coordinator.allows_early_writes(protocol);
            let seen = Observation {
                stored: writer.reported.stored,
                is_log_congested: writer.sent >= writer.reported.stored + LOG_WINDOW,
                fenced_by: writer.reported.fenced_by,
                owes_checkpoint: self.env.setup.config.takes_checkpoints
                    && matches!(vcpu.recording.transfer, Capture::Taken(_)),
            };
            let Some(effect) = coordinator.poll(self.env.now, protocol, seen) else {
                self.role.waits_for = coordinator.waits_for(self.env.now);
                break;
            };
            self.apply(effect);
        }
        if self.role.waits_for == Some(Wait::Entry) {
            self.env.note_if(self.role.protocol.phase() == Phase::Transferring, "a standby waits for a cut");
            if self.env.bug == InjectedBug::JoinDuringCut {
                self.apply(Effect::BeginTransfer { transfer: self.role.transfer.0 });
            } else if self.env.bug == InjectedBug::NoEntryAfterSnapshot {
                self.apply(Effect::SetDurable(self.host.writer.reported.stored));
            }
        }
    }

    fn apply(&mut self, effect: Effect) {
        self.env.trace(self.host.me.host(), &effect);
        let recording = &mut self.host.vcpu.recording;
        match effect {
            Effect::Feed(input) => self.feed(input),
            Effect::BeginTransfer { .. } => {
                if std::mem::take(&mut self.role.transfer.1) {
                    recording.transfer = Capture::Copying;
                    recording.checkpoints = self.env.setup.config.takes_checkpoints.then(Checkpoints::default);
                }
            }
            Effect::HandleLastReport => {
                let report = self.role.last_report.take().expect("it was kept");
                self.handle_report(report);
            }
            Effect::ReleaseEntries => recording.withheld_from = None,
            Effect::SetDurable(below) => self.host.gate.set_durable(below),
            Effect::SetStalled(is_stalled) => {
                self.env.note_if(is_stalled, "the vCPU is stalled");
                recording.is_stalled = is_stalled;
            }
            Effect::ResumeGuest => recording.controls.push_back(Entry::Resume),
            Effect::SendLog if self.env.bug == InjectedBug::LogNotSent => {}
            Effect::SendLog => self.host.send_log(),
            Effect::RequestEntry => recording.wants_entry = true,
            Effect::StartSnapshots { is_urgent } => {
                self.role.snapshots = Some(SnapshotThread::default());
                recording.snapshot = if is_urgent { Capture::Copying } else { Capture::None };
            }
            Effect::StopSnapshots => (self.role.snapshots, recording.snapshot) = (None, Capture::None),
            Effect::NoteEnd => {
                self.env.note("a cut log ends");
                self.role.notes_end = true;
            }
        }
    }
}
