//! Switches, stops and starts a VM, or one of the services that share it.
//!
//! An action that carries a [tag](super::tags) is refused if that has changed.

use hyper::StatusCode;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::control::commands::{PATIENCE, Ports};
use lockstep_hypervisor::status::Status;
use lockstep_operations::requests::{Request, Verb};

use super::source::Data;
use super::tags::tag;
use super::{Refused, find, unavailable};

fn conflict(error: anyhow::Error) -> Refused {
    (StatusCode::CONFLICT, format!("{error:#}"))
}

/// A request to change something.
pub(super) struct Action<'a> {
    pub data: &'a Data,
    /// Where the agents take orders, if this process knows that.
    pub arbiter: Option<&'a ArbiterUri>,
    pub vm: &'a str,
    pub service: Option<&'a str>,
    /// The value of `If-Match`.
    pub seen: Option<String>,
}

impl Action<'_> {
    /// The VM, if it is as the client has seen it.
    async fn target(&self) -> Result<Vm, Refused> {
        let view = self.data.current_view().await.map_err(unavailable)?;
        let vm = find(&view, self.vm, self.service)?;
        let Some(seen) = self.seen.as_ref().filter(|seen| *seen != "*") else { return Ok(vm.clone()) };
        // The records follow the replicas a moment later.
        let status = match vm.runner() {
            Some(runner) => Some(runner.port().status(PATIENCE).await.map_err(|it| unavailable(it.to_string()))?),
            None => None,
        };
        let is_recorded = |status: &Status| {
            vm.runner().is_some_and(|runner| (runner.role, runner.generation) == (status.role, status.generation))
        };
        let service = status.iter().flat_map(|status| &status.services).find(|it| Some(&*it.name) == self.service);
        let current = tag(vm, service);
        if status.as_ref().is_none_or(is_recorded) && seen.split(',').any(|tag| tag.trim() == current) {
            return Ok(vm.clone());
        }
        Err((StatusCode::PRECONDITION_FAILED, format!("`{}` has changed meanwhile", self.service.unwrap_or(self.vm))))
    }

    /// The console ports of the VM's hosts.
    fn consoles(&self, vm: &Vm) -> Result<Vec<String>, Refused> {
        let consoles = Vec::from_iter(vm.replicas.iter().map(|replica| replica.control.clone()));
        if consoles.is_empty() {
            return Err((StatusCode::NOT_FOUND, format!("no host runs a VM `{}`", self.vm)));
        }
        Ok(consoles)
    }

    async fn order(&self, verb: Verb, vm: &Vm) -> Result<String, Refused> {
        let lacking = || (StatusCode::CONFLICT, "only a cluster's page starts VMs".into());
        let arbiter = self.arbiter.ok_or_else(lacking)?.clone();
        let generation = self.seen.as_ref().filter(|seen| *seen != "*").map(|_| vm.generation());
        let request = Request { verb, vm: self.vm.into(), service: self.service.map(Into::into), generation };
        request.begin(arbiter).await.map_err(conflict)
    }

    pub async fn switch(&self) -> Result<String, Refused> {
        let vm = self.target().await?;
        let mut consoles = self.consoles(&vm)?;
        // Only the host that runs the VM is asked. If the other one has just got it, that would give it back.
        consoles.retain(|console| self.seen.is_none() || vm.runner().is_none_or(|it| it.control == *console));
        Ports::of(self.vm, &consoles).exchange_roles().await.map_err(conflict)
    }

    pub async fn stop(&self) -> Result<String, Refused> {
        let vm = self.target().await?;
        if self.service.is_some() {
            return self.order(Verb::Stop, &vm).await;
        }
        let consoles = self.consoles(&vm)?;
        match crate::services::project(&vm) {
            Some(_) => self.order(Verb::Stop, &vm).await,
            None => Ports::of(self.vm, &consoles).begin_stop().await.map_err(conflict),
        }
    }

    pub async fn start(&self) -> Result<String, Refused> {
        self.order(Verb::Start, &self.target().await?).await
    }
}
