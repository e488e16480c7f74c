//! The machine of one host of a pair, on its own vCPU thread. It records or replays, and changes between the two while
//! it runs.
//!
//! ```text
//!                  the log ends, and this host may take over
//!    replaying ──────────────────────────────────────────► recording
//!    (Incoming) ◄───────────────────────────────────────── (HostEvents, Outgoing)
//!                  the log says: the other host continues
//! ```

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};

use lockstep_machine::any::AnyMachine;
use lockstep_machine::log::codec::Encoder;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Halt};
use lockstep_machine::machine::pages::{DirtyLog, Pages};
use lockstep_machine::machine::safe_mode::SafeMode;
use lockstep_machine::machine::safepoint::Safepoints;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_machine::os::host_events::HostEvents;
use tokio::sync::mpsc;

use super::backends::HostBackends;
use super::incoming::{Incoming, IncomingSource};
use super::outgoing::{Outgoing, OutgoingLog};
use super::vcpu_thread::{self, VcpuThread};
use super::{HostError, system};
use crate::disk::DiskError;
use crate::execution::recorder::{Log, Recorder};
use crate::execution::replayer::Replayer;
use crate::execution::role_switch::{Circumstances, RoleChange, RoleSwitch};
use crate::execution::schedule::Schedule;
use crate::keeper::{Tap, Tapped};

/// What the vCPU thread reports to the driver.
pub enum VcpuReport {
    /// The machine runs live on this host now. Its timer has to be started.
    WentLive(Recording),
    /// It has logged that the other host continues, and now replays that host's log.
    Follows(Arc<Incoming>, Encoder),
    /// It has ended.
    Done(Result<EndReason, Halt>),
}

/// The interfaces between a live machine and its driver.
#[derive(Clone)]
pub struct Recording {
    /// The host events for the machine.
    pub events: Arc<HostEvents>,
    /// The machine's log.
    pub outgoing: Arc<Outgoing>,
}

/// The current mode of the machine.
#[derive(Clone)]
pub enum Mode {
    /// Live: it takes events from this host and records them.
    Recording(Recording),
    /// It replays the other host's log.
    Replaying(Arc<Incoming>),
}

/// The primary's last message about the guest's clock, and when it arrived. From these a new primary computes the time
/// that has passed since the last clock value in the log.
#[derive(Default)]
pub(crate) struct PrimaryClock {
    guest_ns: AtomicU64,
    received_ns: AtomicU64,
}

impl PrimaryClock {
    /// The guest's clock showed `guest_ns` at `received_ns`.
    pub fn set(&self, guest_ns: u64, received_ns: u64) {
        self.received_ns.store(received_ns, SeqCst);
        self.guest_ns.store(guest_ns, SeqCst);
    }

    /// The clock value of the last message, nanoseconds; 0: there was none.
    fn last_ns(&self) -> u64 {
        self.guest_ns.load(SeqCst)
    }

    /// What the guest's clock should show at host time `now_ns`; 0 if there was no message.
    fn due(&self, now_ns: u64) -> u64 {
        match self.guest_ns.load(SeqCst) {
            0 => 0,
            guest => guest + now_ns.saturating_sub(self.received_ns.load(SeqCst)),
        }
    }
}

/// What a recorder or a replayer needs from this host.
pub struct Environment {
    /// Console, network and disk.
    pub backends: HostBackends,
    /// The host's name, which the guest can ask for.
    pub host_name: String,
    /// Time between digests, nanoseconds.
    pub digest_every_ns: u64,
}

/// The data that the driver and the vCPU thread share.
struct Shared {
    environment: Environment,
    clock: PrimaryClock,
    /// Set when this host may go live: where the log's encoder continues, and the generation.
    permission: Mutex<Option<(Encoder, u64)>>,
    /// Set with it if the host that hands the guest over is to get checkpoints.
    schedule: Mutex<Option<Schedule>>,
    /// Set before the guest's end is reported.
    circumstances: Mutex<Circumstances>,
    /// So is this.
    has_lost_writes: AtomicBool,
}

/// The machine, as its driver uses it.
pub struct Guest {
    /// The boot data from which it started.
    pub boot: Arc<Boot>,
    /// Its safepoints.
    pub safepoints: Safepoints,
    /// Its memory.
    pub pages: Pages,
    /// The current mode, as last reported by the vCPU thread.
    pub mode: Mode,
    /// Why the guest has ended, once the driver knows.
    pub ended: Option<EndReason>,
    pub(super) safe_mode: SafeMode,
    /// The pages that were written since the last checkpoint of a primary that is handing the guest over.
    pub(super) since_checkpoint: Option<DirtyLog>,
    position: Option<Encoder>,
    shared: Arc<Shared>,
    thread: Option<VcpuThread<()>>,
    reports: mpsc::UnboundedReceiver<VcpuReport>,
}

impl Guest {
    /// Runs `machine` live with the events of `recording`, and logs to its `outgoing`.
    pub fn live(
        machine: AnyMachine,
        tap: Option<Tap>,
        recording: Recording,
        environment: Environment,
    ) -> Result<Self, HostError> {
        let (mode, made) = (Mode::Recording(recording.clone()), recording);
        Self::start(machine, tap, mode, environment, move |shared, role_change| {
            let (log, backends) = (OutgoingLog(made.outgoing), shared.environment.backends.backends());
            let live = Recorder::new(made.events, backends, log, shared.environment.digest_every_ns);
            RoleSwitch::recording(live, role_change)
        })
    }

    /// Lets `machine` replay the log from `incoming`. The last clock value that the guest has read is `clock_ns`.
    pub(super) fn replica(
        machine: AnyMachine,
        tap: Option<Tap>,
        incoming: Arc<Incoming>,
        clock_ns: u64,
        environment: Environment,
    ) -> Result<Self, HostError> {
        let (mode, paused) = (Mode::Replaying(incoming.clone()), machine.paused());
        Self::start(machine, tap, mode, environment, move |shared, role_change| {
            let backends = shared.environment.backends.backends();
            RoleSwitch::replaying(
                Replayer::new(incoming.source(), backends).from_clock(clock_ns).starting_paused(paused),
                role_change,
            )
        })
    }

    fn start(
        mut machine: AnyMachine,
        tap: Option<Tap>,
        mode: Mode,
        environment: Environment,
        make_interface: impl FnOnce(&Shared, HostRoleChange) -> RoleSwitch<IncomingSource, OutgoingLog, HostRoleChange>
        + Send
        + 'static,
    ) -> Result<Self, HostError> {
        let shared = Arc::new(Shared {
            environment,
            clock: PrimaryClock::default(),
            permission: Mutex::default(),
            schedule: Mutex::default(),
            circumstances: Mutex::default(),
            has_lost_writes: AtomicBool::new(false),
        });
        let (sender, reports) = mpsc::unbounded_channel();
        let (boot, safepoints, pages) = (machine.boot().clone(), machine.safepoints(), machine.pages());
        let safe_mode = machine.safe_mode();
        machine.start_threads().map_err(system("start the vCPU threads"))?;
        let role_change =
            HostRoleChange { shared: shared.clone(), safepoints: safepoints.clone(), sender: sender.clone() };
        let thread = {
            let shared = shared.clone();
            VcpuThread::spawn(move || {
                let run = || {
                    let mut interface = make_interface(&shared, role_change);
                    let done = machine.run(&mut Tapped::new(&mut interface, tap));
                    let mut circumstances = interface.take_circumstances();
                    circumstances.was_asked_to_end |= machine.was_asked_to_end();
                    // Its output has passed no gate, and might claim writes that were given up.
                    if shared.environment.backends.has_early_writes() {
                        circumstances.output = b"lockstep: the guest's last writes and outputs were dropped\n".into();
                    }
                    let loses_writes = shared.environment.backends.loses_writes(circumstances.was_asked_to_end);
                    shared.has_lost_writes.store(loses_writes, SeqCst);
                    *shared.circumstances.lock().unwrap_or_else(PoisonError::into_inner) = circumstances;
                    if let (Ok(_), Some(disk)) = (&done, &shared.environment.backends.disk) {
                        super::backends::finish_disk(disk);
                    }
                    // The guest's own status would claim writes that were given up.
                    done.map(
                        |reason| {
                            if shared.environment.backends.has_early_writes() { EndReason::Stopped } else { reason }
                        },
                    )
                };
                // Without a report, the driver would wait for ever, and the other host would never take over.
                let done = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
                    Err(Halt::Failed { what: "run the guest", source: "the vCPU thread panicked".into() })
                });
                // This fails only when the process is ending.
                let _ = sender.send(VcpuReport::Done(done));
            })
            .map_err(system("start the vCPU thread"))?
        };
        Ok(Guest {
            boot,
            safepoints,
            pages,
            mode,
            ended: None,
            safe_mode,
            since_checkpoint: None,
            position: None,
            shared,
            thread: Some(thread),
            reports,
        })
    }

    /// Takes the circumstances of the guest's end.
    pub(crate) fn take_circumstances(&self) -> Circumstances {
        std::mem::take(&mut self.shared.circumstances.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether the guest has ended without all of its writes.
    pub(super) fn has_lost_writes(&self) -> bool {
        self.shared.has_lost_writes.load(SeqCst)
    }

    /// The events and the log of a live machine.
    pub fn recording(&self) -> Option<&Recording> {
        match &self.mode {
            Mode::Recording(recording) => Some(recording),
            Mode::Replaying(_) => None,
        }
    }

    /// The incoming log of a replaying machine.
    pub fn incoming(&self) -> Option<&Arc<Incoming>> {
        match &self.mode {
            Mode::Recording(_) => None,
            Mode::Replaying(incoming) => Some(incoming),
        }
    }

    /// The vCPU thread replays the other host's log from now on. Its own log ended at `position`.
    pub(crate) fn parked(&mut self, incoming: Arc<Incoming>, position: Encoder) {
        self.mode = Mode::Replaying(incoming);
        self.position = Some(position);
    }

    /// The end of this host's own log when it handed over.
    pub fn position(&self) -> Option<&Encoder> {
        self.position.as_ref()
    }

    /// Continues the guest here after it was paused for a switch.
    pub fn take_back(&self, generation: u64) {
        self.go_live(self.position.clone().unwrap_or_default(), generation);
    }

    /// The primary's report that the guest's clock shows `guest_ns` arrived at `received_ns`.
    pub(crate) fn set_primary_clock(&self, guest_ns: u64, received_ns: u64) {
        self.shared.clock.set(guest_ns, received_ns);
    }

    /// The machine is about to go live by a switch. From then on, its outputs and its end demand checkpoints.
    pub(super) fn expect_checkpoints(&self) {
        *self.shared.schedule.lock().unwrap_or_else(PoisonError::into_inner) = Some(Schedule::after_switch());
    }

    /// Lets a replaying machine go live in `generation` at the end of the received log; the new log continues at
    /// `encoder`.
    pub fn go_live(&self, encoder: Encoder, generation: u64) {
        *self.shared.permission.lock().unwrap_or_else(PoisonError::into_inner) = Some((encoder, generation));
        if let Mode::Replaying(incoming) = &self.mode {
            incoming.go_live();
        }
    }

    /// Interrupts the guest once, if it runs at this moment.
    pub(super) fn kick(&self) {
        self.thread.iter().for_each(VcpuThread::kick);
    }

    /// Waits for the next report of the vCPU thread; forever after its last one.
    pub async fn next_report(&mut self) -> VcpuReport {
        match self.reports.recv().await {
            Some(report) => report,
            None => std::future::pending().await,
        }
    }

    /// Stops the vCPU thread without ending the guest, and waits for it.
    pub async fn stop(mut self) {
        match &self.mode {
            Mode::Recording(recording) => {
                recording.outgoing.close();
                recording.events.abandon();
                recording.events.end();
            }
            Mode::Replaying(incoming) => incoming.abandon(),
        }
        let Some(thread) = self.thread.take() else { return };
        while !thread.finished() {
            // The thread may be changing its mode at this moment.
            while let Ok(report) = self.reports.try_recv() {
                match report {
                    VcpuReport::WentLive(recording) => {
                        recording.outgoing.close();
                        recording.events.abandon();
                        recording.events.end();
                    }
                    VcpuReport::Follows(incoming, _) => incoming.abandon(),
                    VcpuReport::Done(_) => {}
                }
            }
            // The thread may not have entered the guest yet; then a later kick interrupts it.
            thread.kick();
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        vcpu_thread::stop(Some(thread)).await;
    }
}

/// Waits for the next report of the vCPU thread; forever without a running guest.
pub(crate) async fn vcpu_report(guest: &mut Option<Guest>) -> VcpuReport {
    match guest {
        Some(guest) if guest.ended.is_none() => guest.next_report().await,
        _ => std::future::pending().await,
    }
}

fn failed(what: &'static str) -> impl FnOnce(DiskError) -> Halt {
    move |source| Halt::Failed { what, source: Box::new(source) }
}

/// Creates the recorder or the replayer when the machine changes its mode, on the vCPU thread.
struct HostRoleChange {
    shared: Arc<Shared>,
    safepoints: Safepoints,
    sender: mpsc::UnboundedSender<VcpuReport>,
}

impl RoleChange<IncomingSource, OutgoingLog> for HostRoleChange {
    fn go_live(
        &mut self,
        mut replay: Replayer<IncomingSource>,
        _: ExecutionPoint,
    ) -> Result<Recorder<OutgoingLog>, Halt> {
        let Shared { environment, clock, permission, schedule, .. } = &*self.shared;
        let permission = permission.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (mut encoder, generation) = permission.unwrap_or_default();
        if replay.source_mut().has_diverged() {
            encoder = Encoder::after_cut(encoder.entries(), replay.tally().clock_ns);
        }
        // Do this on the vCPU thread, which may block while it waits for an image.
        if let Some(disk) = &environment.backends.disk {
            disk.on_own_thread(move |disk| disk.take_over(generation)).map_err(failed("continue using the disk"))?;
        }
        // The guest's clock must not go back behind a value that the guest has read or that the primary has reported.
        // The rest, the time that the failover took, is caught up gradually.
        let shown_ns = replay.tally().clock_ns.max(clock.last_ns());
        // No time passes for a paused guest.
        let due_ns = if replay.tally().paused { 0 } else { clock.due(boot_clock_ns()) };
        let events = HostEvents::without_timer(self.safepoints.clone(), shown_ns, due_ns);
        events.set_host_name(&environment.host_name);
        let entries = encoder.entries();
        let outgoing = Outgoing::new(encoder, entries);
        if let Some(schedule) = schedule.lock().unwrap_or_else(PoisonError::into_inner).take() {
            outgoing.set_schedule(Arc::new(schedule));
        }
        environment.backends.set_wakers(&events, Some(&outgoing));
        let log = OutgoingLog(outgoing.clone());
        // This fails only when the process is ending.
        let _ = self.sender.send(VcpuReport::WentLive(Recording { events: events.clone(), outgoing }));
        Ok(Recorder::new(events, environment.backends.backends(), log, environment.digest_every_ns))
    }

    fn follow(&mut self, live: Recorder<OutgoingLog>, _: ExecutionPoint) -> Result<Replayer<IncomingSource>, Halt> {
        let guest_ns = live.events().guest_ns();
        if let Some(disk) = &self.shared.environment.backends.disk {
            disk.quiesce();
        }
        live.events().end();
        let position = live.into_log().position();
        self.shared.clock.set(guest_ns, boot_clock_ns());
        let incoming = Incoming::from_entry(self.safepoints.clone(), position.entries());
        let backends = self.shared.environment.backends.backends();
        let replay = Replayer::new(incoming.source(), backends).from_clock(position.clock_ns());
        let _ = self.sender.send(VcpuReport::Follows(incoming, position));
        Ok(replay)
    }
}
