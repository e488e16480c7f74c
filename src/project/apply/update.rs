//! Gives a VM that exists its settings, and takes them back if its services do not start with them.

use anyhow::Context;
use lockstep_cluster::state::Vm;
use lockstep_operations::protect::Mode;
use lockstep_operations::services::marked;
use lockstep_operations::update::{go_back, update};
use lockstep_spec::VmSpec;

use super::Applier;
use crate::vms::awaited;

/// A pod that an `up` boots while it runs.
pub(super) struct PodUpdate {
    /// Its specification before the boot, once that is done.
    old: Option<VmSpec>,
    /// The services that the boot has stopped.
    interrupted: Vec<String>,
    /// The services that have started since.
    started: Vec<String>,
    /// Whether the boot or the start of a service has failed.
    has_failed: bool,
}

impl PodUpdate {
    pub fn note_start(&mut self, service: &str, has_succeeded: bool) {
        self.started.extend(has_succeeded.then(|| service.into()));
        self.has_failed |= !has_succeeded;
    }
}

impl Applier<'_> {
    /// Boots a VM that has ended, and was in the state `before`, with its settings.
    async fn boot_anew(&self, vm: &str, before: &Vm) -> anyhow::Result<()> {
        let request = self.up()?.request(vm, Mode::BootAnew)?.guarded_by(self.stack.safeguard.get());
        self.stack.managed.write(async |managed| request.write(managed).await).await?;
        self.stack.await_boot(vm, before).await
    }

    /// For a VM of one service, which goes back by itself.
    pub(super) async fn update_alone(&self, vm: &str, service: &str) -> anyhow::Result<()> {
        let (stack, up) = (self.stack, self.up()?);
        stack.settle_loss(vm).await?;
        let before = stack.state_of(vm)?;
        if before.has_ended() {
            let booted = self.boot_anew(vm, &before).await;
            let replaced = |state: &Vm| state.spec.as_ref().map(|spec| spec.is.previous.clone());
            if booted.is_err() && replaced(&stack.state_of(vm)?) != replaced(&before) {
                note!("to go back to its earlier settings: {}", stack.command("update --rollback", vm));
            }
            return booted;
        }
        let request = up.request(vm, Mode::Update)?.guarded_by(stack.safeguard.get());
        awaited(update(stack.connect().await?, &request, stack.grace(service, up.targets.options.grace), true).await?)?;
        stack.managed.renewed().await?;
        let now = stack.state_of(vm)?;
        if now.runner().is_none() { stack.await_boot(vm, &now).await } else { Ok(()) }
    }

    /// Lets a pod run with its settings. If it boots for them, no service starts by itself.
    pub(super) async fn update_pod(&self, vm: &str) -> anyhow::Result<()> {
        let stack = self.stack;
        stack.settle_loss(vm).await?;
        let state = stack.state_of(vm)?;
        if state.has_ended() {
            stack.mark(vm, Vec::clear).await?;
            return self.boot_anew(vm, &state).await;
        }
        let result = self.update_running_pod(vm, &state).await;
        if let Some(pod) = self.pods.borrow_mut().get_mut(vm) {
            pod.has_failed = result.is_err();
        }
        result
    }

    async fn update_running_pod(&self, vm: &str, state: &Vm) -> anyhow::Result<()> {
        let (stack, up, old) = (self.stack, self.up()?, self.stack.managed.specified(vm)?.0.is);
        let (request, grace) =
            (up.request(vm, Mode::Update)?.guarded_by(stack.safeguard.get()), up.targets.options.grace);
        if state.runner().is_some() && request.needs_boot(&stack.managed, &old).await? {
            // The snapshot is taken here, before anything is stopped.
            stack.managed.write(async |managed| request.write(managed).await).await?;
            stack.managed.renewed().await?;
            let life_cycle = stack.life_cycle(vm)?;
            let running = life_cycle.running().await?;
            let pod = PodUpdate { old: None, interrupted: running.clone(), started: Vec::new(), has_failed: false };
            self.pods.borrow_mut().insert(vm.into(), pod);
            // The new guest starts none of them before its dependencies in other VMs.
            stack.mark(vm, Vec::clear).await?;
            let order = stack.project.start_order(&[], true)?;
            let names = order.iter().rev().map(|service| &service.name).filter(|name| running.contains(name));
            for container in names.filter_map(|name| life_cycle.container(name)) {
                stack.stop_container(vm, container, stack.grace(container, grace)).await?;
            }
        }
        let grace = stack.grace(&up.targets.settings_of(vm)?.service.name, grace);
        awaited(update(stack.connect().await?, &request, grace, true).await?)?;
        if let Some(pod) = self.pods.borrow_mut().get_mut(vm) {
            // Going back must not repeat a job that was done.
            pod.old = Some(marked(old, Vec::clear));
        }
        stack.managed.renewed().await
    }

    /// After an `up` that has failed: gives the pods whose fault that was their old versions. Returns the services that are
    /// to run there as they did before.
    pub async fn recover_pods(&self) -> Vec<String> {
        let mut interrupted = Vec::new();
        for (vm, pod) in self.pods.take().into_iter().filter(|(_, pod)| pod.has_failed) {
            match self.recover(&vm, &pod).await {
                Ok(true) => interrupted.extend(pod.interrupted),
                Ok(false) => {}
                Err(error) => note!("{error:#}"),
            }
        }
        interrupted
    }

    /// Returns whether the pod has its old version. A new image that has started may have converted its data, so only the
    /// user goes back from that.
    async fn recover(&self, vm: &str, pod: &PodUpdate) -> anyhow::Result<bool> {
        let (stack, targets, Some(old)) = (self.stack, &self.up()?.targets, &pod.old) else { return Ok(true) };
        let settings = targets.settings_of(vm)?;
        for member in targets.members(vm).filter(|member| pod.started.contains(&member.service.name)) {
            if !settings.keeps_image(&stack.managed, member, old).await.unwrap_or(false) {
                note!(
                    "`{vm}` keeps its new version, because `{}` has started with a new image or new files, and may have \
                     converted its data. To go back anyway: {}",
                    member.service.name,
                    stack.command("update --rollback", vm)
                );
                return Ok(false);
            }
        }
        note!("going back to the old version of `{vm}`");
        let (failed, grace) =
            (stack.managed.specified(vm)?.0.is, stack.grace(&settings.service.name, targets.options.grace));
        go_back(&mut stack.connect().await?, vm, [&failed, old], grace).await.context("going back has failed")?;
        stack.managed.renewed().await.map(|()| true)
    }
}
