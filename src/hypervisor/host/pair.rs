//! Runs one host of a pair from start to end, through all its changes of role.
//!
//! ```text
//!              takes over                             hands over
//!   backup ───────────────────────────► primary ────────────────────────► backup ...
//!      ▲                                   │
//!      └───────────────────────────────────┘ has lost the guest to the other host, and rejoins
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use lockstep_arbiter::Arbiter;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_machine::any::AnyMachine;
use lockstep_machine::log::codec::Encoder;
use lockstep_machine::machine::divergence::{Divergence, possible_cause};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::host_events::HostEvents;
use lockstep_os::task;
use lockstep_replication::{Identity, Pairing, Settings, StopReason};

use super::arbiter_client::{ArbiterClient, Times};
use super::backends::HostBackends;
use super::channel::Listener;
use super::control::HostControl;
use super::exit_report::ExitReport;
use super::guest::{Guest, Recording};
use super::machine_log::NewLog;
use super::machine_log::earlier::BootArbiter;
use super::outgoing::Outgoing;
use super::state::{HostState, NextRole};
use super::terms::Terms;
use super::{HostError, LogSettings, Outcome, backup, primary, relief, system};
use crate::migration::source;
use crate::status::Role;
use crate::stop::{LOSS_LINGER, WritesLost};

/// The configuration of a host.
pub struct HostConfig {
    /// The identity of this host.
    pub me: Identity,
    /// The protocol's parameters.
    pub settings: Settings,
    /// Digests and the copy of the log.
    pub log_settings: LogSettings,
    /// How the state of a running guest is sent.
    pub transfer: source::Settings,
    /// Console, network and disk.
    pub backends: HostBackends,
    /// The status for `lockstep status`.
    pub control: Arc<HostControl>,
    /// The arbiter, which decides which host may continue alone.
    pub arbiter: Arc<dyn Arbiter>,
    /// Where backups connect.
    pub listener: lockstep_transport::Listener,
    /// Addresses of the other hosts' logging channels.
    pub peers: Vec<String>,
    /// Where the arbiter is. It also has the catalogue of the storage nodes.
    pub arbiter_uri: ArbiterUri,
    /// The machine log of a guest that boots here, if it gets one.
    pub new_log: Option<NewLog>,
    /// Whether this host becomes a backup after it has lost the machine to another host.
    pub rejoin: bool,
}

/// The initial role of a host.
pub enum Start {
    /// It boots this guest.
    Primary(Box<Boot>),
    /// It is the backup of the peer that runs the machine.
    Backup,
    /// All hosts were lost: it makes the machine from its log.
    MachineLog,
}

/// How a host of a pair ended.
#[derive(Debug)]
pub struct PairEnd {
    /// The result.
    pub outcome: Outcome,
    /// The same, for whoever has started this host.
    pub report: ExitReport,
    /// The first difference, if this host was a backup and its execution differed from the log.
    pub divergence: Option<Box<Divergence>>,
    /// The copy of the log, if there is a complete one.
    pub log: Option<PathBuf>,
}

/// Runs a host of a pair until its machine has ended or the protocol stops the host.
pub async fn run(site: HostConfig, start: Start) -> Result<PairEnd, HostError> {
    let rejoin = site.rejoin;
    let HostConfig { me, settings, log_settings, transfer, backends, control, arbiter, listener, peers, .. } = site;
    control.set_network(backends.network.clone());
    control.set_disk(backends.disk.as_ref());
    let network_task = backends.network.clone().map(|port| task::spawn(port.run()));
    let relief = control.keeper().map(|keeper| task::spawn(relief::follow(keeper.clone(), control.clone())));
    let arbiter = BootArbiter::new(arbiter, matches!(start, Start::Primary(_)));
    let mut terms = Terms::new(&me, control.settings().pair.clone());
    terms.takes_references = backends.disk.as_ref().is_some_and(|disk| disk.reference_reader().is_some())
        && (log_settings.file.is_none() || log_settings.scratch);
    let mut host = HostState {
        terms,
        pairing: Pairing::Equal,
        guest_cpu: None,
        arbiter_client: ArbiterClient::new(arbiter.clone(), me.clone(), Times::default())
            .map_err(system("start the arbiter's threads"))?,
        settings,
        log_settings,
        transfer,
        backends,
        control,
        refreshed_ns: 0,
        listener: Listener::new(listener),
        peers,
        next_peer: 0,
        lacked_images: Vec::new(),
        connection: None,
        guest: None,
        log_copy: None,
        machine_log: None,
        new_log: site.new_log,
        arbiter: site.arbiter_uri,
        rate: Default::default(),
        kind_rates: Default::default(),
        heartbeats_sent: 0,
        timer: Default::default(),
        divergence: None,
        stopped: None,
        stop_by: None,
        operations: Default::default(),
        me,
    };
    host.use_machine_log(settings.machine_log);
    let mut restores = matches!(start, Start::MachineLog);
    let result = run_roles(&mut host, &arbiter, start, rejoin, &mut restores).await;
    if let Some((network_task, network)) = network_task.zip(host.backends.network.as_ref()) {
        if result.is_err() {
            // The other host need not wait for the clients of this one.
            network.not_live();
            host.connection = None;
        }
        network.close().await;
        network_task.abort();
    }
    relief.inspect(|relief| relief.abort());
    finish(host, result, restores).await
}

/// Clears `restores` when the first role is followed by another.
async fn run_roles(
    host: &mut HostState,
    arbiter: &BootArbiter,
    start: Start,
    rejoin: bool,
    restores: &mut bool,
) -> Result<(), HostError> {
    let mut next_role = match start {
        Start::Backup => backup::Driver::new(host).drive().await?,
        Start::MachineLog => backup::Driver::from_machine_log(host).drive().await?,
        Start::Primary(boot) => {
            let (machine, recording) = prepare(host, &boot)?;
            // It may have a whole initrd.
            drop(boot);
            primary::Driver::new(host, machine, recording).drive().await?
        }
    };
    arbiter.end_boot();
    loop {
        next_role = match next_role {
            NextRole::Primary(protocol, takeover) => {
                primary::Driver::survivor(host, protocol, takeover)?.drive().await?
            }
            NextRole::Backup(protocol) => backup::Driver::handed_over(host, protocol).drive().await?,
            NextRole::Over if rejoin && host.stop_by.is_none() && has_lost_machine(host) => {
                tracing::warn!("the machine runs on another host; joining as its standby");
                (host.stopped, host.divergence) = (None, None);
                host.connection = None;
                if let Some(guest) = host.guest.take() {
                    guest.stop().await;
                }
                // Do this after the old guest has stopped, so that its outputs are discarded and not mixed with those
                // of the next one.
                host.backends.not_live(Role::Backup);
                host.control.set_live(false);
                backup::Driver::new(host).drive().await?
            }
            NextRole::Over => return Ok(()),
        };
        *restores = false;
    }
}

/// Whether this host has stopped because another one has won the machine.
fn has_lost_machine(host: &HostState) -> bool {
    matches!(host.stopped, Some(StopReason::Lost { .. } | StopReason::Fenced { .. }))
        || matches!(host.stopped, Some(StopReason::Diverged { .. }))
            && host.pairing == Pairing::Verified
            && host.divergence.is_some()
}

/// Creates the machine; its guest starts later.
fn prepare(host: &mut HostState, boot: &Boot) -> Result<(AnyMachine, Recording), HostError> {
    host.check_kind(boot)?;
    host.adopt(boot)?;
    let machine = AnyMachine::new(boot, host.tracking())?;
    let safepoints = machine.safepoints();
    host.control.watch(safepoints.clone());
    host.backends.configure_network(boot)?;
    let events = HostEvents::new(safepoints, 0, 0);
    events.set_host_name(host.me.host_name());
    let outgoing = Outgoing::new(Encoder::new(), 0);
    host.backends.set_wakers(&events, Some(&outgoing));
    Ok((machine, Recording { events, outgoing }))
}

/// The report of a host whose restore has diverged. The guest has ended if no other host could do better.
fn loss(host: &HostState) -> Option<ExitReport> {
    let (guest, divergence) = host.guest.as_ref().zip(host.divergence.as_ref())?;
    let in_cluster = || host.control.settings().has_mixed_hosts.then(|| "the cluster may have several kinds".into());
    if let Some(difference) = possible_cause(&guest.boot).or_else(in_cluster) {
        return Some(ExitReport::failure(format!(
            "its log has diverged at entry {}, and may need the processor that wrote it ({difference}). Only if that is \
             gone for good, boot it from its volumes instead: lockstep protect {} --boot-anew",
            divergence.entry,
            host.me.vm()
        )));
    }
    let cause = guest.safe_mode.suspect().map(|suspect| format!(" ({suspect})")).unwrap_or_default();
    let text = format!("the guest is lost, because the replay of its log diverges{cause}");
    Some(ExitReport { ended: true, crashed: true, ..ExitReport::failure(text) })
}

/// Stops the vCPU thread and closes all files. `restores`: this host was still restoring the guest.
async fn finish(mut host: HostState, result: Result<(), HostError>, restores: bool) -> Result<PairEnd, HostError> {
    if result.is_err() {
        host.backends.not_live(Role::Retired);
        host.control.set_live(false);
        // Close the connection, so that the other host learns of the failure at once.
        host.connection = None;
    }
    let outcome = outcome(&host);
    let mut report = ExitReport::of(&outcome, &host.guest.as_ref().map(Guest::take_circumstances).unwrap_or_default());
    if host.control.has_lost_writes() {
        report.text += &format!("; {WritesLost}");
    }
    host.control.report_end(&report);
    if host.control.is_shutting_down() {
        report = ExitReport::failure(format!("its host has shut down ({})", report.text));
    }
    if host.control.has_lost_writes() {
        tokio::time::sleep(LOSS_LINGER).await;
    }
    let report = loss(&host).filter(|_| restores).unwrap_or(report);
    if let Some(guest) = host.guest.take() {
        guest.stop().await;
    }
    let log = host.log_copy.take().and_then(|copy| copy.close(host.divergence.is_some()));
    result?;
    Ok(PairEnd { outcome, report, divergence: host.divergence, log })
}

/// The result of a host of a pair.
fn outcome(host: &HostState) -> Outcome {
    let ended = host.guest.as_ref().and_then(|guest| guest.ended.clone());
    match (ended, host.stopped.clone()) {
        (Some(reason), Some(StopReason::Ended)) => Outcome::Ended(reason),
        (_, stopped) => Outcome::Stopped(stopped.unwrap_or(StopReason::Operator)),
    }
}
