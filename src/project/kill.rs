//! Sends signals to services in VMs. That takes no lock, so it also ends a service for which another command waits.

use std::time::Duration;

use lockstep_abi::exec::pod::SIGNAL;
use lockstep_hypervisor::output::print;
use lockstep_plan::{is_left_out, together};
use nix::libc::SIGKILL;

use super::Stack;
use super::listing::{Listed, State};

impl Stack<'_> {
    /// Sends a signal to the programs of the `named` services, or of all. Returns whether any ran.
    pub(super) async fn kill_in_vms(&self, named: &[String], signal: i32) -> anyhow::Result<bool> {
        let mut listed = self.list_vms(named).await?;
        listed.retain(|it| !matches!(it.state, State::Created | State::Exited));
        listed.retain(|it| !named.is_empty() || !is_left_out(self.project, &it.service));
        together(listed.iter().map(async |Listed { name, service, .. }| {
            if signal == SIGKILL {
                return self.stop_one(name, service, Duration::ZERO, &[service]).await;
            }
            let container = self.life_cycle(name)?.container(service);
            self.order(name, SIGNAL, container.unwrap_or(""), signal.unsigned_abs().into()).await?;
            Ok(print(&format!("{name}: `{service}` has got signal {signal}\n"))?)
        }))
        .await
        .map(|()| !listed.is_empty())
    }

    /// The services that have a VM and do not run, among the `named` ones or all.
    pub(super) async fn stopped_in_vms(&self, named: &[String]) -> anyhow::Result<Vec<String>> {
        let stopped =
            self.list_vms(named).await?.into_iter().filter(|it| matches!(it.state, State::Created | State::Exited));
        Ok(stopped
            .map(|it| it.service)
            .filter(|service| !named.is_empty() || !is_left_out(self.project, service))
            .collect())
    }
}
