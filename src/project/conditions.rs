//! Waits until services run, are healthy, or have done their jobs.

use std::sync::PoisonError;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::safe_mode;
use lockstep_compose::{Condition, Service};
use lockstep_hypervisor::output::wait::Wait;
use lockstep_image::container::Config;
use lockstep_image::store::Store;
use lockstep_service::images::moved;
use lockstep_service::settings::Settings;

use super::life_cycle::LifeCycle;
use super::{Stack, awaited_text, pod};

/// The time between two polls at a VM.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a service without a health check may take to open its port.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a service's program has one. `None`: this computer does not have its image.
fn has_health_check(life_cycle: &dyn LifeCycle, project: &str, service: &str) -> Option<bool> {
    let ((image, program), store) = (life_cycle.definition(service)?, Store::open().ok()?);
    let image = moved::stored_as(&store, project, service, image.parse().ok()?).ok()??;
    let config = Config::of(&lockstep_machine::image::open(&store.roots().path(image.root)).ok()?.1).ok()?;
    Some(!program.health.kernel_settings(&config, true).ok()?.is_empty())
}

impl Stack<'_> {
    /// Waits for those dependencies of a service that are `started`.
    pub(super) async fn await_dependencies(&self, service: &Service, started: &[String]) -> anyhow::Result<()> {
        for (other, dependency) in service.depends_on.iter().filter(|(other, _)| started.contains(other)) {
            let (condition, is_in_docker) = (dependency.condition, self.in_docker.contains(other));
            let wait = async {
                match condition {
                    // It has been started already.
                    Condition::Started => {}
                    _ if is_in_docker => self.await_containers(other, Some(condition)).await?,
                    _ => self.await_condition(&self.vm_of(other)?, other, condition).await?,
                }
                // The service must also find it.
                match (self.in_docker.contains(&service.name), is_in_docker) {
                    (true, false) => self.await_own_stand_ins().await,
                    (false, true) => self.await_announced(std::slice::from_ref(other)).await,
                    (true, true) | (false, false) => Ok(()),
                }
            };
            let timeout = self.timeout.unwrap_or(Duration::MAX);
            let waited = tokio::time::timeout(timeout, Box::pin(wait)).await;
            match waited.ok().with_context(|| format!("`{other}` is not ready after {timeout:?}")).flatten() {
                Err(error) if !dependency.is_required => note!("warning: `{}` starts although {error}", service.name),
                result => result.with_context(|| format!("`{}` does not start", service.name))?,
            }
        }
        Ok(())
    }

    pub(super) async fn await_condition(&self, vm: &str, service: &str, condition: Condition) -> anyhow::Result<()> {
        let life_cycle = self.life_cycle(vm)?;
        if condition == Condition::Healthy && has_health_check(&*life_cycle, &self.project.name, service) == Some(false)
        {
            bail!("`{vm}` has no health check: {COMPOSE} up -d gives it that of the files");
        }
        let (mut wait, name) = (Wait::default(), life_cycle.container(service).unwrap_or(vm));
        wait.set(Some(awaited_text(name, condition)));
        loop {
            // There is no view while the arbiters elect a leader.
            if let Ok(view) = self.managed.view() {
                let state = self.managed.vm(&view, vm)?;
                let meets = life_cycle.meets(state, service, condition).await;
                safe_mode::warn(vm, state).await;
                if meets? {
                    return Ok(());
                }
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                word = wait.notice() => self.announce(word),
            }
        }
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
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) fn announce(&self, wait: String) {
        if self.announced.lock().unwrap_or_else(PoisonError::into_inner).insert(wait.clone()) {
            note!("{wait}");
        }
    }
}
