//! The life cycle of services. A service is either the program of its VM, or a container in a pod.
//! [`Stack::life_cycle`] decides which, so no command has to ask.

mod alone;
mod in_pod;

use std::time::Duration;

use async_trait::async_trait;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::Vm;
use lockstep_compose::Condition;
use lockstep_health::VmState;
use lockstep_spec::program::Program;
use tokio::sync::OwnedMutexGuard;

use super::listing::Listed;
use super::{Stack, pod};

/// After so many ends in a row, nobody waits for a service that its policy restarts.
const MAX_ENDS: u32 = 3;

/// What commands ask about the services of one VM.
#[async_trait]
pub(super) trait Inspect: Send + Sync {
    /// The name by which the guest's kernel knows a service. `None`: it needs none.
    fn container<'a>(&self, service: &'a str) -> Option<&'a str>;

    /// A service's image and settings.
    fn definition(&self, service: &str) -> Option<(String, Program)>;

    /// The services that run.
    async fn running(&self) -> anyhow::Result<Vec<String>>;

    /// Whether a service has ended for good, although its VM goes on.
    async fn has_left(&self, service: &str) -> bool;

    /// Whether a service meets a condition while its VM is in this `state`. Fails if it never will.
    async fn meets(&self, state: &Vm, service: &str, condition: Condition) -> anyhow::Result<bool>;

    /// Turns entries that describe the VM into those of its services. `is_stopped`: an operator has stopped it.
    async fn describe(&self, entries: &mut [Listed], state: VmState, is_stopped: bool);
}

/// What they do with them.
#[async_trait(?Send)]
pub(super) trait LifeCycle: Inspect {
    /// Starts a service unless it runs. `turn` is [that of the VM](Stack::turn).
    async fn start(&self, service: &str, turn: OwnedMutexGuard<()>) -> anyhow::Result<()>;

    /// Stops a service that is about to start again.
    async fn interrupt(&self, service: &str, grace: Duration) -> anyhow::Result<()>;

    /// Stops a service for good, and the VM with its last one. `all` are the services that the command stops. No
    /// `grace` means SIGKILL, and as in Docker, what was written survives.
    async fn stop(&self, service: &str, grace: Duration, all: &[&String]) -> anyhow::Result<()>;
}

/// Fails if no service in this VM will get any further.
fn check_vm(name: &str, vm: &Vm) -> anyhow::Result<()> {
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    if let Some(end) = placement.and_then(|placement| placement.ended.as_ref()).filter(|_| vm.stays_down()) {
        anyhow::bail!("`{name}` no longer runs: {end}");
    }
    if let Some(end) = placement.filter(|it| it.ends_in_a_row() >= MAX_ENDS).and_then(|it| it.ended.as_ref()) {
        anyhow::bail!("`{name}` keeps ending: {end} ({COMPOSE} logs)");
    }
    anyhow::ensure!(!vm.is_lost_for_good(), "`{name}` was lost with its hosts");
    Ok(())
}

impl Stack<'_> {
    /// The life cycle of the services in a VM: in the guest that runs, or else in the next one.
    pub(super) fn life_cycle<'a>(&'a self, vm: &'a str) -> anyhow::Result<Box<dyn LifeCycle + 'a>> {
        let containers = pod::containers(&self.state_of(vm)?);
        Ok(match containers.is_empty() {
            true => Box::new(alone::Alone { stack: self, vm }),
            false => Box::new(in_pod::InPod { stack: self, vm, containers }),
        })
    }

    /// The name of a service's container, if its VM has several.
    pub fn container_of(&self, service: &str) -> anyhow::Result<Option<String>> {
        Ok(self.life_cycle(&self.vm_of(service)?)?.container(service).map(Into::into))
    }
}
