//! The driver of a primary: it runs the guest, sends its log, and transfers its state to a new backup.

mod acknowledgements;
mod attachment;
mod checkpoints;
mod coordination;
mod divergence;
mod early_packets;
mod gathering;
mod horizon;
mod relay;

use bytes::Bytes;
use divergence::Divergences;
use horizon::HorizonTimer;
use lockstep_machine::any::AnyMachine;
use lockstep_machine::log::boot::encode_boot;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{Control, EndReason, Halt};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_replication::StopReason;
use lockstep_replication::common::Replica;
use lockstep_replication::coordinator::{Coordinator, Event};
use lockstep_replication::cut::Takeover;
use lockstep_replication::input::Input;
use lockstep_replication::message::{Message, Operation, Refusal};
use lockstep_replication::output_gate::{Gated, Protection};
use lockstep_replication::phase::Phase;
use lockstep_replication::primary::{Action, NoSwitch, Primary};
use lockstep_store::machine_log;
use lockstep_transport::features::Feature;

use super::backends::HostBackends;
use super::channel::Connection;
use super::control::Reply;
use super::driver::{self, RoleDriver};
use super::guest::{Guest, Mode, Recording, VcpuReport};
use super::images::Opened;
use super::machine_log::snapshots::SnapshotThread;
use super::machine_log::{HostLog, News};
use super::outgoing::Batch;
use super::state::{self, HostState, NextRole, refuse};
use super::{HostError, log_copy};
use crate::migration::source::{self, Sent, Source};
use crate::net::forwarded;
use crate::status::Role;

/// The data that only a primary has.
pub(super) struct PrimaryRole {
    coordinator: Coordinator,
    /// A reusable buffer for the next entries.
    spare: Vec<u8>,
    /// The machine, until its guest starts.
    unstarted: Option<AnyMachine>,
    /// The events and the log of the machine.
    recording: Recording,
    /// The newest horizon sent. The horizon of an idle guest does not change, and is not sent again.
    horizon: ExecutionPoint,
    horizon_timer: HorizonTimer,
    /// Sends the guest's state to a new backup.
    source: Option<Source>,
    /// The vCPU thread's last report, while the checkpoint before it is not sent yet.
    last_report: Option<VcpuReport>,
    /// Where to answer the operator who requested a switch.
    switch: Option<Reply>,
    /// The image that is being attached.
    attaching: Option<attachment::Attaching>,
    /// When this host has last seen the guest lose an image, or has first looked.
    detached: Option<attachment::Detached>,
    /// The number after the last awaited entry that was sent.
    awaited_end: u64,
    /// The same for those of early packets, which await only the backup.
    early_end: u64,
    /// The same for the awaited entries that are durable.
    durable_end: u64,
    /// Makes the snapshots for the machine log.
    snapshots: Option<SnapshotThread>,
    /// The guest waits, because the machine log is short of room.
    is_slowed: bool,
    divergences: Divergences,
    /// What the backup is to relay to the machine log's nodes.
    orders: Option<machine_log::relay::Orders>,
}

impl PrimaryRole {
    fn new(coordinator: Coordinator, unstarted: Option<AnyMachine>, recording: Recording) -> Self {
        PrimaryRole {
            coordinator,
            spare: Vec::new(),
            unstarted,
            recording,
            horizon: ExecutionPoint::BOOT,
            horizon_timer: HorizonTimer::new(),
            source: None,
            last_report: None,
            switch: None,
            attaching: None,
            detached: None,
            awaited_end: 0,
            early_end: 0,
            durable_end: 0,
            snapshots: None,
            is_slowed: false,
            divergences: Divergences::default(),
            orders: None,
        }
    }
}

/// The driver of a primary.
pub(super) type Driver<'a> = driver::Driver<'a, Primary, PrimaryRole>;

impl<'a> Driver<'a> {
    /// The driver of a machine whose guest has not started.
    pub fn new(host: &'a mut HostState, machine: AnyMachine, recording: Recording) -> Self {
        let mut settings = host.settings;
        let config = coordination::config(host);
        let coordinator = Coordinator::new(config, settings.start_alone);
        settings.start_alone |= config.needs_transfer;
        let protocol = Primary::new(host.me.clone(), settings);
        if coordinator.starts_paused() {
            recording.events.control(Control::Pause);
        }
        let role = PrimaryRole::new(coordinator, Some(machine), recording);
        Self::with(host, Box::new(protocol), role)
    }

    /// The driver of a machine that has just gone live on this host.
    pub fn survivor(host: &'a mut HostState, protocol: Box<Primary>, takeover: Takeover) -> Result<Self, HostError> {
        let recording = host.guest.as_ref().and_then(Guest::recording).cloned().expect("the guest runs here");
        let has_mixed_hosts = host.control.settings().has_mixed_hosts;
        let coordinator = Coordinator::survivor(coordination::config(host), &protocol, takeover, has_mixed_hosts);
        host.backends.set_durable(coordinator.output_limit(host.stored()));
        // Go live before the protocol releases outputs, so that all of them are in their queues.
        host.backends.go_live(protocol.common().generation, Protection::HeldFrom(0))?;
        host.control.set_live(true);
        host.operate();
        let mut driver = Self::with(host, protocol, PrimaryRole::new(coordinator, None, recording));
        let missing = driver.host.guest.as_mut().and_then(|guest| guest.since_checkpoint.take());
        if let (Some(missing), Some(vm), Phase::Protected) = (missing, driver.host.vm(), driver.protocol.phase()) {
            driver.begin_source(0, vm, Some(missing));
        }
        if driver.host.connection.is_none() {
            // It may have failed while the roles changed, which the old role did not report.
            driver.inputs.push_back(Input::Disconnected);
        }
        Ok(driver)
    }

    /// Lets a new backup prepare its machine. The coordinator says when the state follows.
    fn announce_transfer(&mut self) -> Result<(), HostError> {
        if let Some(guest) = &self.host.guest {
            self.send(Message::Transfer(encode_boot(&guest.boot)?.into()));
        }
        Ok(())
    }

    /// The image of a guest that runs alone after the loss of its backup is the only current one. Its metadata must
    /// have the generation that this host has won, or the image counts as stale when the VM is started again.
    fn record_generation(&self) {
        let Some(disk) = self.host.backends.disk.clone() else { return };
        let generation = self.protocol.common().generation;
        // Storage may take long, and the guest need not wait for this.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = disk.record_generation(generation) {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot record the VM's generation at its disk"
                );
            }
        });
    }

    /// Sets the boot time to the current time. It is part of the boot data, and the guest may have waited long for its
    /// backup.
    fn set_boot_time(&mut self) {
        let Some(machine) = &mut self.role.unstarted else { return };
        machine.set_boot_time(wall_clock_ns());
        self.host.backends.console.set_boot(machine.boot().boot_time_ns);
        self.role.recording.events.start_clock();
        self.host.copy_log(machine.boot(), log_copy::Start::Boot);
    }

    fn start_guest(&mut self) -> Result<(), HostError> {
        self.host.backends.set_durable(self.role.coordinator.output_limit(self.host.stored()));
        let Some(machine) = self.role.unstarted.take() else { return Ok(()) };
        let generation = self.protocol.common().generation;
        let protection =
            if self.protocol.phase() == Phase::Protected { Protection::HeldFrom(0) } else { Protection::Unprotected };
        self.host.backends.go_live(generation, protection)?;
        self.host.control.set_live(true);
        tracing::info!(generation, ?protection, "the guest starts");
        let tap = self.host.control.tap(&machine, None)?;
        self.host.guest = Some(Guest::live(machine, tap, self.role.recording.clone(), self.host.environment())?);
        self.host.operate();
        self.notify(Event::GuestRuns);
        // A backup may have connected while the machine log began.
        if self.protocol.phase() == Phase::Transferring { self.announce_transfer() } else { Ok(()) }
    }

    fn on_logged(&mut self) -> Result<(), HostError> {
        let spare = std::mem::take(&mut self.role.spare);
        let Some(batch) = self.role.recording.outgoing.take(spare) else { return Ok(()) };
        let Batch { first, count, bytes, is_awaited, has_early } = batch;
        if is_awaited {
            self.role.awaited_end = first + u64::from(count);
        }
        if has_early {
            self.role.early_end = first + u64::from(count);
        }
        self.host.rate.add(bytes.len() as u64);
        let log = Bytes::from(bytes);
        if let Some(host_log) = &mut self.host.machine_log {
            host_log.append(machine_log::Batch { first, count, bytes: log.clone() }, is_awaited);
            if has_early {
                host_log.note_early_packets();
            }
        }
        let is_awaited = is_awaited || has_early;
        self.feed(Input::Appended { entries: count, log: log.clone(), is_awaited })?;
        self.role.horizon_timer.postpone(is_awaited && self.role.recording.outgoing.sends_outputs_alone());
        self.pace();
        // The message has been sent, so this is the only reference to the buffer, and it can be reused without copying.
        if let Some(copy) = &mut self.host.log_copy {
            copy.append(Batch { first, count, bytes: log.into(), is_awaited, has_early });
        } else if let Ok(mut buffer) = log.try_into_mut() {
            buffer.clear();
            self.role.spare = buffer.into();
        }
        Ok(())
    }

    fn on_transfer(&mut self, sent: Sent) -> Result<(), HostError> {
        match sent {
            Sent::Chunk(bytes) => {
                self.send(Message::Chunk(bytes.into()));
                Ok(())
            }
            Sent::State { entries, bytes } => {
                let Some(transfer) = self.role.source.as_ref().map(|source| source.transfer) else { return Ok(()) };
                // Append the entries from before the cut first: they belong to the time without a backup.
                self.on_logged()?;
                self.notify(Event::Captured { transfer, entries, rest: bytes.into() });
                self.coordinate()
            }
            Sent::Failed(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "cannot send the state to the new standby");
                self.feed(Input::Disconnected)
            }
        }
    }

    fn handle_report(&mut self, report: VcpuReport) -> Result<(), HostError> {
        match report {
            VcpuReport::Done(done) => self.on_done(done),
            VcpuReport::Follows(incoming, position) => {
                // Send the guest's last entries first: those before the cut of a checkpoint that was cancelled, and the
                // rest. No later call would look at this log.
                self.on_logged()?;
                self.on_logged()?;
                if let Some(guest) = &mut self.host.guest {
                    guest.parked(incoming, position);
                }
                self.feed(Input::Parked)
            }
            VcpuReport::WentLive(recording) => {
                recording.events.start_timer();
                // The switch was cancelled, and the guest runs here again.
                if let Some(guest) = &mut self.host.guest {
                    guest.mode = Mode::Recording(recording.clone());
                }
                (self.role.recording, self.role.snapshots) = (recording, None);
                self.host.operate();
                // If the arbiter is still being asked, outputs are on hold, and this does not end the hold.
                self.host.backends.go_live(self.protocol.common().generation, Protection::Unprotected)?;
                self.notify(Event::GuestRuns);
                Ok(())
            }
        }
    }

    fn on_done(&mut self, done: Result<EndReason, Halt>) -> Result<(), HostError> {
        self.on_logged()?;
        if let Some(source) = &mut self.role.source {
            source.cancel();
        }
        let reason = done?;
        tracing::info!("{reason}");
        self.role.recording.events.end();
        if let Some(guest) = &mut self.host.guest {
            if guest.has_lost_writes() {
                self.host.control.report_lost_writes();
            }
            guest.ended = Some(reason);
        }
        self.notify(Event::GuestEnded { entries: self.role.recording.outgoing.next() });
        self.coordinate()?;
        // If this ended a transfer, entries after its cut are free now, and the copy of the log needs them.
        self.on_logged()
    }
}

impl RoleDriver for Driver<'_> {
    type Action = Action;

    async fn step(&mut self) -> Result<(), HostError> {
        let outgoing = self.role.recording.outgoing.clone();
        let follows = self.has_follower();
        let rests = outgoing.is_resting();
        // With checkpoints no output waits for the log, so it is enough to empty its buffer now and then.
        let sends_the_log = !(follows && self.host.takes_checkpoints()) || rests;
        let clear = self.host.connection.as_ref().is_some_and(|connection| !connection.is_congested());
        let disk = self.host.backends.disk.clone();
        tokio::select! {
            biased;
            // The most frequent event while the guest computes comes first. It is rare enough not to delay the others.
            () = self.role.horizon_timer.due(), if follows && !rests => self.on_horizon(),
            () = HostBackends::more_is_stable(disk.as_deref()) => {
                self.host.backends.let_out_stable();
                Ok(())
            }
            event = self.host.next(self.protocol.next_deadline()) => match event {
                state::Event::Time if outgoing.is_resting() => self.on_time_at_rest(),
                event => self.on_event(event),
            },
            order = relay::next_order(&mut self.role.orders) => {
                self.on_order(&order);
                Ok(())
            }
            () = outgoing.ready(), if sends_the_log => self.on_entries(),
            () = outgoing.rest_ends(), if rests => Ok(()),
            () = tokio::time::sleep(attachment::POLL_INTERVAL), if self.role.attaching.is_some() => Ok(()),
            sent = source::next(&mut self.role.source), if clear => self.on_transfer(sent),
        }
    }

    fn perform(&mut self, action: Action) -> Result<(), HostError> {
        self.role.coordinator.on_action(&action);
        match action {
            Action::Send(mut envelope) => {
                // The protocol knows the clock of its last tick, which is old if the guest has been idle.
                if let Message::Heartbeat { guest_clock_ns, .. } = &mut envelope.message {
                    *guest_clock_ns = self.guest_clock_ns();
                }
                // A backup that finds this host busy only tries again.
                if let Message::Refuse(refusal) = &envelope.message
                    && **refusal != Refusal::Busy
                {
                    tracing::warn!("refused a standby: {refusal}");
                }
                self.broken |= !self.host.send(&envelope);
            }
            Action::SendBoot => {
                self.set_boot_time();
                if let Some(machine) = &self.role.unstarted {
                    self.send(Message::Boot(encode_boot(machine.boot())?.into()));
                }
            }
            Action::Disconnect => self.host.disconnect(),
            Action::StartGuest => {
                if self.protocol.common().peer.is_none() {
                    self.set_boot_time();
                }
                match (&mut self.host.machine_log, self.host.new_log, &self.role.unstarted) {
                    (Some(log), Some(new), Some(machine)) => {
                        let (boot, network) = (machine.boot().as_ref().clone(), self.host.backends.network.clone());
                        log.begin(new, boot, self.protocol.common().generation, network);
                    }
                    (None, ..) | (_, None, _) | (.., None) => self.start_guest()?,
                }
            }
            Action::Lease { until_ns } => self.host.backends.set_lease(until_ns),
            Action::Release { below: u64::MAX } => {
                self.host.backends.set_protection(Protection::Unprotected);
                self.record_generation();
            }
            Action::Release { below } => self.host.backends.release(self.role.coordinator.release_limit(below)),
            Action::Hold => self.host.backends.hold(),
            // The coordinator combines these with the other reasons to stall.
            Action::Stall | Action::Resume => {}
            Action::SlowDown { per_mille } => self.role.recording.events.set_slow_down(per_mille.into()),
            Action::Ask(question) => self.host.arbiter_client.ask(question),
            Action::StopGuest if !self.role.coordinator.accepts_operations() => {
                self.host.operations.push_front(Operation::Stop)
            }
            Action::StopGuest => self.role.recording.events.force_stop(),
            Action::BeginTransfer { .. } => self.announce_transfer()?,
            Action::EndTransfer => {
                if let Some(source) = self.role.source.take() {
                    // Drop first: after that nothing more is held for that backup, and the held outputs may leave.
                    drop(source);
                    self.role.recording.events.set_slow_down(0);
                    self.role.recording.outgoing.join();
                    self.host.backends.set_protection(Protection::Unprotected);
                }
            }
            Action::SwitchGuest => self.park_for_switch(),
            Action::NoSwitch(why) => {
                tracing::warn!("no switch: {why}");
                if let Some(reply) = self.role.switch.take() {
                    reply.refuse(why.to_string());
                }
            }
            Action::TakeBack => {
                // The log continues here, from the position that the vCPU thread reported when it paused.
                if let Some(guest) = &self.host.guest {
                    guest.take_back(self.protocol.common().generation);
                }
            }
            Action::BecomeBackup => {
                if let Some(reply) = self.role.switch.take() {
                    reply.accept("the other host runs the machine now".into());
                }
                self.read_acknowledgements_at_once();
                self.host.control.set_live(false);
                if let Some(log) = &mut self.host.machine_log {
                    log.release();
                }
                let backup = Box::new((*self.protocol).clone().into_backup());
                let is_taken = backup.phase() == Phase::Following;
                self.host.backends.follow(Role::Backup, is_taken.then_some(backup.common().generation))?;
                self.next_role = Some(NextRole::Backup(backup));
            }
            Action::Inject(packets) => {
                if let Some(network) = &self.host.backends.network {
                    network.inject(forwarded::decode(&packets));
                }
            }
            Action::Operate(operation) => self.host.operations.push_back(operation),
            Action::Suspect(suspicion) => {
                self.cancel_source();
                tracing::warn!("lost the standby: {suspicion}");
                self.on_suspicion(&suspicion);
            }
            Action::Stop(reason) => self.host.stop(reason),
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<(), HostError> {
        if self.host.control.is_shutting_down() && self.host.connection.is_some() {
            self.feed(Input::Disconnected)?;
        }
        if self.host.control.starts_alone() {
            self.notify(Event::StartAlone);
            if let Some(claim) = self.protocol.start_alone() {
                self.perform(claim)?;
            }
        }
        if self.role.attaching.is_some() {
            self.follow_attachment()?;
        }
        self.coordinate()?;
        self.gather();
        self.defer_acknowledgements();
        self.offer_relay();
        // Report which outputs have left through the network. The console does not matter: its clients count bytes, and
        // get missing output from the other host.
        let below = self.host.backends.network.as_ref().map_or(u64::MAX, |port| port.left_below());
        if below > self.protocol.common().left {
            self.feed(Input::Left { below })?;
            // That may have admitted a new backup.
            self.coordinate()?;
        }
        if let Some(disk) = &self.host.backends.disk {
            disk.executed(self.protocol.common().executed);
        }
        if let Some(source) = &mut self.role.source
            && self.protocol.phase() == Phase::Protected
        {
            source.acknowledged(self.protocol.acked());
        }
        if self.host.operations.contains(&Operation::Stop) {
            // A guest that hangs never pauses for its switch.
            self.role.recording.events.stop_if_stuck();
        }
        while self.role.coordinator.accepts_operations()
            && let Some(operation) = self.host.operations.pop_front()
        {
            match operation.control() {
                Some(control) => self.role.recording.events.control(control),
                None => self.feed(Input::StopRequested)?,
            }
        }
        if self.host.operations.contains(&Operation::PowerButton) {
            self.role.recording.events.expect_power_button();
        }
        Ok(())
    }

    fn guest_clock_ns(&self) -> u64 {
        self.role.recording.events.guest_ns()
    }

    fn on_vcpu(&mut self, report: VcpuReport) -> Result<(), HostError> {
        if !matches!(report, VcpuReport::Done(Ok(_)) | VcpuReport::Follows(..)) {
            return self.handle_report(report);
        }
        self.role.last_report = Some(report);
        self.notify(Event::LastReport);
        self.coordinate()
    }

    fn on_log(&mut self, news: News) -> Result<(), HostError> {
        match news {
            News::Ready(log) => {
                if let Some(machine_log) = &mut self.host.machine_log {
                    machine_log.write(log);
                }
                self.start_guest()
            }
            News::Fenced(fenced) => self.feed(Input::Fenced { newer: fenced.newer }),
            News::Failed(error) => Err(error.into()),
            // The coordinator observes the progress, and only a host that takes the machine over asks for the others.
            News::Progress(_) | News::Snapshot(..) | News::Entries(_) | News::Decided(..) => Ok(()),
        }
    }

    fn on_accepted(&mut self, connection: Connection) -> Result<(), HostError> {
        if self.host.connection.is_some() || self.host.control.is_shutting_down() {
            refuse(connection, Refusal::Busy);
            return Ok(());
        }
        if !self.host.terms.images.is_empty() && !connection.peer_has(Feature::ATTACHED_IMAGES) {
            tracing::warn!("refused a standby: it is too old for {}: upgrade it first", Feature::ATTACHED_IMAGES);
            // A backup of release 0.8 ends at this reason.
            refuse(connection, Refusal::Outdated(String::new()));
            return Ok(());
        }
        self.host.connection = Some(connection);
        self.feed(Input::Connected)?;
        // The connection was accepted with its hello already received.
        self.on_messages()
    }

    fn on_switch(&mut self, reply: Reply) -> Result<(), HostError> {
        if self.role.switch.is_some() {
            // An earlier request still waits for its answer.
            reply.refuse(NoSwitch::UnderWay.to_string());
            return Ok(());
        }
        self.role.switch = Some(reply);
        self.feed(Input::SwitchRequested)
    }

    fn on_attach(&mut self, opened: Opened, reply: Reply) {
        self.begin_attachment(opened, reply);
    }

    fn refresh(&mut self) -> Result<(), HostError> {
        // Without a backup, nothing else takes entries that nobody awaits. The machine log needs them, too.
        self.on_logged()?;
        self.end_rest_if_running();
        self.follow_detachments();
        self.host.backends.disk.iter().for_each(|disk| disk.remind());
        self.host.machine_log.iter_mut().for_each(HostLog::refresh);
        self.offer_early_packets();
        self.pace();
        self.notify(Event::Refresh(self.sample()));
        // If another host has taken over the image, this host has lost, whatever the protocol knows.
        match self.host.backends.disk.as_ref().and_then(|disk| disk.lost()) {
            Some(newer) => self.feed(Input::Fenced { newer }),
            None => Ok(()),
        }
    }

    fn report(&mut self) {
        let progress = self.role.source.as_ref().map(Source::status);
        let join_waits_for = self.waits_for();
        self.host.control.set_snapshot_status(self.role.snapshots.as_ref().map(SnapshotThread::status));
        super::report::primary(self.host, &self.protocol, progress, join_waits_for);
    }

    /// Only outputs that no other host can contradict may still leave.
    async fn give_up(&mut self) {
        let ended = self.host.guest.as_ref().is_some_and(|guest| guest.ended.is_some());
        let clean = ended && matches!(self.host.stopped, Some(StopReason::Ended));
        // Console clients may still fetch the last output of a guest that has ended; its packets leave now. All of them
        // may leave: the protocol lets a guest end only when its backup has everything, or when there is no backup.
        self.host.backends.let_out_stable();
        let has_last_outputs = clean && !self.host.backends.has_early_writes();
        if has_last_outputs && let Some(network) = &self.host.backends.network {
            network.release(u64::MAX);
            network.drain().await;
        }
        self.host.stop_outputs(has_last_outputs);
        if clean && let Some(log) = &self.host.machine_log {
            log.end().await;
        }
        self.report();
    }
}
