//! Starts and restarts the VMs that services have, and judges their boots.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::Vm;
use lockstep_docker::api::exit_code;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use lockstep_operations::lifecycle;
use lockstep_operations::orders::Until;
use lockstep_operations::protect::BeforeWrite;

use super::{Stack, after_dependencies, together};

pub(super) fn awaited(status: ExitCode) -> anyhow::Result<()> {
    ensure!(status == ExitCode::SUCCESS, "interrupted: the same command goes on from here");
    Ok(())
}

impl Stack<'_> {
    /// A command of lockstep for this cluster, as the user would type it.
    pub(super) fn command(&self, command: &str, name: &str) -> String {
        lockstep_cluster::local_system::invocation::command(command, name, self.arbiter())
    }

    /// Records the end of a VM that went down with a lone machine. No other host can have it.
    pub(super) async fn settle_loss(&self, vm: &str) -> anyhow::Result<()> {
        lifecycle::await_recorded_end(&self.managed, vm).await?;
        let state = self.state_of(vm)?;
        if self.lone.is_some() && state.replicas.is_empty() && !state.has_ended() {
            self.stop_vm(vm, GRACE).await?;
        }
        Ok(())
    }

    /// Waits for a boot that was ordered. A service may have done its job at once, or crash until another one is ready.
    pub(super) async fn await_boot(&self, vm: &str, before: &Vm) -> anyhow::Result<()> {
        let result = self.managed.wait(vm, before, Until::AsSpecified).await;
        self.managed.renewed().await?;
        let error = match result {
            Ok(status) => return awaited(status),
            Err(error) => error,
        };
        let Vm { spec: Some(spec), placement: Some(placement), .. } = self.state_of(vm)? else { return Err(error) };
        let (spec, placement) = (spec.is, placement.is);
        if self.expects_exits && placement.ended.as_deref().and_then(exit_code).is_some() {
            return Ok(());
        }
        if placement.ended.is_some() && !placement.is_to_restart(&spec) {
            ensure!(
                placement.exits > 0,
                "`{vm}` does not run: {} ({COMPOSE} logs)",
                placement.ended.unwrap_or_default()
            );
            return Ok(print(&format!("{vm}: has ended with status 0\n"))?);
        }
        if placement.ends_in_a_row() == 0 || placement.boot_error.is_some() {
            return Err(error);
        }
        note!("warning: {error:#}");
        Ok(())
    }

    pub(super) async fn start_vm(&self, vm: &str) -> anyhow::Result<()> {
        // Even `up --no-recreate` boots what waits in the record.
        if let (Some(safeguard), state) = (&self.safeguard, self.state_of(vm)?)
            && let Some(spec) = state.spec.as_ref().filter(|it| it.is.next_boot.is_some() && state.runner().is_none())
        {
            safeguard.before_write(&*self.managed.view()?, vm, &spec.is.at_next_boot(), true).await;
        }
        self.await_boot(vm, &lifecycle::order_start(&self.managed, vm).await?).await
    }

    pub(super) async fn restart_vm(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        self.stop_vm(vm, grace).await?;
        self.start_vm(vm).await
    }

    async fn start_service(&self, vm: &str, service: &str) -> anyhow::Result<()> {
        let turn = self.turn(vm).await;
        self.settle_loss(vm).await?;
        let spec = self.managed.specified(vm)?.0.is;
        self.check_ports_are_free(service, spec.publish.clone(), spec.address()).await?;
        self.life_cycle(vm)?.start(service, turn).await?;
        self.check_ports_are_open(vm).await
    }

    /// Gives these services the host's files as they are now. `restarts`: also those that run, which have so much time
    /// to end.
    async fn renew_all_files(&self, names: &[String], restarts: Option<Option<Duration>>) -> anyhow::Result<()> {
        let mut listed = self.vms(names)?;
        if restarts.is_none() {
            let stopped = self.stopped_in_vms(names).await?;
            listed.retain(|(_, service)| stopped.contains(service));
        }
        together(BTreeSet::from_iter(listed.iter().map(|(vm, _)| vm)).into_iter().map(async |vm| {
            let services = Vec::from_iter(listed.iter().filter(|it| it.0 == *vm).map(|it| it.1.clone()));
            // Only a boot brings new files.
            if self.renew_files(vm, &services).await? {
                let grace = services.iter().map(|service| self.grace(service, restarts.flatten())).max();
                self.life_cycle(vm)?.require_boot(grace.unwrap_or_default()).await?;
            }
            Ok(())
        }))
        .await
    }

    /// Starts the VMs that the `named` services have, or those of all services.
    pub(super) async fn start_vms(&self, named: &[String], with_dependencies: bool) -> anyhow::Result<()> {
        self.settle_move().await?;
        // Without the files, only the VMs know the services' names.
        let known =
            if self.project.whole().services.is_empty() && self.project.disabled.is_empty() { &[] } else { named };
        let order = self.project.start_order(known, with_dependencies)?;
        let names: Vec<String> = order.iter().map(|service| service.name.clone()).collect();
        let vms = if self.project.services.is_empty() { self.vms(named)? } else { self.vms(&names)? };
        named.iter().try_for_each(|service| self.vm_of(service).map(drop))?;
        ensure!(!vms.is_empty(), "the project `{}` has no VMs yet: {COMPOSE} up -d", self.project.name);
        let names = Vec::from_iter(vms.into_iter().map(|(_, service)| service));
        self.warn_of_edits(&names).await?;
        self.renew_all_files(&names, None).await?;
        self.with_snapshot(&names, false, self.start_exactly(&names)).await
    }

    /// Starts these services, and no others.
    pub(super) async fn start_exactly(&self, names: &[String]) -> anyhow::Result<()> {
        let (vms, services): (Vec<_>, Vec<_>) = self.vms(names)?.into_iter().unzip();
        after_dependencies(self.project, &Vec::from_iter(&services), async |index| {
            if let Some(service) = self.project.services.get(&services[index]) {
                self.await_dependencies(service, names).await?;
            }
            self.start_service(&vms[index], &services[index]).await
        })
        .await
    }

    /// Restarts the VMs of the `named` services, or of all. If `with_dependents`, so do the services that ask for it.
    pub(super) async fn restart_vms(
        &self,
        named: &[String],
        with_dependents: bool,
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        self.settle_move().await?;
        named.iter().try_for_each(|service| self.vm_of(service).map(drop))?;
        let mut names: Vec<String> =
            self.vms(named)?.into_iter().map(|(_, name)| name).filter(|name| !self.is_left_out(name)).collect();
        ensure!(!names.is_empty(), "the project `{}` has no VMs yet: {COMPOSE} up -d", self.project.name);
        for service in self.project.start_order(&[], true)?.into_iter().filter(|_| with_dependents) {
            if service.depends_on.iter().any(|(other, dependency)| dependency.restarts && names.contains(other)) {
                names.push(service.name.clone());
            }
        }
        self.warn_of_edits(&names).await?;
        self.warn_of_unsaved(&self.vms(&names)?).await?;
        self.renew_all_files(&names, Some(grace)).await?;
        self.with_snapshot(&names, true, self.restart_exactly(&names, grace)).await
    }

    async fn restart_exactly(&self, names: &[String], grace: Option<Duration>) -> anyhow::Result<()> {
        let (vms, services): (Vec<_>, Vec<_>) = self.vms(names)?.into_iter().unzip();
        after_dependencies(self.project, &Vec::from_iter(&services), async |index| {
            let name = &services[index];
            // As in Docker, only a dependency that restarts the service is awaited.
            if let Some(service) = self.project.services.get(name) {
                let leads = |other: &&String| service.depends_on.get(*other).is_some_and(|it| it.restarts);
                self.await_dependencies(service, &Vec::from_iter(services.iter().filter(leads).cloned())).await?;
            }
            self.life_cycle(&vms[index])?.interrupt(name, self.grace(name, grace)).await?;
            self.start_service(&vms[index], name).await
        })
        .await
    }
}
