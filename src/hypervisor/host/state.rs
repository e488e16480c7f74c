//! The state that a host of a pair has in both roles, and passes from the driver of one role to the next: the
//! connection, the machine, the arbiter client, the counters.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_machine::machine::cpuid::Description;
use lockstep_machine::machine::divergence::Divergence;
use lockstep_machine::machine::snapshot::{Boot, RootImageId};
use lockstep_machine::machine::{Revision, Tracking};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_machine::stock;
use lockstep_os::task;
use lockstep_replication::claim::Answer;
use lockstep_replication::cut::Takeover;
use lockstep_replication::message::{self, Envelope, Message, Operation, Refusal};
use lockstep_replication::output_gate::Gated;
use lockstep_replication::{Identity, Method, Pairing, ReleaseOn, Settings, StopReason};
use lockstep_transport::timer::Timer;

use super::HostError;
use super::LogSettings;
use super::arbiter_client::ArbiterClient;
use super::backends::HostBackends;
use super::channel::{ChannelError, ChannelEvent, Connection, Listener, arrived};
use super::control::{HostControl, KindRates, Rate, Request};
use super::guest::{Environment, Guest, VcpuReport, vcpu_report};
use super::log_copy::{self, LogCopy};
use super::machine_log::{HostLog, NewLog, News, news};
use super::terms::Terms;
use crate::migration::{VmHandle, source};
use crate::status::Role;

/// How long a host that is to stop waits for storage nodes or an arbiter that do not answer.
pub(super) const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// Time between two updates of the status, ns. They follow other events, to save wake-ups.
const REFRESH_NS: u64 = 20_000_000;

/// The same if there are no other events, ns. The heartbeats of an idle pair come sooner.
const IDLE_REFRESH_NS: u64 = 250_000_000;

/// An event for a host in either role.
pub(super) enum Event {
    Refresh,
    Arrived(Result<ChannelEvent, ChannelError>),
    Vcpu(VcpuReport),
    Answer(Answer),
    /// The protocol's deadline has passed.
    Time,
    Accepted(Connection),
    Requested(Request),
    Log(News),
}

/// The host's state, which the driver of the current role uses.
pub(super) struct HostState {
    pub me: Identity,
    /// The protocol's parameters for a new role. The method is always that of the machine.
    pub settings: Settings,
    pub log_settings: LogSettings,
    pub transfer: source::Settings,
    pub backends: HostBackends,
    pub control: Arc<HostControl>,
    /// When the status was updated last, ns.
    pub refreshed_ns: u64,
    pub timer: Timer,
    pub arbiter_client: ArbiterClient,
    /// Where backups connect. A host that is a backup itself refuses them.
    pub listener: Listener,
    /// Addresses of the other hosts' logging channels, to which this host connects as a backup, and the one to try
    /// next.
    pub peers: Vec<String>,
    pub next_peer: usize,
    /// What this host announces to the next replica.
    pub terms: Terms,
    /// The images that this host must open before it connects to its primary again.
    pub lacked_images: Vec<RootImageId>,
    /// How it works with the last one.
    pub pairing: Pairing,
    /// The instruction sets of its last machine.
    pub guest_cpu: Option<Cpu>,
    pub connection: Option<Connection>,
    pub guest: Option<Guest>,
    pub log_copy: Option<LogCopy>,
    /// The machine log on storage nodes, if the machine has one.
    pub machine_log: Option<HostLog>,
    /// The log for a machine that boots here.
    pub new_log: Option<NewLog>,
    /// Where the arbiter is.
    pub arbiter: ArbiterUri,
    pub rate: Rate,
    pub kind_rates: KindRates,
    pub heartbeats_sent: u64,
    pub divergence: Option<Box<Divergence>>,
    pub stopped: Option<StopReason>,
    /// The operator wants to stop this host. It waits until then for storage nodes and the arbiter.
    pub stop_by: Option<Instant>,
    /// Accepted requests of operators that have not been carried out. They belong to the machine: the driver of this
    /// host's role at that time carries them out, here or through the other host.
    pub operations: VecDeque<Operation>,
}

impl HostState {
    /// Waits for the next event. Cancelling the wait loses nothing.
    pub async fn next(&mut self, deadline_ns: Option<u64>) -> Event {
        let now_ns = boot_clock_ns();
        if now_ns >= self.refreshed_ns + REFRESH_NS {
            self.refreshed_ns = now_ns;
            return Event::Refresh;
        }
        let refresh_ns = self.refreshed_ns + IDLE_REFRESH_NS;
        // A recovered log may be longer than the memory.
        let has_room = self.guest.as_ref().and_then(Guest::incoming).is_none_or(|incoming| !incoming.is_full());
        tokio::select! {
            biased;
            result = arrived(&mut self.connection) => Event::Arrived(result),
            report = vcpu_report(&mut self.guest) => Event::Vcpu(report),
            answer = self.arbiter_client.answer() => Event::Answer(answer),
            () = self.timer.until(deadline_ns.map_or(refresh_ns, |at| at.min(refresh_ns))) => Event::Time,
            connection = self.listener.accept(&self.terms) => Event::Accepted(connection),
            request = self.control.requested() => Event::Requested(request),
            news = news(&mut self.machine_log), if has_room => Event::Log(news),
        }
    }

    /// Decides how to work with the peer whose hello has arrived.
    pub fn agree_with(&mut self, peer_role: message::Role) -> Pairing {
        let both = self.connection.as_ref().and_then(|it| Some((&it.terms, it.peer_terms.as_ref()?)));
        self.pairing = match peer_role {
            message::Role::Backup => both.map(|(own, backup)| own.pairing(backup)),
            message::Role::Primary => {
                self.terms.pair = both.map(|(_, primary)| primary.pair.clone()).unwrap_or_default();
                both.map(|(own, primary)| primary.pairing(own))
            }
        }
        .unwrap_or(Pairing::Equal);
        self.pairing
    }

    /// Sets the terms for the machine that this host is about to have.
    pub fn adopt(&mut self, boot: &Boot) -> Result<(), HostError> {
        let ignores_backup = self.machine_log.as_ref().is_some_and(|log| log.release_on() == ReleaseOn::Quorum);
        self.terms.takes_any_cpu = Revision::of(boot) >= Revision::V6 && !ignores_backup;
        self.guest_cpu = Some(Description::of(&boot.cpuid).cpu);
        self.terms.takes_checkpoints = self.takes_checkpoints();
        if self.terms.pair.verifies_outputs && !self.terms.takes_any_cpu {
            Err(HostError::CannotVerify)
        } else {
            Ok(())
        }
    }

    /// Takes over what the primary decides for both hosts.
    pub fn use_settings(&mut self, primary: &Settings) {
        self.settings.method = primary.method;
        self.use_machine_log(primary.machine_log);
    }

    /// The machine's log is kept by storage nodes, or by none, as its primary says.
    pub fn use_machine_log(&mut self, release_on: Option<ReleaseOn>) {
        if self.machine_log.as_ref().map(HostLog::release_on) != release_on {
            let arbiter = &self.arbiter;
            // Until this host runs the machine with a log.
            self.backends.set_durable(u64::MAX);
            // Such a guest outlives all its hosts, and their caches.
            if let (Some(disk), Some(_)) = (&self.backends.disk, release_on) {
                disk.write_through();
            }
            let (disk, timeout) = (self.backends.disk.clone(), Duration::from_nanos(self.settings.timeout_ns));
            let early = self.backends.network.as_ref().map(|port| port.early.clone()).unwrap_or_default();
            self.machine_log =
                release_on.map(|on| HostLog::new(self.me.vm(), on, arbiter.clone(), disk, early, timeout));
        }
    }

    /// No restore will go back behind the entries below this number.
    pub fn stored(&self) -> u64 {
        self.machine_log.as_ref().map_or(0, HostLog::safe)
    }

    /// Stops this host if its operator wants that, and it waits for storage nodes or an arbiter that do not answer.
    /// `asks`: it waits for the arbiter.
    pub fn stop_without_answer(&mut self, asks: bool) {
        let silent = if asks {
            Some("the arbiter gives no verdict")
        } else {
            self.machine_log.as_ref().is_some_and(HostLog::waits).then_some("too few storage nodes answer")
        };
        match (&mut self.stop_by, silent) {
            (Some(stop_by), None) => *stop_by = Instant::now() + STOP_PATIENCE,
            (Some(stop_by), Some(silent)) if *stop_by <= Instant::now() => {
                tracing::warn!("{silent}: stopping now, and the last outputs are lost");
                self.stop(StopReason::Operator);
            }
            (Some(_) | None, _) => {}
        }
    }

    /// The protocol has stopped this host.
    pub fn stop(&mut self, reason: StopReason) {
        tracing::info!("{reason}");
        self.stopped = Some(reason);
    }

    /// The machine, if it runs live on this host.
    pub fn vm(&self) -> Option<VmHandle> {
        let guest = self.guest.as_ref()?;
        let (events, console) = (guest.recording()?.events.clone(), self.backends.console.clone());
        Some(VmHandle { boot: guest.boot.clone(), events, pages: guest.pages.clone(), console })
    }

    /// From now on operators can request snapshots of the machine that runs here.
    pub fn operate(&self) {
        if let Some(vm) = self.vm() {
            self.control.operate(vm);
        }
    }

    /// Whether the machine is protected by checkpoints. Then no host replays it, and digests would be of no use.
    pub fn takes_checkpoints(&self) -> bool {
        self.settings.method != Method::Replay
    }

    /// Refuses a stock kernel if this host is set up for something that needs replay.
    pub fn check_kind(&self, boot: &Boot) -> Result<(), HostError> {
        let needs_replay = [
            (!self.takes_checkpoints(), "--protect replay"),
            (self.log_settings.file.is_some() && !self.log_settings.scratch, "--log"),
            (self.control.keeper().is_some(), "--keep-last"),
        ];
        let option = needs_replay.into_iter().find(|(is_given, _)| *is_given && stock::is_stock(boot));
        option.map_or(Ok(()), |(_, option)| Err(HostError::StockKernel { option }))
    }

    /// Whether the machine of this host has to take digests.
    pub fn tracking(&self) -> Tracking {
        if self.takes_checkpoints() { Tracking::Off } else { Tracking::On }
    }

    /// What a recorder or replayer on this host needs.
    pub fn environment(&self) -> Environment {
        let digest_every_ns = if self.takes_checkpoints() { u64::MAX } else { self.log_settings.digest_every_ns };
        Environment { backends: self.backends.clone(), host_name: self.me.host_name().into(), digest_every_ns }
    }

    /// Starts a copy of the log, if one is requested.
    pub fn copy_log(&mut self, boot: &Boot, start: log_copy::Start) {
        LogCopy::renew(&mut self.log_copy, &self.log_settings, boot, start);
    }

    /// Sends a message. Returns false if the connection has failed.
    pub fn send(&mut self, envelope: &Envelope) -> bool {
        self.heartbeats_sent += u64::from(matches!(envelope.message, Message::Heartbeat { .. }));
        let Some(connection) = &mut self.connection else { return true };
        match connection.send(envelope) {
            Ok(()) => true,
            Err(error) => {
                tracing::debug!(error = &error as &dyn std::error::Error, "sending to the other host");
                false
            }
        }
    }

    /// Collects messages until this is called with `false`. They then leave with one system call, and wake the other
    /// host once.
    pub fn send_together(&mut self, together: bool) {
        if let Some(connection) = &mut self.connection {
            connection.collects = together;
        }
    }

    /// Closes the connection after all messages have been sent.
    pub fn disconnect(&mut self) {
        if let Some(connection) = self.connection.take() {
            task::spawn(connection.close());
        }
    }

    /// Stops the machine, if there is one, in the background.
    pub fn drop_guest(&mut self) {
        if let Some(guest) = self.guest.take() {
            task::spawn(guest.stop());
        }
    }

    /// Stops all outputs. With `clean`, console clients can still fetch the last output of a guest that has ended.
    pub fn stop_outputs(&mut self, clean: bool) {
        if clean {
            if let Some(network) = &self.backends.network {
                network.not_live();
            }
            if let Some(disk) = &self.backends.disk {
                disk.not_live();
            }
        } else {
            self.backends.not_live(Role::Retired);
            self.control.set_live(false);
        }
    }

    /// The address to try next as a backup.
    pub fn peer(&mut self) -> String {
        let peer = self.peers[self.next_peer % self.peers.len()].clone();
        self.next_peer += 1;
        peer
    }
}

/// Refuses a connection.
pub(super) fn refuse(mut connection: Connection, refusal: Refusal) {
    if connection.send(&Envelope::refuse(refusal)).is_ok() {
        task::spawn(connection.close());
    }
}

/// What follows when a driver returns.
pub(super) enum NextRole {
    /// This host is the primary now.
    Primary(Box<lockstep_replication::primary::Primary>, Takeover),
    /// This host is a backup now.
    Backup(Box<lockstep_replication::backup::Backup>),
    /// The protocol has stopped this host; [`HostState::stopped`] has the reason.
    Over,
}
