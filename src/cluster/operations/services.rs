//! After an operator has booted a shared VM again, starts those of its services that the kernel leaves down because they
//! have no restart policy.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_abi::exec::pod::{self, Phase, Status};
use lockstep_abi::streams::Health;
use lockstep_hypervisor::console::exec::order::Order;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::signalled;
use tokio::time::sleep;

use super::orders::Managed;
use crate::spec::program::Container;
use crate::state::{Vm, consoles};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether a container is still on its way to a condition. This is the kernel's rule at a boot.
fn is_awaited(status: &Status<String>, condition: &str) -> bool {
    match condition {
        "completed" => !matches!(status.phase, Phase::Created | Phase::Exited),
        "healthy" => status.phase == Phase::Starting || status.health == Some(Health::Starting),
        _ => status.phase == Phase::Starting,
    }
}

async fn order(managed: &Managed, vm: &str, verb: &str, container: &str) -> anyhow::Result<Vec<Status<String>>> {
    let hosts = consoles::follow(vm, &managed.arbiter).await?;
    let answer = Order { verb, container, argument: 0 }.give(hosts, ANSWER_TIMEOUT).await?;
    answer.lines().map(Status::parse).collect::<Option<_>>().context("its answer is not valid")
}

/// The services that need an order to start after the next boot.
#[derive(Default)]
pub(super) struct Interrupted(Vec<Container>);

impl Interrupted {
    /// Those that run now. If the VM is down or does not say, those that were not stopped, except jobs.
    pub async fn of(vm: &Vm) -> Self {
        let program = vm.spec.as_ref().and_then(|spec| spec.is.guest.as_ref()?.program().ok()).unwrap_or_default();
        let mut skipped = Vec::from_iter(program.skipped_at_boot().cloned());
        let details = match vm.runner().filter(|_| !skipped.is_empty()) {
            Some(runner) => request::details(&runner.control, ANSWER_TIMEOUT).await.ok(),
            None => None,
        };
        let shown = details.map(|(_, details)| details.services).unwrap_or_default();
        skipped.retain(|Container { name, .. }| {
            shown.iter().find(|it| it.name == *name).map_or_else(|| !program.is_job(name), |it| it.is_running)
        });
        Interrupted(skipped)
    }

    /// Starts them, if `booted` says that the VM runs again.
    pub async fn resume(mut self, managed: &Managed, vm: &str, booted: ExitCode) -> anyhow::Result<ExitCode> {
        if booted != ExitCode::SUCCESS || self.0.is_empty() {
            return Ok(booted);
        }
        let started = tokio::select! {
            started = self.start_in_order(managed, vm) => started,
            _ = signalled() => Err(anyhow::anyhow!("interrupted")),
        };
        let left = Vec::from_iter(self.0.iter().map(|container| &*container.name)).join(" ");
        started.with_context(|| format!("`{vm}` runs, but not all its services (lockstep compose start {left})"))?;
        Ok(booted)
    }

    async fn start_in_order(&mut self, managed: &Managed, vm: &str) -> anyhow::Result<()> {
        let mut wait = Wait::default();
        loop {
            let all = order(managed, vm, pod::LIST, "").await?;
            // The VM may have other services now, or have been restored instead of booted.
            self.0.retain(|own| all.iter().any(|it| it.name == own.name && it.phase == Phase::Created));
            let Some(first) = self.0.first() else { return Ok(()) };
            let is_unmet = |(condition, name): (&str, &str)| {
                self.0.iter().any(|other| other.name == name)
                    || all.iter().any(|other| other.name == name && is_awaited(other, condition))
            };
            let Some(index) = self.0.iter().position(|container| !container.dependencies().any(is_unmet)) else {
                wait.set(Some(format!("the dependencies of `{}`", first.name)));
                tokio::select! {
                    () = sleep(POLL_INTERVAL) => {}
                    notice = wait.notice() => note!("{notice}"),
                }
                continue;
            };
            let name = &self.0[index].name;
            let all = order(managed, vm, pod::START, name).await?;
            match all.iter().find(|it| it.name == *name && it.phase == Phase::Exited && it.exit_status != 0) {
                Some(failed) => bail!("`{name}` has exited with status {}", failed.exit_status),
                None => print(&format!("{vm}: `{name}` has started\n"))?,
            }
            self.0.remove(index);
        }
    }
}
