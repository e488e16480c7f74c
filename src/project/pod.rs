//! Boots the pods of a project, and reports on the starts of their containers.

use std::fs::File;
use std::sync::PoisonError;
use std::time::Duration;

use anyhow::ensure;
use lockstep_abi::exec::pod::Phase;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::state::{View, Vm, safe_mode};
use lockstep_compose::Project;
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::status::Role;
pub(super) use lockstep_operations::pod::{ANSWER_TIMEOUT, Status, conflict, containers, end, find, is_at_rest};
use lockstep_operations::pod::{Pod, has_failed};
use lockstep_operations::services;
use lockstep_service::settings;
use tokio::sync::OwnedMutexGuard;

use super::Stack;

/// How long the agents may take to record the end of a guest.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a VM has a guest that takes orders. An order waits for the end of a failover.
pub(super) fn may_answer(vm: &Vm) -> bool {
    let may_take_over = vm.standbys().next().is_some() || vm.replicas.iter().any(|it| it.role == Role::Waiting);
    vm.runner().is_some() || (may_take_over && !vm.has_ended() && !vm.is_to_boot())
}

/// The file on which each `run` of this user in a VM holds a shared lock. The kernel does not list their containers.
pub(super) fn run_lock(project: &Project, vm: &str) -> anyhow::Result<File> {
    let directory = settings::files_of(project)?;
    create_private_directory(&directory)?;
    Ok(File::create(directory.join(format!("{vm}.run")))?)
}

impl Stack<'_> {
    pub(super) fn pod<'a>(&'a self, vm: &'a str) -> Pod<'a> {
        Pod { managed: &self.managed, vm }
    }

    /// Waits until no other service of this command boots or stops the pod.
    pub(super) async fn turn(&self, vm: &str) -> OwnedMutexGuard<()> {
        let turn = self.turns.lock().unwrap_or_else(PoisonError::into_inner).entry(vm.into()).or_default().clone();
        turn.lock_owned().await
    }

    /// Gives an order, and returns the states of all containers after it.
    pub(super) async fn order(
        &self,
        vm: &str,
        order: &str,
        service: &str,
        argument: u64,
    ) -> anyhow::Result<Vec<Status>> {
        self.pod(vm).order(order, service, argument).await
    }

    pub(super) async fn statuses(&self, vm: &str) -> anyhow::Result<Vec<Status>> {
        self.pod(vm).statuses().await
    }

    pub(super) async fn status(&self, vm: &str, service: &str) -> anyhow::Result<Status> {
        self.pod(vm).status(service).await
    }

    /// Changes which containers start at a boot.
    pub(super) async fn mark(&self, vm: &str, change: impl Fn(&mut Vec<String>)) -> anyhow::Result<()> {
        services::mark(&self.managed, vm, change).await
    }

    /// Lets a pod run. If it has to boot, no container starts by itself. The caller must have its [turn](Self::turn).
    pub(super) async fn boot_pod(&self, vm: &str) -> anyhow::Result<()> {
        self.settle_loss(vm).await?;
        let state = self.state_of(vm)?;
        if state.has_ended() {
            self.mark(vm, Vec::clear).await?;
        }
        if state.runner().is_none() { self.start_vm(vm).await } else { Ok(()) }
    }

    /// Starts a container unless it runs.
    pub(super) async fn start_container(&self, vm: &str, service: &str) -> anyhow::Result<()> {
        let Some(status) = self.pod(vm).start(service).await? else { return Ok(()) };
        self.report_start(vm, &status).await
    }

    /// Whether a VM's kernel restarts its services. A sole one boots instead if new settings wait for that.
    pub(super) fn restarts_in_place(&self, vm: &str) -> anyhow::Result<bool> {
        let state = self.state_of(vm)?;
        let (program, is_changed) = (state.program(), state.spec.as_ref().is_some_and(|it| it.is.next_boot.is_some()));
        Ok(program.is_supervised() && may_answer(&state) && !(is_changed && program.containers.is_empty()))
    }

    pub(super) async fn restart_container(&self, vm: &str, service: &str, grace: Duration) -> anyhow::Result<()> {
        let error = match self.pod(vm).restart(service, grace).await {
            Ok(status) => return self.report_start(vm, &status).await,
            Err(error) => error,
        };
        // A VM of one service ends with it.
        let Some(placement) = self.await_end(vm).await? else { return Err(error) };
        let (has_crashed, end) = (placement.has_crashed(), placement.ended.unwrap_or_default());
        ensure!(!has_crashed || self.expects_exits, "`{vm}` does not run: {end} ({COMPOSE} logs)");
        Ok(print(&format!("{vm}: {end}\n"))?)
    }

    /// The placement of a VM whose guest has stopped answering, if that is because it has ended.
    pub(super) async fn await_end(&self, vm: &str) -> anyhow::Result<Option<Placement>> {
        let ended = |view: &View| Some(view.vms.get(vm)?.placement.clone()?.is).filter(|it| it.ended.is_some());
        let what = format!("the end of `{vm}`");
        tokio::time::timeout(END_TIMEOUT, self.managed.until(&what, ended)).await.ok().transpose()
    }

    /// Judges a container that has just started. It may do its job at once, or crash until another service is ready.
    pub(super) async fn report_start(&self, vm: &str, status: &Status) -> anyhow::Result<()> {
        let (service, has_failed) = (&status.name, has_failed(status));
        if has_failed && self.expects_exits {
            return Ok(());
        }
        let is_final = status.phase == Phase::Exited || status.conflict.is_some();
        ensure!(!(has_failed && is_final), "`{service}` has {} ({COMPOSE} logs {service})", end(status));
        match status.phase {
            Phase::Exited => print(&format!("{vm}: `{service}` has ended with status 0\n"))?,
            _ if has_failed => note!("warning: `{service}` has {}, and starts again", end(status)),
            _ => print(&format!("{vm}: `{service}` runs\n"))?,
        }
        conflict(status).iter().for_each(|conflict| note!("warning: {conflict}"));
        if let Ok(state) = self.state_of(vm) {
            safe_mode::warn(vm, &state).await;
        }
        Ok(())
    }

    /// Stops a container, and returns the states of all.
    pub(super) async fn stop_container(&self, vm: &str, service: &str, grace: Duration) -> anyhow::Result<Vec<Status>> {
        self.pod(vm).stop(service, grace).await
    }
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::records::Replica;

    use super::*;

    #[test]
    fn a_guest_may_answer_at_each_step_of_a_failover() {
        let with = |role| Vm { replicas: vec![Replica { role, generation: 1, ..Replica::default() }], ..Vm::default() };
        let roles = [Role::Backup, Role::Waiting, Role::Unprotected, Role::Retired];
        assert_eq!(roles.map(|role| may_answer(&with(role))), [true, true, true, false]);
    }
}
