//! `up --wait`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Condition;
use lockstep_plan::together;
use lockstep_service::settings::Settings;

use crate::Stack;
use crate::observe::Targets;

const SECOND_POLL_AFTER: Duration = Duration::from_millis(500);

/// After the start, waits until the services run, and are healthy if they have a health check. Others may have done their
/// jobs.
pub(crate) async fn await_ready(stack: &Stack<'_>, targets: &Targets<'_>) -> anyhow::Result<()> {
    let is_wanted = |settings: &&Settings| targets.selection.protected.contains(&settings.service.name);
    let all = together(targets.services.iter().filter(is_wanted).map(|settings| async move {
        let meets = |condition| stack.await_condition(&settings.vm, &settings.service.name, condition);
        match settings.has_health_check {
            true => meets(Condition::Healthy).await,
            false => lasts(|| meets(Condition::Started)).await,
        }
    }));
    let in_docker = targets.selection.in_docker.iter();
    let in_docker = together(in_docker.map(|service| lasts(move || stack.await_containers(service, None))));
    let all = async { tokio::try_join!(all, in_docker).map(drop) };
    let (began, timeout) = (tokio::time::Instant::now(), stack.timeout.unwrap_or(Duration::MAX));
    let waited = tokio::time::timeout(timeout, all).await;
    waited.ok().with_context(|| format!("not all services are healthy after {timeout:?} ({COMPOSE} ps)"))??;
    let left = timeout.saturating_sub(began.elapsed());
    let members = |vm| targets.members(vm).filter(is_wanted).collect();
    let pods = BTreeSet::from_iter(targets.services.iter().filter(|it| it.is_container()).map(|it| it.vm.as_str()));
    together(pods.into_iter().map(|vm| stack.check_ports_in(vm, members(vm), left))).await
}

/// Awaits a condition, and again a moment later. As in Docker, a service that fails at once does not count as running.
async fn lasts<F: Future<Output = anyhow::Result<()>>>(condition: impl Fn() -> F) -> anyhow::Result<()> {
    condition().await?;
    tokio::time::sleep(SECOND_POLL_AFTER).await;
    condition().await
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_service_that_fails_at_once_does_not_count_as_running() {
        for (lifetime_ms, counts) in [(100, false), (10_000, true)] {
            let end = tokio::time::Instant::now() + Duration::from_millis(lifetime_ms);
            let runs = || async move { if tokio::time::Instant::now() < end { Ok(()) } else { bail!("it has ended") } };
            assert_eq!(lasts(runs).await.is_ok(), counts);
        }
    }
}
