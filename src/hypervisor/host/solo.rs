//! Runs a machine on one host without a backup, for `run` and `record`.

use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::any::AnyMachine;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Halt};
use lockstep_machine::os::host_events::HostEvents;
use lockstep_os::task;
use lockstep_replication::message::Operation;
use lockstep_replication::output_gate::Protection;
use lockstep_replication::phase::Phase;
use tokio::sync::mpsc;

use super::backends::{self, HostBackends};
use super::control::{HostControl, Request};
use super::vcpu_thread::{self, VcpuThread};
use super::{HostError, system};
use crate::disk::DiskError;
use crate::execution::file_log::SharedLog;
use crate::execution::recorder::{Log, Recorder};
use crate::keeper::Tapped;
use crate::migration::state::GuestState;
use crate::migration::{VmHandle, snapshot};
use crate::status::{GuestState as Doing, Role};
use crate::stop::{LOSS_LINGER, WritesLost};

/// How long a guest may take to reach a point where it can be stopped, after it was asked to stop.
const PATIENCE: Duration = Duration::from_secs(1);

/// How a machine without a backup ended.
#[derive(Debug)]
pub struct SoloEnd<L> {
    /// Why the guest ended; `None`: it was stopped at an arbitrary point, because it did not reach a safepoint or an
    /// exit in time.
    pub reason: Option<EndReason>,
    /// The execution point at which it ended.
    pub at: ExecutionPoint,
    /// The log, which the caller has to close.
    pub log: L,
}

/// The initial state of the machine, and the snapshots for its log.
#[derive(Default)]
pub struct From {
    /// The rest of its guest's state, if it continues from a snapshot.
    pub state: Option<GuestState>,
    /// Where to write snapshots, and how often.
    pub snapshots: Option<(SharedLog, Duration)>,
}

/// Runs `machine` live, logging to `log`, until its guest ends or [`HostControl`] receives a request to stop it.
pub async fn run<L: Log + Send + 'static>(
    machine: impl Into<AnyMachine>,
    log: L,
    digest_every_ns: u64,
    backends: HostBackends,
    control: Arc<HostControl>,
    from: From,
) -> Result<SoloEnd<L>, HostError> {
    let mut machine = machine.into();
    let safepoints = machine.safepoints();
    let shown_ns = from.state.as_ref().map_or(0, |state| state.guest_clock_ns);
    let events = HostEvents::new(safepoints.clone(), shown_ns, shown_ns);
    if let Some(state) = &from.state {
        backends.restore(&machine, state);
    }
    let paused = machine.paused();
    let (boot, pages) = (machine.boot().clone(), machine.pages());
    backends.console.configure(&boot);
    backends.network.as_ref().map_or(Ok(()), |port| port.configure(&boot))?;
    if backends.network.as_ref().is_some_and(|port| port.lacks_address_of(&boot)) {
        note!("warning: without --address, the guest is cut off from its LAN, and has only its published ports");
    }
    control.set_network(backends.network.clone());
    control.set_disk(backends.disk.as_ref());
    let vm = VmHandle { boot, events: events.clone(), pages, console: backends.console.clone() };
    control.operate(vm.clone());
    events.set_host_name(
        &nix::unistd::gethostname().map_or_else(|_| String::new(), |name| name.to_string_lossy().into()),
    );
    backends.set_wakers(&events, None);
    control.watch(safepoints);
    backends.go_live(0, Protection::Unprotected)?;
    let carrier = backends.network.clone().map(|port| task::spawn(port.run()));
    control.set_live(true);
    control.update(|status| {
        status.role = Role::Unprotected;
        status.state = Phase::Alone;
        status.guest = Doing::Running;
    });
    let (sender, mut done) = mpsc::unbounded_channel();
    let thread = {
        let tap = control.tap(&machine, from.state.as_ref().map(|state| state.guest_clock_ns))?;
        machine.start_threads().map_err(system("start the vCPU threads"))?;
        let events = events.clone();
        let backends = backends.backends();
        VcpuThread::spawn(move || {
            let mut interface = Recorder::new(events, backends, log, digest_every_ns);
            interface.set_paused(paused);
            let result = machine.run(&mut Tapped::new(&mut interface, tap));
            // This fails only when the process is ending.
            let _ = sender.send((result, machine.at(), interface.into_log()));
        })
        .map_err(system("start the vCPU thread"))?
    };
    if let Some((log, every)) = from.snapshots {
        snapshot::take_every(every, vm, log).map_err(system("start the thread of snapshots"))?;
    }
    let (mut stopping, mut has_lost_disk, mut was_asked_to_end) = (false, false, false);
    let mut refresh = tokio::time::interval(Duration::from_millis(100));
    refresh.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let ended = loop {
        tokio::select! {
            ended = done.recv() => break ended,
            () = HostBackends::more_is_stable(backends.disk.as_deref()) => backends.let_out_stable(),
            request = control.requested() => {
                was_asked_to_end |= matches!(request, Request::Operate(Operation::PowerButton));
                let stops = match request {
                    Request::End => true,
                    Request::Operate(operation) => operation.control().map(|control| events.control(control)).is_none(),
                    Request::Switch(reply) => {
                        reply.refuse("this machine has no standby: it was started alone".into());
                        false
                    }
                    Request::Attach(_, reply) => {
                        reply.refuse("only the guest of a replica gets further images".into());
                        false
                    }
                    Request::Leave(reply) => {
                        reply.refuse("this host runs the machine, and no other".into());
                        false
                    }
                };
                if stops {
                    events.stop();
                    stopping = true;
                    refresh.reset_after(PATIENCE);
                }
            },
            _ = refresh.tick() => {
                if let Some(network) = &backends.network {
                    control.update(|status| status.net = Some(network.counters()));
                }
                control.update(|status| status.disk = backends.disk.as_ref().map(|disk| disk.counters()));
                // A change that finds the disk lost never ends, so the guest would wait for ever.
                has_lost_disk = backends.disk.as_ref().is_some_and(|disk| disk.lost().is_some());
                if stopping && !has_lost_disk {
                    if backends.has_early_writes() {
                        // They are from a pair's snapshot. An abandoned guest would not wait for them.
                        events.force_stop();
                        continue;
                    }
                    tracing::warn!("the guest reaches no safepoint and no exit: stopping it here");
                }
                if stopping || has_lost_disk {
                    events.abandon();
                    thread.kick();
                }
            }
        }
    };
    events.end();
    if !has_lost_disk && backends.loses_writes(was_asked_to_end) {
        note!("the machine has ended, and {WritesLost}");
        control.report_lost_writes();
        tokio::time::sleep(LOSS_LINGER).await;
    }
    backends.let_out_stable();
    if let (Some(network), Some((Ok(_), ..))) = (&backends.network, &ended) {
        network.drain().await;
    }
    if let Some(disk) = &backends.disk {
        if matches!(&ended, Some((Ok(_), ..))) {
            backends::finish_disk(disk);
        }
        disk.not_live();
    }
    if let Some((carrier, network)) = carrier.zip(backends.network.as_ref()) {
        network.close().await;
        carrier.abort();
    }
    vcpu_thread::stop(Some(thread)).await;
    let Some((result, at, log)) = ended else {
        return Err(HostError::System {
            what: "run the machine",
            source: std::io::Error::other("the vCPU thread panicked"),
        });
    };
    let reason = match result {
        Ok(reason) => Some(reason),
        Err(Halt::Requested(_)) => None,
        Err(halt) => return Err(halt.into()),
    };
    control.update(|status| {
        let why = reason.as_ref().map_or("given up".into(), ToString::to_string);
        status.guest = Doing::Ended(why);
    });
    if reason.is_none() || backends.has_early_writes() {
        backends.console.not_live(Role::Retired);
    }
    match &backends.disk {
        Some(disk) if has_lost_disk => Err(DiskError::Lost { path: disk.path() }.into()),
        Some(_) | None => Ok(SoloEnd { reason, at, log }),
    }
}
