//! The host's status and the operator's requests: the connection between the console port and the channel thread.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use lockstep_machine::any::AnyMachine;
use lockstep_machine::log::summary::Total;
use lockstep_machine::machine::root_image::RootImage;
use lockstep_machine::machine::safepoint::Safepoints;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_machine::stock;
use lockstep_os::task;
use lockstep_replication::message::Operation;
use lockstep_replication::phase::Phase;
use tokio::sync::{Notify, broadcast, mpsc, oneshot, watch};

use super::events::{Event, What};
use super::exit_report::ExitReport;
use super::images::{self, Opened};
use super::outgoing::Totals;
use super::pair_settings::PairSettings;
use super::{HostError, system};
use crate::console::buffer::ConsoleBuffer;
use crate::console_port::wire::{Answer, Command};
use crate::control::handler::{ControlError, ControlHandler, Pending, Requester, Tunnel};
use crate::control::hold::HeldWrites;
use crate::disk::port::DiskPort;
use crate::keeper::{Keeper, Limits, Saved, Tap};
use crate::migration::{VmHandle, snapshot};
use crate::net::port::Port;
use crate::net::user::tunnel;
use crate::status::{GuestState, Health, Meter, PairStatus, Role, SafeModeCause, SnapshotStatus, Status, VolumeStatus};

/// A request of the operator to a host's driver.
#[derive(Debug)]
pub enum Request {
    /// End this host's part, whatever its role is.
    End,
    /// Let the other host take over.
    Switch(Reply),
    /// End this host's part, if the machine does not depend on it.
    Leave(Reply),
    /// Carry out this operation on the machine, wherever it runs by then.
    Operate(Operation),
    /// Attach this image to the guest.
    Attach(Opened, Reply),
}

/// Sends the answer to a request. If it is dropped, the sender of the request learns that there is no answer.
#[derive(Debug)]
pub struct Reply(oneshot::Sender<Answer>);

impl Reply {
    /// A reply, and the channel on which it arrives.
    pub fn new() -> (Self, oneshot::Receiver<Answer>) {
        let (sender, receiver) = oneshot::channel();
        (Reply(sender), receiver)
    }

    /// The request is carried out; `text` describes the result.
    pub fn accept(self, text: String) {
        // The sender of the request may have disconnected.
        let _ = self.0.send(Answer { accepted: true, text });
    }

    /// The request is refused; `text` gives the reason.
    pub fn refuse(self, text: String) {
        let _ = self.0.send(Answer { accepted: false, text });
    }
}

/// The part of a host's status that changes rarely; changes are reported at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The role of this host.
    pub role: Role,
    /// The protocol's phase.
    pub state: Phase,
    /// The generation.
    pub generation: u64,
    /// Name of the other host.
    pub peer: Option<String>,
    /// Memory of the guest, in MiB.
    pub memory_mib: Option<u64>,
    /// The volume that is the guest's disk, as this host saw it last while it ran the guest.
    pub volume: Option<VolumeStatus>,
}

impl Summary {
    /// Copies the values from `status`. Returns whether any of them changed.
    fn follow(&mut self, status: &Status) -> bool {
        let Status { role, state, generation, peer, memory_mib, .. } = status;
        let volume = match role {
            Role::Primary | Role::Unprotected => status.disk.as_ref().and_then(|disk| disk.volume.as_ref()),
            Role::Waiting => self.volume.as_ref(),
            Role::Backup | Role::Retired => None,
        };
        let same = (self.role, self.state, self.generation, &self.peer, self.memory_mib, self.volume.as_ref())
            == (*role, *state, *generation, peer, *memory_mib, volume);
        if !same {
            *self = Summary {
                role: *role,
                state: *state,
                generation: *generation,
                peer: peer.clone(),
                memory_mib: *memory_mib,
                volume: volume.cloned(),
            };
        }
        !same
    }
}

/// What a replica is told when it starts.
#[derive(Clone, Debug, Default)]
pub struct ReplicaSettings {
    /// Those of its pair, until it becomes a backup.
    pub pair: PairSettings,
    /// Another kind of processor may have written the machine log, or may restore it.
    pub has_mixed_hosts: bool,
    /// A host of release 0.8 that has no storage node may restore it.
    pub has_older_restorer: bool,
    /// Agents restore it when it ends as an orphan, and all of them know about early packets.
    pub allows_early_packets: bool,
}

/// The status of this host, and the operator's requests.
pub struct HostControl {
    /// For the tasks that it starts.
    this: Weak<HostControl>,
    console: Arc<ConsoleBuffer>,
    status: Mutex<Status>,
    safe_mode_cause: Mutex<Option<SafeModeCause>>,
    summary: watch::Sender<Summary>,
    events: broadcast::Sender<Event>,
    waits_for: watch::Sender<Option<String>>,
    /// The machine's safepoints, from which its current execution point is read.
    safepoints: Mutex<Option<Safepoints>>,
    /// The machine, while it runs live on this host.
    vm: Mutex<Option<VmHandle>>,
    network: Mutex<Option<Arc<Port>>>,
    disk: Mutex<Weak<DiskPort>>,
    began: Instant,
    meter: Mutex<Meter>,
    requests: Mutex<VecDeque<Request>>,
    requested: Notify,
    live: AtomicBool,
    /// The loss of the other host, which the next change of the phase shows, is an event already.
    has_reported_loss: AtomicBool,
    has_lost_writes: AtomicBool,
    is_shutting_down: AtomicBool,
    starts_alone: AtomicBool,
    keeper: OnceLock<Arc<Keeper>>,
    snapshot_after: OnceLock<Duration>,
    snapshot_status: Mutex<Option<SnapshotStatus>>,
    settings: OnceLock<ReplicaSettings>,
    pair_status: Mutex<PairStatus>,
    image: Mutex<Option<String>>,
    /// The images that a machine of this host is about to need, and since when.
    open_images: Mutex<Option<(Vec<Arc<RootImage>>, Instant)>>,
}

/// Maximum number of events that wait for a receiver.
const MAX_EVENTS: usize = 64;

/// Maximum number of requests that wait for the driver, which handles each within milliseconds.
const MAX_REQUESTS: usize = 64;

impl HostControl {
    /// The status of the machine `vm` on `host`.
    pub fn new(console: Arc<ConsoleBuffer>, vm: &str, host: &str) -> Arc<Self> {
        let status = Status { vm: vm.into(), host: host.into(), ..Status::default() };
        Arc::new_cyclic(|this| HostControl {
            this: this.clone(),
            console,
            summary: watch::Sender::new(Summary::default()),
            events: broadcast::Sender::new(MAX_EVENTS),
            waits_for: watch::Sender::new(None),
            status: Mutex::new(status),
            safe_mode_cause: Mutex::new(None),
            safepoints: Mutex::new(None),
            vm: Mutex::new(None),
            network: Mutex::new(None),
            disk: Mutex::default(),
            began: Instant::now(),
            meter: Mutex::new(Meter::start()),
            requests: Mutex::default(),
            requested: Notify::new(),
            live: AtomicBool::new(false),
            has_reported_loss: AtomicBool::new(false),
            has_lost_writes: AtomicBool::new(false),
            is_shutting_down: AtomicBool::new(false),
            starts_alone: AtomicBool::new(false),
            keeper: OnceLock::new(),
            snapshot_after: OnceLock::new(),
            snapshot_status: Mutex::new(None),
            settings: OnceLock::new(),
            pair_status: Mutex::default(),
            image: Mutex::default(),
            open_images: Mutex::default(),
        })
    }

    /// Lets this host keep the last stretch of the machines that start from now on, and save recordings in `directory`.
    /// Only the first call has an effect.
    pub fn keep_last(self: &Arc<Self>, limits: Limits, directory: PathBuf) {
        let (control, place) = (Arc::downgrade(self), directory.clone());
        let on_saved = move |Saved { name, reason }| {
            note!("saved a recording ({reason}): lockstep debug {}", place.join(&name).display());
            let (recording, reason) = (Some(name), Some(reason));
            if let Some(control) = control.upgrade() {
                control.report(Event { what: What::Recorded, recording, reason, ..Event::default() });
            }
        };
        let _ = self.keeper.set(Arc::new(Keeper::new(limits, directory, on_saved)));
    }

    /// What keeps the last stretch, if this host does that.
    pub fn keeper(&self) -> Option<&Arc<Keeper>> {
        self.keeper.get()
    }

    /// The tap for a machine that is about to run: see [`Keeper::begin`].
    pub(super) fn tap(&self, machine: &AnyMachine, clock_ns: Option<u64>) -> Result<Option<Tap>, HostError> {
        let tap = self.keeper().zip(machine.deterministic()).map(|(keeper, machine)| keeper.begin(machine, clock_ns));
        tap.transpose().map_err(system("start the thread of --keep-last"))
    }

    /// Changes the status.
    pub fn update(&self, change: impl FnOnce(&mut Status)) {
        self.follow_lease();
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        let peer = status.peer_control.clone();
        change(&mut status);
        if status.peer_control != peer {
            self.console.set_reported_peer(status.peer_control.clone());
        }
        for service in self.console.with_services(|services| std::mem::take(&mut services.changes)) {
            let (at_ms, host) = (wall_clock_ns() / 1_000_000, status.host.clone());
            // This fails if there is no receiver.
            let _ =
                self.events.send(Event { at_ms, host, generation: status.generation, ..Event::of_service(&service) });
        }
        self.follow_health(&mut status);
        self.summary.send_if_modified(|summary| {
            let before = summary.clone();
            let differs = summary.follow(&status);
            let at_ms = wall_clock_ns() / 1_000_000;
            let events = [Event::between, Event::of_volume].map(|event| event(&before, summary, &status.host, at_ms));
            let is_new = |event: &Event| event.what != What::PeerLost || !self.has_reported_loss.swap(false, SeqCst);
            for event in events.into_iter().flatten().filter(is_new) {
                // This fails if there is no receiver.
                let _ = self.events.send(event);
            }
            differs
        });
        self.waits_for.send_if_modified(|waits_for| {
            let changed = *waits_for != status.waits_for;
            if changed {
                waits_for.clone_from(&status.waits_for);
            }
            changed
        });
    }

    pub(super) fn set_safe_mode_cause(&self, cause: Option<SafeModeCause>) {
        *self.safe_mode_cause.lock().unwrap_or_else(PoisonError::into_inner) = cause;
    }

    /// The guest has ended without all of its writes.
    pub(super) fn report_lost_writes(&self) {
        self.has_lost_writes.store(true, SeqCst);
    }

    pub(super) fn has_lost_writes(&self) -> bool {
        self.has_lost_writes.load(SeqCst)
    }

    fn follow_lease(&self) {
        let network = self.network.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(lease) = network.and_then(|port| port.take_new_lease()) {
            self.report(Event { what: What::Unknown, reason: Some(lease.to_string()), ..Event::default() });
        }
    }

    /// Makes a new result of the health check an event, unless the other host runs the guest and does so.
    fn follow_health(&self, status: &mut Status) {
        let health = self.console.health();
        let what = match health.filter(|_| std::mem::replace(&mut status.health, health) != health) {
            Some(Health::Healthy) => What::Healthy,
            Some(Health::Unhealthy) => What::Unhealthy,
            Some(Health::Starting) | None => return,
        };
        if self.live.load(SeqCst) {
            let (at_ms, host) = (wall_clock_ns() / 1_000_000, status.host.clone());
            // This fails if there is no receiver.
            let _ = self.events.send(Event { at_ms, host, generation: status.generation, what, ..Event::default() });
        }
    }

    /// Makes the guest's end an event, unless the other host has run the guest and does so.
    pub(super) fn report_end(&self, report: &ExitReport) {
        if !report.ended || !self.live.load(SeqCst) {
            return;
        }
        self.report(Event {
            what: if report.crashed { What::Crashed } else { What::Ended },
            reason: Some(report.text.clone()),
            output: report.output.clone(),
            ..Event::default()
        });
    }

    /// Reports that the backup has diverged. `asks`: it has counted as a backup, so this host now asks the arbiter.
    pub(super) fn report_divergence(&self, cause: String, asks: bool) {
        self.has_reported_loss.store(asks, SeqCst);
        let peer = self.summary.borrow().peer.clone();
        self.report(Event { what: What::PeerLost, peer, reason: Some(cause), ..Event::default() });
    }

    /// Reports that this host has diverged, and takes over all the same.
    pub(super) fn report_own_divergence(&self, cause: String) {
        let host = self.status.lock().unwrap_or_else(PoisonError::into_inner).host.clone();
        self.report(Event { what: What::PeerLost, peer: Some(host), reason: Some(cause), ..Event::default() });
    }

    /// Reports an event that happens now, on this host.
    fn report(&self, event: Event) {
        let status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        let (at_ms, host) = (wall_clock_ns() / 1_000_000, status.host.clone());
        // This fails if there is no receiver.
        let _ = self.events.send(Event { at_ms, host, generation: status.generation, ..event });
    }

    /// While this host runs the machine and writes its machine log, it stores a snapshot whenever the guest has computed
    /// for this time. Only the first call has an effect.
    pub fn make_snapshots_after(&self, work: Duration) {
        let _ = self.snapshot_after.set(work);
    }

    /// That time. `None`: this host makes no such snapshots.
    pub(super) fn snapshot_after(&self) -> Option<Duration> {
        self.snapshot_after.get().copied()
    }

    pub(super) fn set_snapshot_status(&self, status: Option<SnapshotStatus>) {
        *self.snapshot_status.lock().unwrap_or_else(PoisonError::into_inner) = status;
    }

    /// Only the first call has an effect, and only before the host runs.
    pub fn set_settings(&self, settings: ReplicaSettings) {
        let _ = self.settings.set(settings);
    }

    pub(super) fn settings(&self) -> &ReplicaSettings {
        self.settings.get_or_init(ReplicaSettings::default)
    }

    pub(super) fn set_pair_status(&self, status: PairStatus) {
        *self.pair_status.lock().unwrap_or_else(PoisonError::into_inner) = status;
    }

    /// Says what this host has booted.
    pub fn set_image(&self, image: Option<String>) {
        *self.image.lock().unwrap_or_else(PoisonError::into_inner) = image;
    }

    /// Keeps these images open for a while, in place of earlier ones.
    pub(super) fn keep_open(&self, images: Vec<Arc<RootImage>>) {
        *self.open_images.lock().unwrap_or_else(PoisonError::into_inner) = Some((images, Instant::now()));
    }

    /// Ends that while.
    pub(super) fn close_unused_images(&self) {
        let mut open = self.open_images.lock().unwrap_or_else(PoisonError::into_inner);
        open.take_if(|(_, since)| since.elapsed() > images::KEPT_OPEN);
    }

    /// Answers a command with a task.
    fn in_task<F>(&self, work: impl FnOnce(Arc<Self>, Reply) -> F) -> Pending
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (reply, answer) = Reply::new();
        task::spawn(work(self.this.upgrade().expect("it is in use"), reply));
        Pending::Later(answer)
    }

    /// The VM's events from now on, as this host sees them.
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// What this host is waiting for, with notification of changes.
    pub fn waits_for(&self) -> watch::Receiver<Option<String>> {
        self.waits_for.subscribe()
    }

    /// The summary, with notification of changes.
    pub fn summary(&self) -> watch::Receiver<Summary> {
        self.summary.subscribe()
    }

    /// Sets the machine whose execution point the status shows.
    pub fn watch(&self, safepoints: Safepoints) {
        *self.safepoints.lock().unwrap_or_else(PoisonError::into_inner) = Some(safepoints);
    }

    /// Sets the machine that runs live on this host.
    pub fn operate(&self, vm: VmHandle) {
        *self.vm.lock().unwrap_or_else(PoisonError::into_inner) = Some(vm);
    }

    /// Sets the network to which tunnels lead.
    pub(super) fn set_network(&self, port: Option<Arc<Port>>) {
        *self.network.lock().unwrap_or_else(PoisonError::into_inner) = port;
    }

    /// Sets the guest's disk, so that a client can hold its writes and ask for its inodes.
    pub(super) fn set_disk(&self, disk: Option<&Arc<DiskPort>>) {
        *self.disk.lock().unwrap_or_else(PoisonError::into_inner) = disk.map(Arc::downgrade).unwrap_or_default();
    }

    fn vm(&self) -> Option<VmHandle> {
        self.vm.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether this host can carry out an operator's request.
    fn check_accepts(&self) -> Result<(), ControlError> {
        let status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(status.guest, GuestState::Ended(_)) {
            return Err(ControlError::Ended);
        }
        if !self.live.load(SeqCst) {
            if status.guest == GuestState::Starting && matches!(status.role, Role::Primary | Role::Unprotected) {
                return Err(ControlError::NotPossible("the guest has not started yet"));
            }
            return Err(ControlError::NotLive(status.peer.clone()));
        }
        Ok(())
    }

    /// Sets whether this host runs the machine and accepts requests for it.
    pub(crate) fn set_live(&self, live: bool) {
        self.live.store(live, SeqCst);
        if !live {
            // The guest may come back with other images.
            self.status.lock().unwrap_or_else(PoisonError::into_inner).description.attached = None;
            // Drop the handle, because it keeps the guest's memory allocated.
            *self.vm.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }

    pub(super) fn ask(&self, request: Request) {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).push_back(request);
        self.requested.notify_one();
    }

    /// Requests the end of this host's part, whatever its role is.
    pub fn request_stop(&self) {
        self.ask(Request::End);
    }

    /// Asks the guest to shut down by itself.
    pub fn press_power_button(&self) {
        self.ask(Request::Operate(Operation::PowerButton));
    }

    /// The same because the host shuts down. No backup learns of that end, so the VM counts as lost with its host.
    pub fn shut_down(&self) {
        self.is_shutting_down.store(true, SeqCst);
        self.ask(Request::Operate(Operation::Resume));
        self.press_power_button();
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(SeqCst)
    }

    /// Lets a guest that waits for its first backup start without one.
    pub fn start_alone(&self) {
        self.starts_alone.store(true, SeqCst);
    }

    pub(super) fn starts_alone(&self) -> bool {
        self.starts_alone.load(SeqCst)
    }

    /// Passes the operation to the driver.
    fn operate_on(&self, operation: Operation, text: &str) -> Pending {
        self.ask(Request::Operate(operation));
        Pending::Done(text.into())
    }

    /// Waits for the next request. Cancelling the wait loses nothing.
    pub async fn requested(&self) -> Request {
        loop {
            if let Some(request) = self.requests.lock().unwrap_or_else(PoisonError::into_inner).pop_front() {
                return request;
            }
            self.requested.notified().await;
        }
    }
}

impl ControlHandler for HostControl {
    fn status(&self) -> Status {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(safepoints) = &*self.safepoints.lock().unwrap_or_else(PoisonError::into_inner) {
            (status.instant_exits, status.instant_polls) = (safepoints.exits(), safepoints.count());
        }
        if status.guest == GuestState::Running && self.vm().is_some_and(|vm| vm.events.paused()) {
            status.guest = GuestState::Paused;
        }
        status.stretch = self.keeper().and_then(|keeper| keeper.status());
        status.console = self.console.console_status();
        status.health = self.console.health();
        status.outputs_held = status.console.outputs_held;
        status.usage = self.meter.lock().unwrap_or_else(PoisonError::into_inner).read();
        status.uptime_ms = self.began.elapsed().as_millis() as u64;
        status.program = lockstep_transport::program_version().into();
        status.safe_mode_cause = self.safe_mode_cause.lock().unwrap_or_else(PoisonError::into_inner).clone();
        status.snapshots = self.snapshot_status.lock().unwrap_or_else(PoisonError::into_inner).clone();
        status.pair = self.pair_status.lock().unwrap_or_else(PoisonError::into_inner).clone();
        status.has_lost_writes = self.has_lost_writes();
        status.description.image = self.image.lock().unwrap_or_else(PoisonError::into_inner).clone();
        status.description.boot_time_ns = self.console.boot_time_ns();
        let network = self.network.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(port) = network {
            status.address = port.address();
            status.address_fault = port.address_fault();
            status.description.ports = port.published();
        }
        if matches!(status.role, Role::Primary | Role::Unprotected) {
            let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner).upgrade();
            status.volume_inodes = disk.map(|disk| disk.inodes()).unwrap_or_default();
        }
        status
    }

    fn command(&self, command: Command, requester: &Requester) -> Result<Pending, ControlError> {
        if !matches!(command, Command::Leave | Command::Save | Command::OpenImage(_)) {
            self.check_accepts()?;
        }
        if self.requests.lock().unwrap_or_else(PoisonError::into_inner).len() >= MAX_REQUESTS {
            return Err(ControlError::NotPossible("this host has too many pending requests"));
        }
        tracing::info!(requester = %requester.address, ?command, "asked for");
        Ok(match command {
            Command::Stop => self.operate_on(Operation::Stop, "stopping"),
            Command::PowerButton => self.operate_on(Operation::PowerButton, "stopping"),
            Command::Pause => self.operate_on(Operation::Pause, "the guest is being paused"),
            Command::Resume => self.operate_on(Operation::Resume, "the guest is resuming"),
            Command::Reset if self.console.with_services(|services| services.has_replaced) => {
                return Err(ControlError::NotPossible(
                    "its services were updated since it booted, and a reset would run their old versions on the new \
                     data: use `lockstep restart`",
                ));
            }
            Command::Reset => self.operate_on(Operation::Reset, "the VM is being reset"),
            Command::Switch => {
                let (reply, answer) = Reply::new();
                self.ask(Request::Switch(reply));
                Pending::Later(answer)
            }
            Command::Leave => {
                let (reply, answer) = Reply::new();
                self.ask(Request::Leave(reply));
                Pending::Later(answer)
            }
            Command::Save => {
                let keeper = self.keeper().ok_or(ControlError::NotPossible("this host runs without --keep-last"))?;
                Pending::Later(keeper.save().map_err(ControlError::NotPossible)?)
            }
            Command::OpenImage(id) => self.in_task(|this, reply| images::open_ahead(this, id, reply)),
            Command::AttachImage(_) if self.vm().is_some_and(|vm| stock::is_stock(&vm.boot)) => {
                return Err(ControlError::NotPossible("a guest with a stock kernel (--kernel) gets no further images"));
            }
            Command::AttachImage(id) => self.in_task(|this, reply| images::attach(this, id, reply)),
            Command::Snapshot => return Err(ControlError::NotPossible("a snapshot needs its own connection")),
            Command::Tunnel => return Err(ControlError::NotPossible("a tunnel needs its own connection")),
        })
    }

    fn hold_writes(&self) -> Result<Box<dyn HeldWrites>, ControlError> {
        self.check_accepts()?;
        let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner).upgrade();
        Ok(disk.ok_or(ControlError::NotPossible("the guest has no disk"))?.hold_writes())
    }

    fn tunnel(&self) -> Result<(String, Tunnel), ControlError> {
        let port = self.network.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let port = port.ok_or(ControlError::NotPossible("the guest has no network card: boot it with `--net user`"))?;
        let vm = self.status.lock().unwrap_or_else(PoisonError::into_inner).vm.clone();
        Ok((vm.clone(), Box::new(|reader, writer| task::any(tunnel::serve(Some(vm), port, reader, writer)))))
    }

    fn snapshot(&self, requester: &Requester) -> Result<mpsc::Receiver<Vec<u8>>, ControlError> {
        self.check_accepts()?;
        let vm = self.vm().ok_or(ControlError::NotPossible("this host cannot take snapshots yet"))?;
        if stock::is_stock(&vm.boot) {
            return Err(ControlError::NotPossible("a guest with a stock kernel (--kernel) has no snapshots"));
        }
        tracing::info!(requester = %requester.address, "asked for a snapshot");
        snapshot::stream(vm).map_err(|_| ControlError::NotPossible("cannot start the snapshot thread"))
    }
}

/// Measures the rates of the log, by kind of entry, over about a second.
#[derive(Debug)]
pub(crate) struct KindRates {
    began: Instant,
    totals: Totals,
    per_second: Totals,
}

impl Default for KindRates {
    fn default() -> Self {
        KindRates { began: Instant::now(), totals: Totals::default(), per_second: Totals::default() }
    }
}

impl KindRates {
    /// The rates of the last full second, if the log has these totals now.
    pub fn per_second(&mut self, totals: &Totals) -> Totals {
        let elapsed_ns = self.began.elapsed().as_nanos();
        if elapsed_ns >= 1_000_000_000 {
            // After a change of roles, a new log begins, with totals of its own.
            let rate =
                |now: u64, before: u64| (u128::from(now.saturating_sub(before)) * 1_000_000_000 / elapsed_ns) as u64;
            self.per_second = std::array::from_fn(|kind| {
                let (now, before) = (totals[kind], self.totals[kind]);
                Total { entries: rate(now.entries, before.entries), bytes: rate(now.bytes, before.bytes) }
            });
            (self.began, self.totals) = (Instant::now(), *totals);
        }
        self.per_second
    }
}

/// Measures the rate of a growing byte count over about a second.
#[derive(Debug)]
pub struct Rate {
    began: Instant,
    bytes: u64,
    per_second: u64,
    total: u64,
}

impl Default for Rate {
    fn default() -> Self {
        Rate { began: Instant::now(), bytes: 0, per_second: 0, total: 0 }
    }
}

impl Rate {
    /// Adds `bytes`.
    pub fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total += bytes;
    }

    /// All bytes counted.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The rate of the last full second.
    pub(crate) fn per_second(&mut self) -> u64 {
        let elapsed = self.began.elapsed().as_nanos() as u64;
        if elapsed >= 1_000_000_000 {
            self.per_second = (u128::from(self.bytes) * 1_000_000_000 / u128::from(elapsed)) as u64;
            (self.began, self.bytes) = (Instant::now(), 0);
        }
        self.per_second
    }
}
