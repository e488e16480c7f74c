//! `kill` and `rm`.

use std::collections::BTreeSet;

use lockstep_abi::exec::pod::SIGNAL;
use lockstep_backup::safeguard::Safeguard;
use lockstep_hypervisor::output::print;
use lockstep_service::image_volumes;
use nix::libc::SIGKILL;

use super::listing::{Listed, State};
use super::{Stack, together};

impl Stack<'_> {
    /// Sends a signal to the programs of the `named` services, or of all. Returns whether any ran.
    pub(super) async fn kill_in_vms(&self, named: &[String], signal: i32) -> anyhow::Result<bool> {
        let mut listed = self.list_vms(named).await?;
        listed.retain(|it| !matches!(it.state, State::Created | State::Exited));
        listed.retain(|it| !named.is_empty() || !self.is_left_out(&it.service));
        together(listed.iter().map(async |Listed { name, service, .. }| {
            let life_cycle = self.life_cycle(name)?;
            if signal == SIGKILL {
                return self.stop_one(name, service, life_cycle.prepare_kill().await, &[service]).await;
            }
            self.order(name, SIGNAL, life_cycle.container(service).unwrap_or(""), signal.unsigned_abs().into()).await?;
            Ok(print(&format!("{name}: `{service}` has got signal {signal}\n"))?)
        }))
        .await
        .map(|()| !listed.is_empty())
    }

    /// The services that have a VM and do not run, among the `named` ones or all.
    pub(super) async fn stopped_in_vms(&self, named: &[String]) -> anyhow::Result<Vec<String>> {
        let stopped =
            self.list_vms(named).await?.into_iter().filter(|it| matches!(it.state, State::Created | State::Exited));
        Ok(stopped.map(|it| it.service).filter(|service| !named.is_empty() || !self.is_left_out(service)).collect())
    }

    /// Removes the VMs of these services. If it `deletes_volumes`, so go their anonymous volumes.
    pub(super) async fn remove_vms(&self, services: &[String], deletes_volumes: bool) -> anyhow::Result<()> {
        if services.is_empty() {
            return Ok(());
        }
        let (rounds, mut volumes) = (self.vms_in_rounds(services)?, BTreeSet::new());
        for (vm, service) in rounds.iter().flatten().filter(|_| deletes_volumes) {
            volumes.extend(image_volumes::of_vm(self.project, service, &self.managed.specified(vm)?.0.is));
        }
        let safeguard = Safeguard::begin(&self.managed, self.owner(), true).await;
        self.remove_all(&rounds, None, false).await?;
        if let Some(safeguard) = safeguard {
            safeguard.after_removal(None).await;
        }
        // The files may have given an anonymous volume's name to another.
        volumes.retain(|name| !self.project.volumes.values().any(|it| !it.is_anonymous && it.name == *name));
        self.delete_unused_volumes(volumes).await
    }
}
