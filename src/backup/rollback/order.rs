//! Stops and starts the VMs of saved settings in the order of their services' dependencies. Today's Compose files may
//! have others, or be lost.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::future::join_all;
use lockstep_cluster::state::View;
use lockstep_cluster::state::replica_status::REPLICA_TIMEOUT;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::{GRACE, signalled};
use lockstep_hypervisor::status::Health;
use lockstep_operations::lifecycle;
use lockstep_operations::orders::Managed;
use lockstep_operations::update::stop_quietly;
use tokio::time::sleep;

use crate::safeguard;
use crate::snapshots::{SavedVm, Settings};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether `vm` waits for the health of `other`, or only for its start. `None`: for neither.
fn dependency(vm: &SavedVm, other: &SavedVm) -> Option<bool> {
    let all = vm.services().iter().flat_map(|service| service.depends_on.iter().flatten());
    let find = |name: &String| other.services().iter().find(|it| it.service == *name);
    all.filter_map(|(name, awaits_health)| Some(find(name)?.has_health_check && *awaits_health)).max()
}

/// Groups the VMs so that each comes after its dependencies. Pods may depend on each other, and then come together.
fn rounds(settings: &Settings) -> Vec<Vec<(&String, &SavedVm)>> {
    let (mut left, mut rounds) = (Vec::from_iter(&settings.vms), Vec::new());
    while !left.is_empty() {
        let waits = |vm: &(&String, &SavedVm)| left.iter().any(|it| it.0 != vm.0 && dependency(vm.1, it.1).is_some());
        let (later, now): (Vec<_>, Vec<_>) = left.iter().copied().partition(waits);
        let (now, later) = if now.is_empty() { (later, now) } else { (now, later) };
        rounds.push(now);
        left = later;
    }
    rounds
}

pub(super) async fn stop(managed: &mut Managed, settings: &Settings, grace: Option<Duration>) -> anyhow::Result<()> {
    for (name, vm) in rounds(settings).into_iter().rev().flatten() {
        if !managed.vm(&*managed.view()?, name)?.stays_down() {
            let grace = grace.or(vm.stop_timeout_ms.map(Duration::from_millis)).unwrap_or(GRACE);
            ensure!(stop_quietly(managed, name, grace).await? == ExitCode::SUCCESS, "`{name}` may still run");
        }
        let is_gone = |view: &View| view.vms.get(name).is_none_or(|vm| vm.replicas.is_empty()).then_some(());
        managed.until(&format!("the processes of `{name}` to end"), is_gone).await?;
        lifecycle::await_recorded_end(managed, name).await?;
    }
    Ok(())
}

/// Waits until a VM's health check has a result, or the VM has ended.
async fn await_health(managed: &Managed, name: &str) -> anyhow::Result<()> {
    let mut wait = Wait::default();
    wait.set(Some(format!("`{name}` to become healthy")));
    while let Some(runner) = managed.vm(&*managed.view()?, name)?.runner().cloned() {
        // A guest that still boots has no health yet. Nor has a pod whose checked services are stopped.
        if let Ok(status) = runner.port().status(REPLICA_TIMEOUT).await
            && status.health.map_or(!status.services.is_empty(), |health| health != Health::Starting)
        {
            break;
        }
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            notice = wait.notice() => note!("{notice}"),
        }
    }
    Ok(())
}

async fn start_one(managed: &Managed, settings: &Settings, name: &str) -> anyhow::Result<()> {
    let vm = &settings.vms[name];
    if vm.is_stopped {
        return Ok(print(&format!("{name}: stays stopped, as it was then\n"))?);
    }
    for (other, _) in settings.vms.iter().filter(|(_, other)| dependency(vm, other) == Some(true)) {
        await_health(managed, other).await?;
    }
    let started = safeguard::orders::start(managed, name).await;
    // A job may be done at once.
    let has_exited = managed.specified(name)?.1.is_some_and(|placement| placement.is.exits > 0);
    ensure!(has_exited || started? == ExitCode::SUCCESS, "`{name}` was not awaited");
    Ok(())
}

/// Boots the VMs that were not stopped, and waits for them. One that fails does not keep the others down.
pub async fn start(managed: &Managed, settings: &Settings) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for round in rounds(settings) {
        let started = tokio::select! {
            biased;
            _ = signalled() => bail!("interrupted before all VMs have started (lockstep start)"),
            started = join_all(round.into_iter().map(|(name, _)| start_one(managed, settings, name))) => started,
        };
        errors.extend(started.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")));
    }
    ensure!(errors.is_empty(), "the data and the settings are back, but {}", errors.join("; "));
    Ok(())
}
