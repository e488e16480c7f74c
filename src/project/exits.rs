//! Follows services until one exits, for `up --abort-on-container-exit` and `--exit-code-from`.

use std::time::Duration;

use anyhow::Context;
use lockstep_abi::exec::pod::Phase;
use lockstep_cluster::records::placement::exit_code;
use lockstep_plan::is_job;

use super::{Stack, pod};

/// The time between two polls. A pod's kernel must be asked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The status of a service whose VM has ended without one: that of a process that was killed.
const KILLED: u8 = 137;

impl Stack<'_> {
    /// The status with which a service has exited, even if its policy starts it again.
    async fn exit_status(&self, service: &str) -> anyhow::Result<Option<u8>> {
        if self.in_docker.contains(service) {
            return self.container_exit(service).await;
        }
        // There is no view while the arbiters elect a leader.
        if self.managed.view().is_err() {
            return Ok(None);
        }
        let vm = self.vm_of(service)?;
        let state = self.state_of(&vm)?;
        let (is_pod, ended) =
            (!pod::containers(&state).is_empty(), state.placement.as_ref().and_then(|it| it.is.ended.as_ref()));
        if ended.is_some() || state.is_lost_for_good() {
            return Ok(Some(ended.filter(|_| !is_pod).and_then(|end| exit_code(end)).unwrap_or(KILLED)));
        }
        // Its host may just have died.
        let status =
            if is_pod || state.program().sole_restart.is_some() { self.status(&vm, service).await.ok() } else { None };
        Ok(status.filter(|it| it.ends_in_a_row > 0 || it.phase == Phase::Exited).map(|it| it.exit_status))
    }

    /// Waits for the first of these services to exit, and returns it with its status. The success of a job counts only
    /// if that is the `chosen` one, or if no other is left.
    pub async fn await_exit(&self, services: &[String], chosen: Option<&str>) -> anyhow::Result<(String, u8)> {
        let mut watched = services.to_vec();
        watched.sort_by_key(|service| Some(service.as_str()) != chosen);
        loop {
            for service in watched.clone() {
                match self.exit_status(&service).await? {
                    Some(0)
                        if is_job(self.project, &service) && Some(service.as_str()) != chosen && watched.len() > 1 =>
                    {
                        watched.retain(|other| *other != service);
                    }
                    Some(status) => return Ok((service, status)),
                    None => {}
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops these services, which are in the order of their starts. Returns the status of the `chosen` one.
    pub async fn stop_for_status(
        &self,
        services: &[String],
        chosen: &str,
        grace: Option<Duration>,
    ) -> anyhow::Result<u8> {
        let mut status = self.exit_status(chosen).await?;
        // Only a pod that runs can tell.
        if status.is_none() && !self.in_docker.contains(chosen) && self.container_of(chosen)?.is_some() {
            let vm = self.vm_of(chosen)?;
            let later = Vec::from_iter(services.iter().skip_while(|service| *service != chosen).skip(1).cloned());
            if !later.is_empty() {
                self.stop(&later, grace).await?;
            }
            let all = self.stop_container(&vm, chosen, self.grace(chosen, grace)).await?;
            status = Some(pod::find(all, &vm, chosen)?.exit_status);
        }
        self.stop(services, grace).await?;
        self.managed.renewed().await?;
        status
            .or(self.exit_status(chosen).await?)
            .with_context(|| format!("the exit status of `{chosen}` is not known"))
    }
}
