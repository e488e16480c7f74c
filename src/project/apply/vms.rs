//! The steps for a VM, and for a service in one.

use std::time::Duration;

use anyhow::Context;
use lockstep_cluster::state::writer::Written;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::{Mode, grant_at_next_boot};
use lockstep_operations::update::print_changes;
use lockstep_plan::{Effect, OnService, OnVm};

use super::Applier;
use crate::file_volumes::old_guests;

impl Applier<'_> {
    pub(super) async fn on_vm(&self, vm: &str, action: &OnVm) -> anyhow::Result<()> {
        let (stack, managed) = (self.stack, &self.stack.managed);
        match action {
            OnVm::Update { .. } if self.up()?.targets.settings_of(vm)?.file_volumes().is_empty() => {}
            OnVm::Update { effect: Effect::Reboot { .. }, .. } | OnVm::Remove { .. } => {
                old_guests::save(stack, vm, None).await?;
            }
            OnVm::Stop { .. } => old_guests::save_for_restart(stack, vm, None).await?,
            _ => {}
        }
        match action {
            OnVm::SendImage => self.up()?.previews[vm].send_image(&*managed.view()?, vm).await,
            OnVm::RenewFiles { .. } => stack.renew_files(vm, &self.renewals[vm]).await,
            OnVm::ReleasePorts(ports) => managed.write(async |managed| release(managed, vm, ports).await).await,
            OnVm::Create { .. } => {
                self.write(vm, Mode::Create).await?;
                self.renew_moved_files(vm).await?;
                Ok(print(&format!("{vm}: created\n"))?)
            }
            OnVm::Defer { .. } => {
                let old = managed.specified(vm)?.0.is;
                self.write(vm, Mode::NextBoot).await?;
                let new = managed.specified(vm)?.0.is;
                if self.up()?.targets.options.skips_start { Ok(()) } else { print_changes(vm, &old, &new).map(drop) }
            }
            OnVm::Update { effect: Effect::InPlace(it), .. } => self.begin_replacement(vm, &it.removed).await,
            OnVm::Commit { replaces_any } => self.commit(vm, *replaces_any).await,
            OnVm::Update { sole: Some(service), .. } => self.update_alone(vm, service).await,
            OnVm::Update { sole: None, .. } => {
                self.update_pod(vm).await?;
                self.renew_moved_files(vm).await
            }
            OnVm::Keep => self.keep(vm).await,
            OnVm::Boot => stack.boot_pod(vm).await,
            OnVm::List { .. } => stack.update_listings(&Vec::from_iter(self.up()?.targets.members(vm))).await,
            OnVm::CheckPorts => stack.check_ports_are_open(vm).await,
            OnVm::Stop { grace } => stack.keep_down(vm, *grace).await,
            OnVm::Remove { grace, .. } => stack.remove(vm, *grace).await,
        }
    }

    /// Writes the settings of a VM without booting it.
    pub(super) async fn write(&self, vm: &str, mode: Mode) -> anyhow::Result<()> {
        let (up, managed) = (self.up()?, &self.stack.managed);
        let request = up.request(vm, mode)?.guarded_by(self.stack.safeguard.get());
        let written = managed.write(async |managed| request.write(managed).await).await;
        let service = &up.targets.settings_of(vm)?.service.name;
        written.with_context(|| format!("service `{service}`"))?;
        self.new_volumes.borrow_mut().extend(request.new_volumes());
        managed.renewed().await
    }

    /// Docker's containers may have written to their mounted files since the VM's image was made. None of its services has
    /// started yet.
    async fn renew_moved_files(&self, vm: &str) -> anyhow::Result<()> {
        let Some(inbound) = self.moving.and_then(|moving| moving.inbound.as_ref()) else { return Ok(()) };
        let members = Vec::from_iter(self.up()?.targets.members(vm).map(|settings| settings.service.name.clone()));
        if inbound.part.kept_files().any(|file| members.iter().any(|name| name == file.service))
            && Box::pin(self.stack.renew_files_now(vm, &members)).await?
            && self.stack.state_of(vm)?.runner().is_some()
        {
            self.stack.keep_down(vm, GRACE).await?;
        }
        Ok(())
    }

    async fn keep(&self, vm: &str) -> anyhow::Result<()> {
        let stack = self.stack;
        // Hosts may have lost their copies.
        self.up()?.previews[vm].send_image(&*stack.managed.view()?, vm).await?;
        print(&format!("{vm}: nothing changes\n"))?;
        stack.settle_loss(vm).await?;
        let state = stack.state_of(vm)?;
        if state.runner().is_none() && state.program().containers.is_empty() {
            stack.start_vm(vm).await
        } else {
            Ok(())
        }
    }

    pub(super) async fn on_service(&self, vm: &str, service: &str, action: &OnService) -> anyhow::Result<()> {
        if let OnService::Stop { .. } = action {
            old_guests::save_for_restart(self.stack, vm, Some(service)).await?;
        }
        match action {
            OnService::Start(_) => self.start(vm, service, None).await,
            OnService::Replace { grace, starts, .. } => self.replace(vm, service, *grace, *starts).await,
            OnService::Restart { grace, .. } => self.start(vm, service, Some(*grace)).await,
            OnService::Follow { leaders, grace, .. } => {
                let follows = leaders.iter().any(|leader| self.booted.borrow().contains(leader));
                self.start(vm, service, follows.then_some(*grace)).await?;
                self.booted.borrow_mut().extend(follows.then(|| service.into()));
                Ok(())
            }
            OnService::Stop { grace, with, is_announced: true, .. } => {
                self.stack.stop_one(vm, service, *grace, &Vec::from_iter(with)).await
            }
            OnService::Stop { grace, with, .. } => {
                self.stack.life_cycle(vm)?.stop(service, *grace, &Vec::from_iter(with)).await
            }
        }
    }

    /// With a `restart`, a service that runs has so much time to end first.
    async fn start(&self, vm: &str, service: &str, restart: Option<Duration>) -> anyhow::Result<()> {
        if let Some(grace) = restart {
            if self.stack.restarts_in_place(vm)? {
                return self.stack.restart_container(vm, service, grace).await;
            }
            old_guests::save_for_restart(self.stack, vm, Some(service)).await?;
            self.stack.life_cycle(vm)?.interrupt(service, grace).await?;
        }
        if self.stack.state_of(vm)?.stays_down() {
            grant_at_next_boot(&self.stack.managed, vm).await?;
        }
        let result = self.stack.start_service(vm, service).await;
        if let Some(pod) = self.pods.borrow_mut().get_mut(vm) {
            pod.note_start(service, result.is_ok());
        }
        result
    }
}

async fn release(managed: &Managed, vm: &str, ports: &[Ports]) -> anyhow::Result<Written> {
    let mut spec = managed.specified(vm)?.0;
    spec.is.publish.retain(|own| !ports.contains(own));
    let written = managed.writer.specify(vm, (&spec.is, Some(spec.version)), None).await?;
    managed.renewed().await.map(|()| written)
}
