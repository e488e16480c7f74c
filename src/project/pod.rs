//! Starts, stops and asks for the containers of a pod. Its kernel carries the orders out, and its record only has which
//! containers start if it boots again.

mod old_guests;

use std::fs::File;
use std::sync::PoisonError;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_abi::exec::pod::{self, Phase};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::{Vm, consoles, safe_mode};
use lockstep_compose::Project;
use lockstep_hypervisor::console::exec::order::{Order, OrderError};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::print;
use lockstep_operations::orders::STARTED_AFTER;
use lockstep_operations::services;
use lockstep_service::settings;
use lockstep_spec::program::Container;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::Stack;

/// How long a guest may take to answer. It may be paused.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two polls at a container.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) type Status = pod::Status<String>;

/// The containers of the guest that runs, or else of the next one. A VM of one service has none.
pub(super) fn containers(vm: &Vm) -> Vec<Container> {
    if vm.stays_down() { vm.next_program() } else { vm.program() }.containers.clone()
}

pub(super) fn is_at_rest(status: &Status) -> bool {
    matches!(status.phase, Phase::Created | Phase::Exited)
}

/// The file on which each `run` of this user in a VM holds a shared lock. The kernel does not list their containers.
pub(super) fn run_lock(project: &Project, vm: &str) -> anyhow::Result<File> {
    let directory = settings::files_of(project)?;
    create_private_directory(&directory)?;
    Ok(File::create(directory.join(format!("{vm}.run")))?)
}

/// What is wrong if a container could not get a port.
pub(super) fn conflict(status: &Status) -> Option<String> {
    let (port, other) = status.conflict.as_ref()?;
    Some(format!("`{}` and `{other}` share a VM, and both want port {port}", status.name))
}

/// How a container has ended.
pub(super) fn end(status: &Status) -> String {
    let why = conflict(status).map(|conflict| format!(": {conflict}")).unwrap_or_default();
    format!("exited with status {}{why}", status.exit_status)
}

pub(super) fn find(mut all: Vec<Status>, vm: &str, service: &str) -> anyhow::Result<Status> {
    let found = all.extract_if(.., |status| status.name == service).next();
    found.with_context(|| format!("`{vm}` gets `{service}` at its next boot: {COMPOSE} up -d"))
}

impl Stack<'_> {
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
        let hosts = consoles::follow_registered(vm, self.arbiter()).await?;
        let answer =
            match (Order { verb: order, container: service, argument }).give(Some(vm), hosts, ANSWER_TIMEOUT).await {
                Err(OrderError::Refused(text, status)) => return Err(old_guests::refusal(vm, order, &text, status)),
                answer => answer.with_context(|| format!("`{vm}` does not answer"))?,
            };
        answer
            .lines()
            .map(Status::parse)
            .collect::<Option<_>>()
            .with_context(|| format!("the answer of `{vm}` is not valid"))
    }

    pub(super) async fn statuses(&self, vm: &str) -> anyhow::Result<Vec<Status>> {
        self.order(vm, pod::LIST, "", 0).await
    }

    pub(super) async fn status(&self, vm: &str, service: &str) -> anyhow::Result<Status> {
        find(self.statuses(vm).await?, vm, service)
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

    /// Starts a container unless it runs, and returns whether it did. It may do its job at once, or crash until another
    /// service is ready.
    pub(super) async fn start_container(&self, vm: &str, service: &str) -> anyhow::Result<bool> {
        self.mark(vm, |started| started.push(service.into())).await?;
        if self.status(vm, service).await?.phase == Phase::Running {
            return Ok(false);
        }
        let (mut status, since) = (find(self.order(vm, pod::START, service, 0).await?, vm, service)?, Instant::now());
        while status.phase == Phase::Running && status.ends_in_a_row == 0 && since.elapsed() < STARTED_AFTER {
            tokio::time::sleep(POLL_INTERVAL).await;
            status = self.status(vm, service).await?;
        }
        let has_failed = status.ends_in_a_row > 0 && status.exit_status != 0;
        if has_failed && self.expects_exits {
            return Ok(true);
        }
        let is_final = status.phase == Phase::Exited || status.conflict.is_some();
        ensure!(!(has_failed && is_final), "`{service}` has {} ({COMPOSE} logs {service})", end(&status));
        match status.phase {
            Phase::Exited => print(&format!("{vm}: `{service}` has ended with status 0\n"))?,
            _ if has_failed => note!("warning: `{service}` has {}, and starts again", end(&status)),
            _ => print(&format!("{vm}: `{service}` runs\n"))?,
        }
        conflict(&status).iter().for_each(|conflict| note!("warning: {conflict}"));
        if let Ok(state) = self.state_of(vm) {
            safe_mode::warn(vm, &state).await;
        }
        Ok(true)
    }

    /// Stops a container, and returns the states of all.
    pub(super) async fn stop_container(&self, vm: &str, service: &str, grace: Duration) -> anyhow::Result<Vec<Status>> {
        self.order(vm, pod::STOP, service, grace.as_nanos().try_into().unwrap_or(u64::MAX)).await
    }
}
