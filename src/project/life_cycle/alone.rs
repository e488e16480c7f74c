//! A service that is the program of its VM. It starts with a boot, and the VM ends when it stays down.

use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use lockstep_abi::exec::pod::{Phase, SIGNAL};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::replica_status::REPLICA_TIMEOUT;
use lockstep_compose::Condition;
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::Ports;
use lockstep_hypervisor::process::GRACE;
use lockstep_hypervisor::status::Health;
use nix::libc::{SIGKILL, SIGSTOP};
use tokio::sync::OwnedMutexGuard;

use super::{Inspect, LifeCycle, Listed, MAX_ENDS, Program, Stack, Vm, VmState, check_vm};
use crate::listing::State;

pub(super) struct Alone<'a> {
    pub stack: &'a Stack<'a>,
    pub vm: &'a str,
}

impl Alone<'_> {
    /// The time that the guest has to end. Without a grace period, its program is killed here, before it sees a signal.
    async fn grace_or_kill(&self, grace: Duration) -> anyhow::Result<Duration> {
        if !grace.is_zero() || self.stack.state_of(self.vm)?.runner().is_none() {
            return Ok(grace);
        }
        let send = |signal: i32| self.stack.order(self.vm, SIGNAL, "", signal.unsigned_abs().into());
        // Without the power button, agents would take the end for a crash, and boot the VM again. The program must not
        // handle the stop signal that the button sends.
        let kill = async {
            let consoles = self.stack.managed.consoles(self.vm).await?;
            send(SIGSTOP).await?;
            Ports::of(self.vm, &consoles).ask(Command::PowerButton, GRACE).await?;
            send(SIGKILL).await
        };
        Ok(if matches!(tokio::time::timeout(GRACE, kill).await, Ok(Ok(_))) { GRACE } else { grace })
    }
}

#[async_trait]
impl Inspect for Alone<'_> {
    fn container<'a>(&self, _: &'a str) -> Option<&'a str> {
        None
    }

    fn definition(&self, _: &str) -> Option<(String, Program)> {
        let guest = self.stack.state_of(self.vm).ok()?.spec?.is.guest?;
        Some((guest.image.as_ref()?.origin.clone()?, guest.program().clone()))
    }

    async fn running(&self) -> anyhow::Result<Vec<String>> {
        let state = self.stack.state_of(self.vm)?;
        let service = state.runner().and(state.program().own_service());
        Ok(Vec::from_iter(service.map(|service| service.name.clone())))
    }

    async fn has_left(&self, _: &str) -> bool {
        false
    }

    async fn meets(&self, state: &Vm, _: &str, condition: Condition) -> anyhow::Result<bool> {
        if state.placement.as_ref().is_some_and(|placement| placement.is.exits > 0) && condition != Condition::Healthy {
            return Ok(true);
        }
        check_vm(self.vm, state)?;
        let Some(runner) = state.runner().filter(|_| condition != Condition::CompletedSuccessfully) else {
            return Ok(false);
        };
        let Ok(status) = runner.port().status(REPLICA_TIMEOUT).await else { return Ok(false) };
        if let Some(own) = status.services.first().filter(|own| !own.is_running) {
            let end = own.end.as_ref().filter(|_| own.ends_in_a_row >= MAX_ENDS);
            return end.map_or(Ok(false), |end| bail!("`{}` keeps ending: it has {end} ({COMPOSE} logs)", self.vm));
        }
        match (condition, status.health) {
            (Condition::Healthy, Some(Health::Unhealthy)) => {
                bail!("`{}` is unhealthy ({COMPOSE} logs)", self.vm)
            }
            (Condition::Healthy, health) => Ok(health == Some(Health::Healthy)),
            _ => Ok(true),
        }
    }

    async fn describe(&self, entries: &mut [Listed], _: VmState, _: bool) {
        // The VM's entry is the service's, unless the kernel is between two of its runs.
        let is_supervised = self.stack.state_of(self.vm).is_ok_and(|state| state.program().is_supervised());
        for entry in entries.iter_mut().filter(|entry| is_supervised && entry.state == State::Running) {
            let status = self.stack.status(self.vm, &entry.service).await;
            status.iter().filter(|it| it.phase != Phase::Running).for_each(|status| entry.of_container(status));
        }
    }
}

#[async_trait(?Send)]
impl LifeCycle for Alone<'_> {
    async fn start(&self, _: &str, _turn: OwnedMutexGuard<()>) -> anyhow::Result<()> {
        self.stack.start_vm(self.vm).await
    }

    async fn interrupt(&self, _: &str, grace: Duration) -> anyhow::Result<()> {
        self.stack.stop_vm(self.vm, self.grace_or_kill(grace).await?).await
    }

    async fn stop(&self, _: &str, grace: Duration, _: &[&String]) -> anyhow::Result<()> {
        self.stack.keep_down(self.vm, self.grace_or_kill(grace).await?).await
    }
}
