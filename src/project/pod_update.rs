//! What `up` does for the services of a pod. The first of them gives the VM its settings, and each starts in its turn.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context, anyhow};
use lockstep_compose::{Group, Project};
use lockstep_operations::protect::Mode;
use lockstep_operations::services::marked;
use lockstep_operations::update::{go_back, update};
use lockstep_service::names::group_of;
use lockstep_service::settings::Settings;
use lockstep_spec::VmSpec;

use super::Stack;
use super::start::awaited;

/// A pod in the course of an `up`.
pub(super) struct Pod<'a> {
    pub settings: &'a Settings<'a>,
    /// Whether the pod has got its settings, once that was tried.
    is_ready: Cell<Option<bool>>,
    /// If a change has booted it: its specification before that.
    old: RefCell<Option<VmSpec>>,
    /// The services that the boot has stopped.
    interrupted: RefCell<Vec<String>>,
    /// The services that this command has started.
    started: RefCell<Vec<String>>,
    /// Whether one of its services did not start.
    has_failed: Cell<bool>,
}

/// `a`, `a and b`, or `a, b and c`, in quotes.
fn listed(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("`{}` and `{last}`", others.join("`, `")),
        _ => format!("`{}`", names.concat()),
    }
}

/// What it means that services are in this pod.
pub(super) fn notice(project: &Project, pod: &Settings) -> Option<String> {
    let Group { services, reasons, .. } = group_of(project, &pod.service.name)?;
    let (services, reasons) = (listed(services), reasons.join(", "));
    Some(format!("{services} share the VM `{}`, because of {reasons}. They are not isolated from each other", pod.vm))
}

impl<'a> Pod<'a> {
    /// `displaced`: those of its services that ran in VMs which the command has removed.
    pub fn new(settings: &'a Settings<'a>, displaced: Vec<String>) -> Self {
        let (is_ready, old, started, has_failed) = Default::default();
        Pod { settings, is_ready, old, interrupted: displaced.into(), started, has_failed }
    }

    /// Whether this service has run until a change booted the VM.
    pub fn has_interrupted(&self, service: &str) -> bool {
        self.interrupted.borrow().iter().any(|other| other == service)
    }

    /// Lets the VM run, with its new settings if it `changes`. Only the first call does anything.
    pub async fn prepare(&self, stack: &Stack<'_>, changes: bool, grace: Option<Duration>) -> anyhow::Result<()> {
        let vm = &self.settings.vm;
        let _turn = stack.turn(vm).await;
        if let Some(is_ready) = self.is_ready.get() {
            return if is_ready { Ok(()) } else { Err(anyhow!("`{vm}` has not got its settings")) };
        }
        self.is_ready.set(Some(false));
        stack.settle_loss(vm).await?;
        let state = stack.state_of(vm)?;
        if changes && state.has_ended() {
            stack.mark(vm, Vec::clear).await?;
            let request = self.settings.request(Mode::BootAnew)?.guarded_by(stack.safeguard.as_ref());
            stack.managed.write(async |managed| request.write(managed).await).await?;
            stack.await_boot(vm, &state).await?;
        } else if changes && !state.is_lost_for_good() {
            self.update(stack, grace).await.inspect_err(|_| self.has_failed.set(true))?;
        }
        stack.boot_pod(vm).await?;
        self.is_ready.set(Some(true));
        Ok(())
    }

    async fn update(&self, stack: &Stack<'_>, grace: Option<Duration>) -> anyhow::Result<()> {
        let (vm, request) =
            (&self.settings.vm, self.settings.request(Mode::Update)?.guarded_by(stack.safeguard.as_ref()));
        let (old, state) = (stack.managed.specified(vm)?.0.is, stack.state_of(vm)?);
        let boots = state.runner().is_some() && request.needs_boot(&stack.managed, &old).await?;
        if boots {
            // This refuses what cannot boot, before anything is stopped.
            stack.managed.write(async |managed| request.write(managed).await).await?;
            stack.managed.renewed().await?;
            let life_cycle = stack.life_cycle(vm)?;
            let running = life_cycle.running().await?;
            if running.len() > 1 {
                note!("the change boots `{vm}`, and so all of {}", listed(&running));
            }
            self.interrupted.borrow_mut().extend(running.clone());
            // The new guest starts none of them before its dependencies in other VMs.
            stack.mark(vm, Vec::clear).await?;
            let order = stack.project.start_order(&[], true)?;
            let names = order.iter().rev().map(|service| &service.name).filter(|name| running.contains(name));
            for container in names.filter_map(|name| life_cycle.container(name)) {
                stack.stop_container(vm, container, stack.grace(container, grace)).await?;
            }
        }
        awaited(
            update(stack.connect().await?, &request, stack.grace(&self.settings.service.name, grace), true).await?,
        )?;
        // Going back must not repeat a job that was done.
        self.old.replace(boots.then(|| marked(old, Vec::clear)));
        stack.managed.renewed().await
    }

    /// Starts one of its services. With a `restart`, one that runs has so much time to end first. Returns whether it
    /// has started anew.
    pub async fn start(&self, stack: &Stack<'_>, service: &str, restart: Option<Duration>) -> anyhow::Result<bool> {
        if let Some(grace) = restart {
            stack.stop_container(&self.settings.vm, service, grace).await?;
        }
        let result = stack.start_container(&self.settings.vm, service).await;
        match result {
            Ok(_) => self.started.borrow_mut().push(service.into()),
            Err(_) => self.has_failed.set(true),
        }
        result
    }

    /// After an `up` that has failed: if that was this VM's fault, its services run as they did before. But a new
    /// image that has started may have converted its data, so only the user goes back from that.
    pub async fn recover(
        &self,
        stack: &Stack<'_>,
        all: &[Settings<'_>],
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        let vm = &self.settings.vm;
        if !self.has_failed.get() {
            return Ok(());
        }
        if let Some(old) = self.old.take() {
            let (failed, grace) = (stack.managed.specified(vm)?.0.is, stack.grace(&self.settings.service.name, grace));
            let started = self.started.take();
            for member in all.iter().filter(|member| started.contains(&member.service.name)) {
                if !self.settings.keeps_image(&stack.managed, member, &old).await.unwrap_or(false) {
                    let service = &member.service.name;
                    note!(
                        "`{vm}` keeps its new version, because `{service}` has started with a new image or new files, \
                         and may have converted its data. To go back anyway: {}",
                        stack.command("update --rollback", vm)
                    );
                    return Ok(());
                }
            }
            note!("going back to the old version of `{vm}`");
            go_back(&mut stack.connect().await?, vm, [&failed, &old], grace).await.context("going back has failed")?;
            stack.managed.renewed().await?;
        }
        let interrupted = self.interrupted.take();
        if interrupted.is_empty() { Ok(()) } else { stack.start_exactly(&interrupted).await }
    }
}
