//! After an operator has booted a shared VM again, starts those of its services that the kernel leaves down because they
//! have no restart policy.

use std::process::ExitCode;

use anyhow::{Context, bail};
use lockstep_abi::exec::pod::{Phase, START};
use lockstep_abi::streams::Health;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::signalled;
use lockstep_spec::program::Container;
use tokio::time::sleep;

use super::orders::Managed;
use super::pod::{ANSWER_TIMEOUT, POLL_INTERVAL, Pod, Status};
use super::services::ask;

/// Whether a container is still on its way to a condition. This is the kernel's rule at a boot.
fn is_awaited(status: &Status, condition: &str) -> bool {
    match condition {
        "completed" => !matches!(status.phase, Phase::Created | Phase::Exited),
        "healthy" => status.phase == Phase::Starting || status.health == Some(Health::Starting),
        _ => status.phase == Phase::Starting,
    }
}

/// The command that starts these services of a VM, in any folder.
fn start_command(vm: &Vm, services: &str) -> String {
    let project = vm.program().own_service().map(|it| format!(" -p {}", it.project)).unwrap_or_default();
    format!("lockstep compose{project} start {services}")
}

/// The services that need an order to start after the next boot.
#[derive(Default)]
pub struct Interrupted(Vec<Container>);

impl Interrupted {
    /// The services that run now, or ran when the VM was stopped. If it does not say, those for whose end no other one
    /// waits.
    pub async fn of(vm: &Vm) -> Self {
        let (program, shown) = (vm.program(), ask(vm, ANSWER_TIMEOUT).await);
        let mut skipped = Vec::from_iter(program.skipped_at_boot().cloned());
        skipped.retain(|Container { name, .. }| {
            shown.iter().find(|it| it.name == *name).map_or_else(|| !program.is_job(name), |it| it.is_running)
        });
        let was_stopped = vm.has_ended() && vm.placement.as_ref().is_some_and(|it| !it.is.has_crashed());
        if vm.replicas.is_empty() && !was_stopped {
            for Container { name, .. } in skipped.drain(..) {
                let command = start_command(vm, &name);
                note!("`{name}` has no `restart` policy and may have done its job, so it stays down ({command})");
            }
        }
        Interrupted(skipped)
    }

    /// Whether no service has to be started again.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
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
        let state = managed.view().ok().and_then(|view| view.vms.get(vm).cloned()).unwrap_or_default();
        started.with_context(|| format!("`{vm}` runs, but not all its services ({})", start_command(&state, &left)))?;
        Ok(booted)
    }

    async fn start_in_order(&mut self, managed: &Managed, vm: &str) -> anyhow::Result<()> {
        let (mut wait, pod) = (Wait::default(), Pod { managed, vm });
        loop {
            let all = pod.statuses().await?;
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
            let all = pod.order(START, name, 0).await?;
            match all.iter().find(|it| it.name == *name && it.phase == Phase::Exited && it.exit_status != 0) {
                Some(failed) => bail!("`{name}` has exited with status {}", failed.exit_status),
                None => print(&format!("{vm}: `{name}` has started\n"))?,
            }
            self.0.remove(index);
        }
    }
}
