//! Stops a VM of a cluster, so that it stays down.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use lockstep_cluster::records::Replica;
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::state::writer::{Placing, Written};
use lockstep_cluster::state::{Versioned, View, Vm};
use lockstep_hypervisor::control::commands::{NotAccepted, Ports};
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::status::{GuestState, Role};
use lockstep_hypervisor::stop::WritesLost;
use lockstep_spec::VmSpec;
use tokio::time::{sleep, timeout};

use super::orders::{Managed, Until, guest_state};
use super::services::unmark_finished;

/// How long the agents may take to record the end of a guest.
pub(super) const END_RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Replicas that outlast their stop by this long are named.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stop waits for a guest that is about to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// After any grace but none, a guest is told to write its cache back and to save its layers.
const LEAST_GRACE: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Stops a VM that agents may manage. The agents are informed, so that they do not start it again.
pub async fn stop(name: &str, managed: &Managed, grace: Duration) -> anyhow::Result<ExitCode> {
    unmark_finished(managed, name, None).await?;
    stop_guest(name, managed, grace).await
}

/// Like `stop`, for a caller that looks after the services of a shared VM.
pub(super) async fn stop_guest(name: &str, managed: &Managed, grace: Duration) -> anyhow::Result<ExitCode> {
    // For a Compose service, no grace means SIGKILL as in Docker, and not a power failure.
    let is_service = |vm: &Vm| vm.program().own_service().is_some() || !vm.program().containers.is_empty();
    let grace = if managed.view()?.vms.get(name).is_some_and(is_service) { grace.max(LEAST_GRACE) } else { grace };
    let stop = || async { Ports::of(name, &managed.consoles(name).await?).stop(Some(name), grace).await };
    let mut loss = None;
    loop {
        await_report(name, managed).await?;
        let before = managed.view()?.vms.get(name).cloned().unwrap_or_default();
        let (Some(spec), Some(placement)) = (&before.spec, &before.placement) else {
            stop().await?;
            return Ok(ExitCode::SUCCESS);
        };
        let runs = before.runner().map(|runner| runner.generation);
        if let Some(runner) = before.runner() {
            await_start(name, runner).await;
            // The agents record how it ended.
            match stop().await {
                Ok(()) => {}
                Err(error) if error.is::<WritesLost>() => loss = Some(error.context(format!("`{name}` is stopped"))),
                Err(error) => {
                    managed.renewed().await?;
                    let is_over = |view: &View| view.vms.get(name).and_then(Vm::runner).map(|it| it.generation) != runs;
                    if error.is::<NotAccepted>() {
                        // A replica whose guest has just ended refuses, and keeps its record for a moment.
                        let what = format!("the end of `{name}`");
                        let ended = managed.until(&what, |view| is_over(view).then_some(()));
                        timeout(END_RECORD_TIMEOUT, ended).await.unwrap_or(Ok(()))?;
                    }
                    // Otherwise it has ended by itself, or another host has taken over.
                    if !is_over(&*managed.view()?) {
                        return Err(error);
                    }
                    continue;
                }
            }
        } else if !keep_down(name, managed, spec, placement).await? {
            managed.renewed().await?;
            continue;
        }
        let mut stopped = Box::pin(managed.wait(name, &before, Until::Stopped(runs.unwrap_or(0))));
        let status = match timeout(EXIT_TIMEOUT, &mut stopped).await {
            Ok(status) => status?,
            Err(_) => {
                warn_of_remaining(name, managed);
                stopped.await?
            }
        };
        // A guest may have booted meanwhile. Or the one that ran has crashed just before it was asked to end, and would
        // be booted again.
        let is_down = managed.view()?.vms.get(name).is_none_or(|vm| {
            let placement = vm.placement.as_ref().map(|placement| &placement.is);
            let has_ended = |placement: &Placement| placement.ended.is_some() && !placement.is_to_restart(&spec.is);
            vm.runner().is_none() && (!spec.is.restart || placement.is_none_or(has_ended))
        });
        if status != ExitCode::SUCCESS || is_down {
            return loss.map_or(Ok(status), Err);
        }
    }
}

/// Waits while the guest has yet to start, because no host takes commands then. A primary is listed as soon as its pair
/// has formed, and then begins its machine log.
async fn await_start(name: &str, runner: &Replica) {
    let mut wait = Wait::default();
    wait.set(Some(format!("the guest of `{name}` to start, so that it can be stopped")));
    let started = async {
        while guest_state(runner).await == Some(GuestState::Starting) {
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                notice = wait.notice() => note!("{notice}"),
            }
        }
    };
    // After that, the host's refusal says what is wrong.
    let _ = timeout(START_TIMEOUT, started).await;
}

/// Names the processes that have not ended. Agents never kill one that may run its VM.
fn warn_of_remaining(name: &str, managed: &Managed) {
    let Ok(view) = managed.view() else { return };
    let Some(vm) = view.vms.get(name) else { return };
    // Its standby can take over and end the guest with its writes.
    for replica in vm.replicas.iter().filter(|&replica| vm.runner().is_none_or(|runner| runner == replica)) {
        let (pid, host) = (replica.process.pid, &replica.host);
        note!("`{name}` still has process {pid} on {host}. If its guest hangs, kill that and repeat this command");
    }
}

/// Whether the agents have not recorded what has become of a VM's newest generation.
pub(crate) fn lacks_recorded_end(vm: &Vm) -> bool {
    let Some(placement) = vm.placement.as_ref().map(|placement| &placement.is) else { return false };
    !vm.has_ended() && ![placement.boot, placement.restore, placement.lost].contains(&Some(vm.generation()))
}

/// Lets the agents record a guest that has just ended. After [`keep_down`], they would drop its exit status.
async fn await_report(name: &str, managed: &Managed) -> anyhow::Result<()> {
    let is_due = |view: &View| {
        let Some(vm) = view.vms.get(name) else { return false };
        let host = vm.placement.as_ref().and_then(|placement| view.hosts.get(placement.is.primary.as_ref()?));
        let may_run = vm.runner().is_some() || vm.replicas.iter().any(|replica| replica.role == Role::Waiting);
        !may_run && lacks_recorded_end(vm) && host.is_some_and(|host| host.record.is_some())
    };
    let what = format!("the agents to record the end of `{name}`");
    timeout(END_RECORD_TIMEOUT, managed.until(&what, |view| (!is_due(view)).then_some(()))).await.unwrap_or(Ok(()))
}

/// Ends the retries of a failed restore, and waits for the one that is under way. If that succeeds, the VM runs on.
pub(super) async fn end_restores(name: &str, managed: &Managed, vm: &Vm) -> anyhow::Result<()> {
    if let Some((spec, placement)) = vm.spec.as_ref().zip(vm.placement.as_ref())
        && keep_down(name, managed, spec, placement).await?
    {
        let is_over = |vm: &Vm| vm.replicas.is_empty() || vm.runner().is_some();
        let what = format!("the end of the last restore of `{name}`");
        managed.until(&what, |view| view.vms.get(name).is_none_or(is_over).then_some(())).await?;
    }
    Ok(())
}

/// Records that a VM which does not run is to stay down. Returns false if its placement has changed meanwhile.
async fn keep_down(
    name: &str,
    managed: &Managed,
    spec: &Versioned<VmSpec>,
    Versioned { is: placement, version }: &Versioned<Placement>,
) -> anyhow::Result<bool> {
    // A primary that is starting is not listed yet, and may still boot the guest. Only its agent knows of it.
    let starting = placement.primary.as_ref().filter(|_| placement.ended.is_none() || placement.asked);
    let (spec_version, is_to_boot) = (spec.version, placement.is_to_restart(&spec.is));
    let stopped = Placement {
        ended: placement.ended.clone().filter(|_| !is_to_boot).or(Some("stopped by an operator".into())),
        crashes: 0,
        exits: 0,
        number: placement.number + 1,
        wish: None,
        asked: starting.is_some(),
        ..placement.clone()
    };
    let placing =
        Placing { vm: name, instead_of: Some(*version), spec_version, placement: &stopped, added: BTreeMap::new() };
    if managed.writer.place(&placing).await? == Written::Overtaken {
        return Ok(false);
    }
    let Some(host) = starting else { return Ok(true) };
    managed.renewed().await?;
    let answered = |view: &View| {
        let Some(vm) = view.vms.get(name) else { return Some(true) };
        if vm.runner().is_some() || vm.placement.as_ref().is_some_and(|now| now.is != stopped) {
            return Some(false);
        }
        let agent = view.hosts.get(host).and_then(|host| host.record.as_ref());
        agent.is_none_or(|agent| agent.without.get(name) == Some(&stopped.number)).then_some(true)
    };
    managed.until(&format!("{host} to say that it does not start `{name}`"), answered).await
}
