//! Waits until services run, are healthy, or have done their jobs.

use std::sync::PoisonError;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_abi::exec::pod::Phase;
use lockstep_abi::streams;
use lockstep_compose::{Condition, Service};
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::status::Health;
use lockstep_image::container::Config;
use lockstep_image::store::Store;

use super::settings::Settings;
use super::{Stack, pod};
use crate::state::Vm;
use crate::state::replica_status::REPLICA_PATIENCE;

/// The time between two looks at a VM.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// After so many ends in a row, nobody waits for a service that its policy restarts.
const MOST_ENDS: u32 = 3;
/// How long a service without a health check may take to open its port.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a service's program has one. `None`: this computer does not have its image.
fn has_health_check(vm: &Vm, service: &str) -> Option<bool> {
    let (guest, store) = (vm.spec.as_ref()?.is.guest.as_ref()?, Store::open().ok()?);
    let (image, program) = match pod::containers(vm).into_iter().find(|container| container.name == service) {
        Some(container) => (container.image?, container.program),
        None => (guest.image.as_ref()?.origin.clone()?, guest.program().ok()?),
    };
    let image = store.find(&image.parse().ok()?).ok()??;
    let config = Config::of(&lockstep_machine::image::open(&store.roots().path(image.root)).ok()?.1).ok()?;
    Some(!program.health.kernel_settings(&config, true).ok()?.is_empty())
}

/// Fails if a container of a pod will not meet the condition.
fn container_meets(status: &pod::Status, condition: Condition) -> anyhow::Result<bool> {
    let (name, has_succeeded) = (&status.name, status.ends_in_a_row > 0 && status.exit_status == 0);
    match (status.phase, condition, status.health) {
        _ if has_succeeded && condition != Condition::Healthy => Ok(true),
        (Phase::Created, ..) => bail!("`{name}` has not been started"),
        (Phase::Exited, ..) => bail!("`{name}` no longer runs: it has {}", pod::end(status)),
        (Phase::Restarting, ..) if status.ends_in_a_row >= MOST_ENDS => {
            bail!("`{name}` keeps ending: it has {} (lockstep compose logs)", pod::end(status))
        }
        (Phase::Running, Condition::Healthy, Some(streams::Health::Unhealthy)) => {
            bail!("`{name}` is unhealthy (lockstep compose logs)")
        }
        (Phase::Running, Condition::Healthy, health) => Ok(health == Some(streams::Health::Healthy)),
        (phase, ..) => Ok(phase == Phase::Running && condition == Condition::Started),
    }
}

impl Stack<'_> {
    /// Waits for those dependencies of a service that are `started`.
    pub(super) async fn await_dependencies(&self, service: &Service, started: &[String]) -> anyhow::Result<()> {
        for (other, dependency) in service.depends_on.iter().filter(|(other, _)| started.contains(other)) {
            // It has been started already.
            if dependency.condition == Condition::Started {
                continue;
            }
            let (vm, patience) = (self.vm_of(other)?, self.patience.unwrap_or(Duration::MAX));
            let waited = tokio::time::timeout(patience, self.await_condition(&vm, other, dependency.condition)).await;
            match waited.ok().with_context(|| format!("`{other}` is not ready after {patience:?}")).flatten() {
                Err(error) if !dependency.is_required => note!("warning: `{}` starts although {error}", service.name),
                result => result.with_context(|| format!("`{}` does not start", service.name))?,
            }
        }
        Ok(())
    }

    pub(super) async fn await_condition(&self, vm: &str, service: &str, condition: Condition) -> anyhow::Result<()> {
        if condition == Condition::Healthy && has_health_check(&self.state_of(vm)?, service) == Some(false) {
            bail!("`{vm}` has no health check: lockstep compose up -d gives it that of the files");
        }
        let (mut wait, container) = (Wait::default(), self.is_pod(vm)?.then_some(service));
        let name = container.unwrap_or(vm);
        wait.set(Some(match condition {
            Condition::Started => format!("`{name}` to run"),
            Condition::Healthy => format!("`{name}` to be healthy"),
            Condition::CompletedSuccessfully => format!("`{name}` to end"),
        }));
        while !self.meets(vm, container, condition).await? {
            tokio::select! {
                () = tokio::time::sleep(LOOK_EVERY) => {}
                word = wait.notice() => self.announce(word),
            }
        }
        Ok(())
    }

    /// Fails if one of these `members` of a pod has ended because another one has its port. If two expose the same port,
    /// that is awaited, within the time that is `left`. It is not certain: a worker often inherits a server's `expose`.
    pub(super) async fn check_ports_in(
        &self,
        vm: &str,
        members: Vec<&Settings<'_>>,
        left: Duration,
    ) -> anyhow::Result<()> {
        let exposed = Vec::from_iter(members.iter().map(|member| member.exposed_ports()));
        let is_shared = |port| exposed.iter().filter(|ports| ports.contains::<String>(port)).count() > 1;
        if !members.iter().zip(&exposed).any(|(member, ports)| !member.has_health_check && ports.iter().any(is_shared))
        {
            return Ok(());
        }
        let end = tokio::time::Instant::now() + left.min(LISTEN_TIMEOUT);
        while tokio::time::Instant::now() < end {
            // Its host may just have died.
            let all = self.statuses(vm).await.unwrap_or_default();
            let own = all.iter().filter(|status| members.iter().any(|it| it.service.name == status.name));
            if let Some(conflict) = own.filter(|status| status.exit_status != 0).find_map(pod::conflict) {
                bail!("{conflict}: let one of them use another");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    fn announce(&self, wait: String) {
        if self.announced.lock().unwrap_or_else(PoisonError::into_inner).insert(wait.clone()) {
            note!("{wait}");
        }
    }

    /// Fails if it will not meet the condition.
    async fn meets(&self, name: &str, container: Option<&str>, condition: Condition) -> anyhow::Result<bool> {
        // The arbiters may be electing a leader.
        let Ok(view) = self.managed.view() else { return Ok(false) };
        let vm = self.managed.vm(&view, name)?;
        let placement = vm.placement.as_ref().map(|placement| &placement.is);
        if placement.is_some_and(|placement| placement.exits > 0)
            && condition != Condition::Healthy
            && container.is_none()
        {
            return Ok(true);
        }
        if let Some(end) = placement.and_then(|placement| placement.ended.as_ref()).filter(|_| vm.stays_down()) {
            bail!("`{name}` no longer runs: {end}");
        }
        if let Some(end) = placement.filter(|it| it.ends_in_a_row() >= MOST_ENDS).and_then(|it| it.ended.as_ref()) {
            bail!("`{name}` keeps ending: {end} (lockstep compose logs)");
        }
        if vm.is_lost_for_good() {
            bail!("`{name}` was lost with its hosts");
        }
        if let Some(container) = container {
            // Its host may just have died.
            let Ok(all) = self.statuses(name).await else { return Ok(false) };
            return container_meets(&pod::find(all, name, container)?, condition);
        }
        let Some(runner) = vm.runner().filter(|_| condition != Condition::CompletedSuccessfully) else {
            return Ok(false);
        };
        let Ok(status) = request::status(&runner.control, REPLICA_PATIENCE).await else { return Ok(false) };
        match (condition, status.health) {
            (Condition::Healthy, Some(Health::Unhealthy)) => bail!("`{name}` is unhealthy (lockstep compose logs)"),
            (Condition::Healthy, health) => Ok(health == Some(Health::Healthy)),
            _ => Ok(true),
        }
    }
}
