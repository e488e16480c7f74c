//! `up --wait`.

use std::time::Duration;

use anyhow::Context;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Condition;

use super::Plan;
use crate::{Stack, together};

const SECOND_POLL_AFTER: Duration = Duration::from_millis(500);

impl Plan<'_> {
    /// After the start, waits until the services run, and are healthy if they have a health check. Others may have done
    /// their jobs.
    pub async fn await_ready(&self, stack: &Stack<'_>, timeout: Option<Duration>) -> anyhow::Result<()> {
        let wanted = self.services.iter().filter(|it| self.wanted.contains(&it.service.name));
        let all = together(wanted.map(|settings| async move {
            let meets = |condition| stack.await_condition(&settings.vm, &settings.service.name, condition);
            match settings.has_health_check {
                true => meets(Condition::Healthy).await,
                false => lasts(|| meets(Condition::Started)).await,
            }
        }));
        let in_docker = self.in_docker.services.iter();
        let in_docker = together(in_docker.map(|service| lasts(move || stack.await_containers(service, None))));
        let all = async { tokio::try_join!(all, in_docker).map(drop) };
        // As in Docker, 0 is no limit.
        let (began, timeout) =
            (tokio::time::Instant::now(), timeout.filter(|it| !it.is_zero()).unwrap_or(Duration::MAX));
        let waited = tokio::time::timeout(timeout, all).await;
        waited.ok().with_context(|| format!("not all services are healthy after {timeout:?} ({COMPOSE} ps)"))??;
        let left = timeout.saturating_sub(began.elapsed());
        together(self.pods.iter().map(|pod| {
            let members = self.services.iter().filter(|it| it.vm == pod.vm && self.wanted.contains(&it.service.name));
            stack.check_ports_in(&pod.vm, members.collect(), left)
        }))
        .await
    }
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
