//! The driver of a backup: it passes the received log to the replaying vCPU thread, and loads the received state of a
//! running guest.

mod recovery;
mod restoration;
mod verification;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_machine::any::{AnyBlank, AnyMachine};
use lockstep_machine::log::boot::decode_boot;
use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::entry::{Entry, WriterId};
use lockstep_machine::log::stream::{EntryStream, StreamError};
use lockstep_machine::machine::interface::{EndReason, Halt};
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::vcpu::host_cpuid;
use lockstep_machine::machine::{Machine, MachineError, Revision, Tracking, cpuid};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::backup::{Action, Backup};
use lockstep_replication::common::Replica;
use lockstep_replication::cut::{Takeover, output_limit};
use lockstep_replication::dependencies::Fate;
use lockstep_replication::input::Input;
use lockstep_replication::message::{BackupFault, Envelope, Message, Refusal};
use lockstep_replication::output_gate::{Gated, Protection};
use lockstep_replication::phase::Phase;
use lockstep_replication::{Pairing, StopReason};
use lockstep_store::machine_log;
use lockstep_transport::{Service, Stream};
use tokio::task::JoinHandle;

use super::channel::Connection;
use super::control::Reply;
use super::driver::{self, RoleDriver};
use super::guest::{Guest, Mode, VcpuReport};
use super::incoming::Incoming;
use super::machine_log::{HostLog, News};
use super::outgoing::Batch;
use super::state::{HostState, NextRole, refuse};
use super::{HostError, images, log_copy};
use crate::disk::DiskError;
use crate::execution::references::references;
use crate::migration::target::{Checkpoint, Incomplete, RestoreError, Target};
use crate::net::port::Port;
use crate::status::Role;

/// How long a backup keeps the console output of a guest that has ended, for clients whose primary has failed.
const LAST_OUTPUT_TIME: Duration = Duration::from_secs(1);

/// How long a host may take to accept a connection before the next one is tried. A host that is down does not refuse
/// connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a backup asks for the guest's state again, after it could not create a machine from the last one.
const STATE_RETRY: Duration = Duration::from_secs(5);

/// The network has learnt the guest's new location within this time after a switch.
const FORWARDING_TIME: Duration = Duration::from_secs(1);

/// Writes the copy of the primary's disk to this host's storage. Returns the last piece of the guest's state, which is
/// loaded afterwards.
type Flushing = JoinHandle<Result<Bytes, DiskError>>;

type Connecting = Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send>>;

/// Waits for packets that arrived at this host after a switch; forever without a network.
async fn forwarded(network: Option<Arc<Port>>) -> Packets {
    match network {
        Some(network) => network.forwarded().await,
        None => std::future::pending().await,
    }
}

async fn connected(connecting: &mut Option<Connecting>) -> std::io::Result<Stream> {
    match connecting {
        Some(future) => {
            let result = future.await;
            *connecting = None;
            result
        }
        None => std::future::pending().await,
    }
}

async fn flushed(flushing: &mut Option<Flushing>) -> Result<Bytes, DiskError> {
    match flushing {
        Some(handle) => {
            let result = handle.await.expect("a flush does not panic");
            *flushing = None;
            result
        }
        None => std::future::pending().await,
    }
}

/// The data that only a backup has.
pub(super) struct BackupRole {
    connecting: Option<Connecting>,
    /// The entries of the message that the protocol is handling.
    entries: Vec<Entry>,
    /// Decodes the log into entries, from the machine's current position on.
    stream: EntryStream,
    /// The part of the guest's state that has been received.
    target: Option<Target>,
    /// What this host would continue from, if it gets checkpoints instead of the log.
    checkpoint: Option<Checkpoint>,
    /// The first checkpoint after a switch. Until it is complete, this host would continue from the machine that it has
    /// handed over.
    first_checkpoint: Incomplete,
    /// Bytes of the next recovered batch that the snapshot covers.
    skip_bytes: usize,
    /// The recovered batch that waits for the fate of a dependency.
    undecided: Option<recovery::Recovered>,
    /// What [`News::Decided`] has said.
    fates: BTreeMap<WriterId, Option<Fate>>,
    takeover: Takeover,
    /// The entry that the guest is running towards, and since when.
    goal: Option<(u64, Instant)>,
    /// This host may run the machine, as soon as it has replayed the log.
    may_go_live: bool,
    /// Messages wait until this has finished.
    flushing: Option<Flushing>,
    /// Delay of the next attempt to connect.
    connects_in: Duration,
    /// The address of the primary, and why the last attempt to connect failed.
    primary: String,
    connect_error: String,
    /// Until then, packets for the guest that arrive here are forwarded to the host that has taken over.
    forwards_until: Option<Instant>,
}

impl BackupRole {
    fn new(stream: EntryStream) -> Self {
        BackupRole {
            connecting: None,
            entries: Vec::new(),
            stream,
            target: None,
            checkpoint: None,
            first_checkpoint: Incomplete::default(),
            skip_bytes: 0,
            undecided: None,
            fates: BTreeMap::new(),
            takeover: Takeover::default(),
            goal: None,
            may_go_live: false,
            flushing: None,
            connects_in: Duration::ZERO,
            primary: String::new(),
            connect_error: "no answer yet".into(),
            forwards_until: None,
        }
    }
}

/// The driver of a backup.
pub(super) type Driver<'a> = driver::Driver<'a, Backup, BackupRole>;

impl<'a> Driver<'a> {
    /// A backup that looks for its primary.
    pub fn new(host: &'a mut HostState) -> Self {
        let protocol = Box::new(Backup::new(host.me.clone(), host.settings));
        Self::with(host, protocol, BackupRole::new(EntryStream::new()))
    }

    /// The successor of hosts that were all lost.
    pub fn from_machine_log(host: &'a mut HostState) -> Self {
        let protocol = Box::new(Backup::successor(host.me.clone(), host.settings));
        Self::with(host, protocol, BackupRole::new(EntryStream::new()))
    }

    /// The backup that a primary becomes after a handover; its machine already replays.
    pub fn handed_over(host: &'a mut HostState, protocol: Box<Backup>) -> Self {
        let stream = host.guest.as_ref().and_then(Guest::position).map(EntryStream::continuing).unwrap_or_default();
        let forwards_until = Some(Instant::now() + FORWARDING_TIME);
        let role = BackupRole { forwards_until, ..BackupRole::new(stream) };
        Self::with(host, protocol, role)
    }

    /// Checks that this host can follow the guest, and configures its devices.
    fn prepare_for(&mut self, boot: &Boot) -> Result<(), HostError> {
        self.host.check_kind(boot)?;
        self.host.adopt(boot)?;
        let primary = self.host.connection.as_ref().and_then(|connection| connection.peer_terms.as_ref());
        let difference = match primary.filter(|_| Revision::of(boot) >= Revision::V6) {
            // Such a guest may have left the kind of host that booted it.
            Some(primary) => (primary.kind != self.host.terms.kind).then(|| {
                format!("the primary runs on `{}`, and this host on `{}`", primary.kind, self.host.terms.kind)
            }),
            None => cpuid::difference_in_kind(&boot.cpuid, &host_cpuid().map_err(MachineError::Kvm)?),
        };
        if let Some(difference) = difference
            && self.host.pairing == Pairing::Equal
            && !self.host.me.allows_other_cpu()
        {
            return Err(HostError::OtherCpu(difference));
        }
        self.host.backends.configure(boot)
    }

    /// Creates the machine that the primary is about to boot, and lets it wait for the log.
    fn load(&mut self, boot: &[u8]) -> Result<(), HostError> {
        let boot = decode_boot(boot)?;
        self.prepare_for(&boot)?;
        let machine = Machine::new(&boot, Tracking::On)?;
        self.host.copy_log(&boot, log_copy::Start::Boot);
        self.follow_from_boot(machine)
    }

    /// Lets `machine`, which has not started, wait for its log.
    fn follow_from_boot(&mut self, machine: Machine) -> Result<(), HostError> {
        let machine = AnyMachine::from(machine);
        self.host.control.watch(machine.safepoints());
        self.role.stream = EntryStream::new();
        let incoming = Incoming::new(machine.safepoints());
        let tap = self.host.control.tap(&machine, None)?;
        let guest = Guest::replica(machine, tap, incoming, 0, self.host.environment())?;
        self.host.guest = Some(guest);
        Ok(())
    }

    /// Passes the entries that were decoded last to the machine. `log` has their bytes.
    fn replay(&mut self, first: u64, count: u32, log: Bytes, sent_at: u64) {
        if let Some(incoming) = self.host.guest.as_ref().and_then(Guest::incoming) {
            self.host.rate.add(log.len() as u64);
            if self.protocol.common().is_verified() {
                incoming.verify(self.protocol.awaited());
            }
            if let Some(copy) = &mut self.host.log_copy
                && self.role.entries.iter().flat_map(references).next().is_some()
            {
                copy.give_up_for_references();
            }
            incoming.push(self.role.entries.drain(..), sent_at);
            if let Some(copy) = &mut self.host.log_copy {
                copy.append(Batch { first, count, bytes: log.into(), ..Batch::default() });
            }
        }
    }

    /// Decodes entries for the machine.
    fn decode(&mut self, first: u64, count: u32, log: &[u8]) -> Result<(), StreamError> {
        self.role.stream.begin(first, count)?;
        self.role.entries.clear();
        let mut rest = log;
        while let Some(entry) = self.role.stream.next(&mut rest)? {
            self.role.entries.push(entry);
        }
        Ok(())
    }

    /// Lets the machine go live at the end of the received log.
    fn go_live(&mut self) {
        self.role.may_go_live = true;
        if let Some(guest) = &self.host.guest {
            let generation = self.protocol.common().generation;
            let encoder = Encoder::continuing(self.role.stream.decoder());
            let after_cut =
                self.role.takeover.skipped_to().map(|entries| Encoder::after_cut(entries, encoder.clock_ns()));
            guest.go_live(after_cut.unwrap_or(encoder), generation);
        }
        self.take_over_ended();
    }

    /// A guest whose end is in the log does not go live any more. This host still sends its last outputs.
    fn take_over_ended(&mut self) {
        let has_ended = self.host.guest.as_ref().is_some_and(|guest| guest.ended.is_some());
        // An orphan's end is not final.
        let is_resolved = self.host.machine_log.as_ref().is_none_or(HostLog::is_resolved);
        if has_ended && is_resolved && std::mem::take(&mut self.role.may_go_live) {
            let entries = self.role.stream.decoder().entries();
            self.inputs.push_back(Input::WentLive { entries });
        }
    }

    fn on_connected(&mut self, stream: std::io::Result<Stream>) -> Result<(), HostError> {
        match stream {
            Ok(stream) => {
                self.host.connection = Some(Connection::with_terms(stream, self.host.terms.clone()));
                self.feed(Input::Connected)
            }
            Err(error) => {
                let primary = std::mem::take(&mut self.role.primary);
                self.feed(Input::Disconnected)?;
                self.role.connect_error = format!("{primary}: {error}");
                Ok(())
            }
        }
    }

    fn on_flushed(&mut self, rest: Result<Bytes, DiskError>) -> Result<(), HostError> {
        self.restored(&rest?)?;
        self.run_protocol()?;
        self.on_messages()
    }

    fn on_done(&mut self, done: Result<EndReason, Halt>) -> Result<(), HostError> {
        match done {
            Ok(reason) => {
                if let Some(guest) = &mut self.host.guest {
                    guest.ended = Some(reason);
                }
                self.report_executed()?;
                self.feed(Input::GuestEnded)?;
                self.take_over_ended();
                Ok(())
            }
            Err(Halt::Diverged(divergence)) => {
                // The machine has ended, so this host cannot take over.
                self.protocol.set_pairing(Pairing::Equal);
                self.on_divergence(divergence)
            }
            Err(halt) => Err(halt.into()),
        }
    }
}

impl RoleDriver for Driver<'_> {
    type Action = Action;

    async fn step(&mut self) -> Result<(), HostError> {
        let network = self.role.forwards_until.and(self.host.backends.network.clone());
        let has_backlog = self.role.checkpoint.as_ref().is_some_and(Checkpoint::has_backlog);
        let verified_log = self.verified_log();
        tokio::select! {
            biased;
            () = verification::news(verified_log) => self.on_replay_news(),
            event = self.host.next(self.protocol.next_deadline()) => self.on_event(event),
            stream = connected(&mut self.role.connecting) => self.on_connected(stream),
            rest = flushed(&mut self.role.flushing) => self.on_flushed(rest),
            packets = forwarded(network) => {
                self.send(Message::Forwarded(crate::net::forwarded::encode(&packets).into()));
                Ok(())
            }
            () = tokio::task::yield_now(), if has_backlog => self.load_checkpoint(),
        }
    }

    /// Carries out the protocol's actions. Some of them produce an event for the protocol.
    fn perform(&mut self, action: Action) -> Result<(), HostError> {
        match action {
            Action::Connect => {
                // The next primary says whether there is one.
                self.host.use_machine_log(None);
                self.role.may_go_live = false;
                (self.role.target, self.role.checkpoint) = (None, None);
                self.host.drop_guest();
                let primary = self.host.peer();
                self.role.primary.clone_from(&primary);
                let wait = std::mem::take(&mut self.role.connects_in);
                let flushing = self.role.flushing.take();
                let (lacked, control) = (std::mem::take(&mut self.host.lacked_images), self.host.control.clone());
                self.role.connecting = Some(Box::pin(async move {
                    if let Some(flushing) = flushing {
                        // Wait, because the next copy goes to the same image.
                        let _ = flushing.await;
                    }
                    if !lacked.is_empty() {
                        let mut opened = Vec::new();
                        for id in lacked {
                            opened.push(images::open(id).await.map_err(std::io::Error::other)?);
                        }
                        control.keep_open(opened);
                    }
                    tokio::time::sleep(wait).await;
                    lockstep_transport::connect(primary, Service::Channel, CONNECT_TIMEOUT).await
                }));
            }
            Action::Send(mut envelope) => {
                if let Message::Hello(hello) = &mut envelope.message {
                    hello.ask_for_features();
                }
                self.broken |= !self.host.send(&envelope);
            }
            Action::Disconnect => self.host.disconnect(),
            Action::Load(boot) => {
                self.host.use_settings(self.protocol.common().settings());
                self.load(&boot)?;
                self.inputs.push_back(Input::Loaded);
            }
            Action::LoadBlank(boot) => {
                self.host.use_settings(self.protocol.common().settings());
                let boot = decode_boot(&boot)?;
                self.prepare_for(&boot)?;
                if self.host.takes_checkpoints() {
                    self.host.log_copy = None;
                } else {
                    self.host.copy_log(&boot, log_copy::Start::State);
                }
                let disk = self.host.backends.disk.clone().filter(|disk| disk.takes_a_copy());
                let blank = AnyBlank::new(&boot, self.host.tracking()).map_err(RestoreError::Machine)?;
                let mut target = Target::new(blank, &boot, disk)?;
                let primary = self.host.connection.as_ref().and_then(|connection| connection.peer_terms.as_ref());
                target.keep_open(primary.iter().flat_map(|terms| &terms.images).map(|&id| id.into()));
                self.role.target = Some(target);
            }
            Action::Apply(chunk) => {
                let Some(target) = &mut self.role.target else {
                    self.keep_for_checkpoint(chunk);
                    return Ok(());
                };
                if let Err(error) = target.apply(&chunk) {
                    tracing::debug!(error = &error as &dyn std::error::Error, "the state that was received");
                    self.broken = true;
                } else if let Some(copy) = &mut self.host.log_copy {
                    copy.put_chunk(&chunk);
                }
            }
            Action::Restore { rest, .. } => {
                let disk = self.host.backends.disk.clone().filter(|disk| disk.takes_a_copy());
                let Some(disk) = disk else { return self.restored(&rest) };
                // Flush on another thread: the storage may take longer than the primary waits for a heartbeat.
                let generation = self.protocol.common().generation;
                self.role.flushing = Some(tokio::task::spawn_blocking(move || disk.copied(generation).map(|()| rest)));
            }
            Action::Replay { first, count, log, sent_at } => {
                if self.role.checkpoint.is_some() {
                    self.restore_checkpoint(true)?;
                    self.decode(first, count, &log)?;
                }
                if let Some(host_log) = &mut self.host.machine_log {
                    host_log.append(machine_log::Batch { first, count, bytes: log.clone() }, false);
                    host_log.note_dependencies(first, &self.role.entries);
                }
                self.replay(first, count, log, sent_at);
            }
            Action::RunTo { at, sent_at, .. } => {
                if let Some(incoming) = self.host.guest.as_ref().and_then(Guest::incoming) {
                    incoming.clear_up_to(at, sent_at);
                }
            }
            Action::Left { below } => {
                if let Some(network) = &self.host.backends.network {
                    network.left(below);
                }
                self.host.machine_log.iter().for_each(|log| log.on_left(below));
            }
            Action::Ask(question) => self.host.arbiter_client.ask(question),
            Action::GoLive { generation, entries, alone } => {
                tracing::info!(generation, entries, "won the next generation; going live");
                self.restore_checkpoint(!alone)?;
                if !alone && self.host.takes_checkpoints() {
                    self.host.guest.iter().for_each(Guest::expect_checkpoints);
                }
                let known = self.host.guest.as_ref().map(|_| entries);
                match &mut self.host.machine_log {
                    Some(log) => log.recover(generation, known),
                    None => self.go_live(),
                }
            }
            Action::BecomePrimary if self.host.guest.as_ref().is_some_and(|guest| guest.ended.is_some()) => {
                // The guest has ended, so only its last outputs remain to be sent.
                let release_on = self.host.machine_log.as_ref().map(HostLog::release_on);
                let limit = output_limit(release_on, self.role.takeover.follows_cut(), self.host.stored());
                self.host.backends.set_durable(limit);
                self.host.control.set_live(true);
                self.host.backends.go_live(self.protocol.common().generation, Protection::Unprotected)?;
                self.host.stopped = Some(StopReason::Ended);
            }
            Action::BecomePrimary => {
                let primary = Box::new((*self.protocol).clone().into_primary());
                self.next_role = Some(NextRole::Primary(primary, self.role.takeover));
            }
            Action::Suspect(suspicion) if self.protocol.phase() == Phase::Connecting => {
                // No guest has run yet, so nothing is lost: it connects again.
                self.role.connect_error = format!("{}: {suspicion}", self.role.primary);
            }
            Action::Suspect(suspicion) => tracing::warn!("lost the primary: {suspicion}"),
            Action::Stop(reason) => self.host.stop(reason),
        }
        Ok(())
    }

    /// Decodes entries *before* the protocol handles the message, so that only entries that can be replayed are
    /// acknowledged. Messages that the protocol will refuse for their generation are ignored.
    fn examine(&mut self, Envelope { generation, message }: &Envelope) -> Result<(), StreamError> {
        let Some(guest) = self.host.guest.as_ref() else { return Ok(()) };
        match message {
            _ if !self.protocol.common().admits(message.kind(), *generation) => {}
            Message::Heartbeat { guest_clock_ns, .. } => guest.set_primary_clock(*guest_clock_ns, boot_clock_ns()),
            Message::Entries { first, count, log, .. } => self.decode(*first, *count, log)?,
            _ => {}
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<(), HostError> {
        // Forward the requests that operators sent to this host just before it handed over.
        while self.protocol.phase() == Phase::Following
            && !self.broken
            && let Some(&operation) = self.host.operations.front()
        {
            self.send(Message::Operate(operation));
            if !self.broken {
                self.host.operations.pop_front();
            }
        }
        Ok(())
    }

    fn messages_wait(&self) -> bool {
        self.role.flushing.is_some()
    }

    fn guest_clock_ns(&self) -> u64 {
        0
    }

    fn on_vcpu(&mut self, report: VcpuReport) -> Result<(), HostError> {
        match report {
            VcpuReport::WentLive(recording) => {
                recording.events.start_timer();
                let entries = self.continue_log()?;
                if let Some(guest) = &mut self.host.guest {
                    guest.mode = Mode::Recording(recording);
                }
                self.feed(Input::WentLive { entries })
            }
            VcpuReport::Done(done) => self.on_done(done),
            // Only a live machine can hand over.
            VcpuReport::Follows(..) => Ok(()),
        }
    }

    fn on_log(&mut self, news: News) -> Result<(), HostError> {
        self.on_machine_log(news)
    }

    fn on_accepted(&mut self, connection: Connection) -> Result<(), HostError> {
        refuse(connection, Refusal::Busy);
        Ok(())
    }

    fn on_switch(&mut self, reply: Reply) -> Result<(), HostError> {
        reply.refuse("this host does not run the machine".into());
        Ok(())
    }

    fn refresh(&mut self) -> Result<(), HostError> {
        if self.role.forwards_until.take_if(|until| *until <= Instant::now()).is_some()
            && let Some(network) = &self.host.backends.network
        {
            network.end_forwarding();
        }
        self.watch_progress();
        // A backup whose own image has failed cannot take over, and reports that.
        match self.host.backends.disk.as_ref().and_then(|disk| disk.broken()) {
            Some(error) if self.protocol.phase() == Phase::Following => {
                self.protocol.set_pairing(Pairing::Equal);
                let entry = self.protocol.common().executed;
                self.feed(Input::Diverged { entry, text: BackupFault::Disk.encode(entry, &error.to_string()) })
            }
            _ => Ok(()),
        }
    }

    fn report(&mut self) {
        let received = self.role.target.as_ref().map(Target::status);
        self.host.control.set_snapshot_status(None);
        super::report::backup(self.host, &self.protocol, received, &self.role.connect_error);
    }

    async fn give_up(&mut self) {
        let reason = self.host.guest.as_ref().and_then(|guest| guest.ended.clone());
        match (&self.host.stopped, reason) {
            (Some(StopReason::Ended), Some(reason)) => {
                if let Some(log) = &mut self.host.machine_log {
                    if log.until_durable(self.protocol.common().entries).await
                        && (!self.role.takeover.follows_cut() || log.until_end_noted().await)
                    {
                        self.host.backends.set_durable(u64::MAX);
                    }
                    log.end().await;
                }
                // All outputs may leave. A client whose primary fails at this moment gets the remaining output and the
                // end here.
                let console = &self.host.backends.console;
                console.ended(self.protocol.common().entries.saturating_sub(1), &reason);
                console.go_live(self.protocol.common().generation, Protection::Unprotected);
                tokio::time::sleep(LAST_OUTPUT_TIME).await;
                if self.host.backends.has_early_writes() {
                    // Clients would wait for the end, which waits for these.
                    self.host.backends.not_live(Role::Retired);
                }
            }
            _ => {
                self.host.backends.not_live(Role::Retired);
                self.host.control.set_live(false);
            }
        }
        self.report();
    }
}
