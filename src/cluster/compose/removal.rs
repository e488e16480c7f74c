//! `kill` and `rm`.

use std::collections::BTreeSet;
use std::time::Duration;

use lockstep_abi::exec::pod::SIGNAL;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use nix::libc::SIGKILL;

use super::listing::{Listed, State};
use super::{Stack, image_volumes, together};

/// How long a guest may take to kill its program, before the whole VM is stopped.
const KILL_PATIENCE: Duration = Duration::from_secs(2);

impl Stack<'_> {
    /// Sends a signal to the programs of the `named` services, or of all. After SIGKILL, they are stopped.
    #[doc(hidden)]
    pub async fn kill(&self, named: &[String], signal: i32) -> anyhow::Result<()> {
        let mut listed = self.list(named).await?;
        listed.retain(|it| !matches!(it.state, State::Created | State::Exited));
        listed.retain(|it| !named.is_empty() || !self.is_left_out(&it.service));
        anyhow::ensure!(!listed.is_empty() || named.is_empty(), "none of these services runs");
        let send = async |Listed { name, service, .. }: &Listed| {
            let container = if self.is_pod(name)? { service.as_str() } else { "" };
            self.order(name, SIGNAL, container, signal.unsigned_abs().into()).await.map(drop)
        };
        together(listed.iter().map(async |one @ Listed { name, service, .. }| {
            if signal != SIGKILL {
                send(one).await?;
                return Ok(print(&format!("{name}: `{service}` has got signal {signal}\n"))?);
            }
            // As in Docker, what the program has written survives it. That needs the guest's kernel to end by itself.
            let is_killed =
                !self.is_pod(name)? && matches!(tokio::time::timeout(KILL_PATIENCE, send(one)).await, Ok(Ok(())));
            let grace = if is_killed { GRACE } else { Duration::ZERO };
            self.stop(std::slice::from_ref(service), Some(grace)).await
        }))
        .await
    }

    /// Those of the `named` services, or of all, that have a VM and do not run.
    #[doc(hidden)]
    pub async fn stopped(&self, named: &[String]) -> anyhow::Result<Vec<String>> {
        let stopped =
            self.list(named).await?.into_iter().filter(|it| matches!(it.state, State::Created | State::Exited));
        Ok(stopped.map(|it| it.service).filter(|service| !named.is_empty() || !self.is_left_out(service)).collect())
    }

    /// Removes the VMs of these services. If it `deletes_volumes`, so go their anonymous volumes.
    #[doc(hidden)]
    pub async fn remove_services(&self, services: &[String], deletes_volumes: bool) -> anyhow::Result<()> {
        if services.is_empty() {
            return Ok(());
        }
        let (rounds, mut volumes) = (self.vms_in_rounds(services)?, BTreeSet::new());
        for (vm, service) in rounds.iter().flatten().filter(|_| deletes_volumes) {
            volumes.extend(image_volumes::of_vm(self.project, service, &self.managed.specified(vm)?.0.is));
        }
        self.remove_all(&rounds, None, false).await?;
        // The files may have given an anonymous volume's name to another.
        volumes.retain(|name| !self.project.volumes.values().any(|it| !it.is_anonymous && it.name == *name));
        self.delete_unused_volumes(volumes).await
    }
}
