//! Starts, stops and removes one VM of a project, and judges its boot.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_backup::safeguard;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::placement::exit_code;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use lockstep_operations::lifecycle;
use lockstep_operations::orders::{NotStarted, Until};
use lockstep_operations::protect::BeforeWrite;
use lockstep_operations::update::stop_quietly;

use super::Stack;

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
        let is_restarted = error.is::<NotStarted>() && self.state_of(vm)?.runner().is_some();
        if (placement.ends_in_a_row() == 0 && !is_restarted) || placement.boot_error.is_some() {
            return Err(error);
        }
        note!("warning: {error:#}");
        Ok(())
    }

    pub(super) async fn start_vm(&self, vm: &str) -> anyhow::Result<()> {
        // Even `up --no-recreate` boots what waits in the record.
        if let (Some(safeguard), state) = (self.safeguard.get(), self.state_of(vm)?)
            && let Some(spec) = state.spec.as_ref().filter(|it| it.is.next_boot.is_some() && state.runner().is_none())
        {
            safeguard.before_write(&*self.managed.view()?, vm, &spec.is.at_next_boot(), true).await;
        }
        self.await_boot(vm, &lifecycle::order_start(&self.managed, vm).await?).await
    }

    /// Starts a service unless it runs, and boots its VM if need be.
    pub(super) async fn start_service(&self, vm: &str, service: &str) -> anyhow::Result<()> {
        let turn = self.turn(vm).await;
        self.settle_loss(vm).await?;
        self.life_cycle(vm)?.start(service, turn).await
    }

    pub(super) async fn stop_vm(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        let status = stop_quietly(&mut self.connect().await?, vm, grace).await?;
        ensure!(status == ExitCode::SUCCESS, "`{vm}` may still run");
        self.managed.renewed().await?;
        lifecycle::await_recorded_end(&self.managed, vm).await
    }

    /// Stops a VM unless it stays down anyway.
    pub(super) async fn keep_down(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        if self.state_of(vm)?.stays_down() { Ok(()) } else { self.stop_vm(vm, grace).await }
    }

    /// Stops one of `all` services that a command stops, and says so.
    pub(super) async fn stop_one(
        &self,
        vm: &str,
        service: &str,
        grace: Duration,
        all: &[&String],
    ) -> anyhow::Result<()> {
        let life_cycle = self.life_cycle(vm)?;
        life_cycle.stop(service, grace, all).await?;
        let which = life_cycle.container(service).map(|name| format!("`{name}` is ")).unwrap_or_default();
        Ok(print(&format!("{vm}: {which}stopped\n"))?)
    }

    pub(super) async fn remove(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        safeguard::orders::remove(&mut self.connect().await?, vm, Some(grace)).await?;
        self.update_listings(&[]).await?;
        Ok(print(&format!("{vm}: removed\n"))?)
    }
}
