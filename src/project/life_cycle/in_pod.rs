//! A service that is a container in a pod. The guest's kernel starts and stops it.

use std::fs::{File, TryLockError};
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use lockstep_abi::exec::pod::Phase;
use lockstep_abi::streams;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Condition;
use lockstep_hypervisor::status::Health;
use lockstep_operations::services::unmark_finished;
use lockstep_spec::program::Container;
use tokio::sync::OwnedMutexGuard;

use super::{Inspect, LifeCycle, Listed, MAX_ENDS, Program, Stack, Vm, VmState, check_vm, pod};
use crate::listing::State;

/// How long a stopped container may wait for its volumes. Then the stop of its VM follows their progress.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct InPod<'a> {
    pub stack: &'a Stack<'a>,
    pub vm: &'a str,
    pub containers: Vec<Container>,
}

/// Fails if a container of a pod will not meet the condition.
fn container_meets(status: &pod::Status, condition: Condition) -> anyhow::Result<bool> {
    let (name, has_succeeded) = (&status.name, status.ends_in_a_row > 0 && status.exit_status == 0);
    match (status.phase, condition, status.health) {
        _ if has_succeeded && condition != Condition::Healthy => Ok(true),
        (Phase::Created, ..) => bail!("`{name}` has not been started"),
        (Phase::Exited, ..) => bail!("`{name}` no longer runs: it has {}", pod::end(status)),
        (Phase::Restarting, ..) if status.ends_in_a_row >= MAX_ENDS => {
            bail!("`{name}` keeps ending: it has {} ({COMPOSE} logs)", pod::end(status))
        }
        (Phase::Running, Condition::Healthy, Some(streams::Health::Unhealthy)) => {
            bail!("`{name}` is unhealthy ({COMPOSE} logs)")
        }
        (Phase::Running, Condition::Healthy, health) => Ok(health == Some(streams::Health::Healthy)),
        (phase, ..) => Ok(phase == Phase::Running && condition == Condition::Started),
    }
}

impl Listed {
    /// Takes what a pod's kernel says of this service.
    pub(super) fn of_container(&mut self, status: &pod::Status) {
        (self.state, self.status) = match status.phase {
            Phase::Created => (State::Created, "created".into()),
            Phase::Starting => (State::Restarting, "starting".into()),
            Phase::Running => (State::Running, self.status.clone()),
            Phase::Restarting => (State::Restarting, format!("restarting: {}", pod::end(status))),
            Phase::Exited => (State::Exited, pod::end(status)),
        };
        self.health = status.health.map(|health| match health {
            streams::Health::Starting => Health::Starting,
            streams::Health::Healthy => Health::Healthy,
            streams::Health::Unhealthy => Health::Unhealthy,
        });
    }
}

#[async_trait]
impl Inspect for InPod<'_> {
    fn container<'a>(&self, service: &'a str) -> Option<&'a str> {
        Some(service)
    }

    fn definition(&self, service: &str) -> Option<(String, Program)> {
        let container = self.containers.iter().find(|container| container.name == service)?.clone();
        Some((container.image?, container.program))
    }

    async fn running(&self) -> anyhow::Result<Vec<String>> {
        if self.stack.state_of(self.vm)?.runner().is_none() {
            return Ok(Vec::new());
        }
        Ok(self
            .stack
            .statuses(self.vm)
            .await?
            .into_iter()
            .filter(|it| !pod::is_at_rest(it))
            .map(|it| it.name)
            .collect())
    }

    async fn has_left(&self, service: &str) -> bool {
        self.stack.status(self.vm, service).await.is_ok_and(|status| status.phase == Phase::Exited)
    }

    async fn meets(&self, state: &Vm, service: &str, condition: Condition) -> anyhow::Result<bool> {
        check_vm(self.vm, state)?;
        // Its host may just have died.
        let Ok(all) = self.stack.statuses(self.vm).await else { return Ok(false) };
        container_meets(&pod::find(all, self.vm, service)?, condition)
    }

    async fn describe(&self, entries: &mut [Listed], state: VmState, is_stopped: bool) {
        let runs = entries.iter().any(|entry| entry.state == State::Running);
        let answer = if runs { self.stack.statuses(self.vm).await } else { Ok(Vec::new()) };
        for entry in entries {
            // The VM's exit code and health are not those of each service.
            if entry.state == State::Exited && is_stopped {
                entry.status = "its VM is stopped".into();
            } else if state == VmState::Unhealthy {
                entry.status = "running".into();
            }
            let Some(container) = self.containers.iter().find(|it| it.name == entry.service) else { continue };
            (entry.image, entry.health) = (container.image.clone().unwrap_or_default(), None);
            match answer.as_ref().map(|all| all.iter().find(|status| status.name == entry.service)) {
                Ok(status) => status.into_iter().for_each(|status| entry.of_container(status)),
                Err(error) => entry.status = format!("unknown: {error}"),
            }
        }
    }
}

#[async_trait(?Send)]
impl LifeCycle for InPod<'_> {
    async fn start(&self, service: &str, turn: OwnedMutexGuard<()>) -> anyhow::Result<()> {
        self.stack.boot_pod(self.vm).await?;
        drop(turn);
        self.stack.start_container(self.vm, service).await
    }

    async fn interrupt(&self, service: &str, grace: Duration) -> anyhow::Result<()> {
        if self.stack.state_of(self.vm)?.runner().is_some() {
            self.stack.stop_container(self.vm, service, grace).await?;
        }
        Ok(())
    }

    async fn stop(&self, service: &str, mut grace: Duration, all: &[&String]) -> anyhow::Result<()> {
        let (stack, vm) = (self.stack, self.vm);
        let is_whole = self.containers.iter().all(|container| all.contains(&&container.name));
        // After a stop of all, `lockstep start` brings back those that ran.
        if is_whole {
            unmark_finished(&stack.managed, vm, Some(service)).await?;
        } else {
            stack.pod(vm).unmark(service).await?;
        }
        let stopped = match stack.state_of(vm)?.runner() {
            Some(_) => {
                let limit = if is_whole { grace.saturating_add(SYNC_TIMEOUT) } else { Duration::MAX };
                let stopped = tokio::time::timeout(limit, stack.stop_container(vm, service, grace)).await;
                if stopped.is_err() {
                    // The stop of the VM must leave the other services their time.
                    let others = self.containers.iter().map(|it| stack.grace(&it.name, None));
                    grace = others.fold(grace, Duration::max);
                }
                stopped.map_or(anyhow::Ok(true), |all| Ok(all?.iter().all(pod::is_at_rest)))
            }
            None => Ok(is_whole),
        };
        // The whole VM can be stopped although it does not answer.
        let is_idle = if is_whole { stopped.unwrap_or(true) } else { stopped? };
        let _turn = stack.turn(vm).await;
        let is_held = |lock: File| matches!(lock.try_lock(), Err(TryLockError::WouldBlock));
        if is_idle && !is_whole && pod::run_lock(stack.project, vm).is_ok_and(is_held) {
            note!("the VM `{vm}` stays up for a `run` in progress: `{COMPOSE} stop` ends both");
            return Ok(());
        }
        if is_idle { stack.keep_down(vm, grace).await } else { Ok(()) }
    }
}
