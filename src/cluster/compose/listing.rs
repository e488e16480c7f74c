//! The states and the output of a project's services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lockstep_abi::exec::pod::Phase;
use lockstep_abi::streams;
use lockstep_hypervisor::status::{GuestState, Health};
use serde::Serialize;

use super::{Stack, pod};
use crate::health::{Problem, Subject, VmState, look_and_assess};
use crate::operations::logs::show::{Showing, show_until};
use crate::scheduling::advice::unreachable;
use crate::spec::Spec;

/// The time between two questions whether a container whose output is followed has ended.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Where a service is in its life, in Docker's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum State {
    /// It has never run.
    Created,
    /// A host runs it.
    Running,
    /// Its operator has paused it.
    Paused,
    /// No host runs it, but one is to.
    Restarting,
    /// It has ended.
    Exited,
    /// It was lost with its hosts.
    Dead,
}

/// A service, as it is listed. The names in JSON are Docker's, as far as it has them.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct Listed {
    /// The name of its VM.
    pub name: String,
    /// Its project.
    pub project: String,
    /// Its name in the files.
    pub service: String,
    /// Its image.
    pub image: String,
    /// See the type.
    pub state: State,
    /// The state that `lockstep vms` shows, or how it has ended.
    pub status: String,
    /// The result of its health check, if it has one and its host answers.
    pub health: Option<Health>,
    /// If it runs in safe mode: the cause and the remedy.
    pub safe_mode: Option<String>,
    /// Why hosts cannot open its ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<String>,
    /// The host that runs it.
    pub host: Option<String>,
    /// Its published ports, as `--publish` takes them.
    pub ports: Vec<String>,
}

impl Listed {
    /// Takes what a pod's kernel says of this service.
    fn of_container(&mut self, status: &pod::Status) {
        (self.state, self.status) = match status.phase {
            Phase::Created => (State::Created, "created".into()),
            Phase::Starting => (State::Restarting, "starting".into()),
            Phase::Running => (State::Running, self.status.clone()),
            Phase::Restarting => (State::Restarting, format!("restarting: {}", pod::end(status))),
            Phase::Exited => (State::Exited, pod::end(status)),
        };
        self.health = status.health.map(|health| match health {
            streams::Health::Starting => Health::Starting,
            streams::Health::Healthy => Health::Healthy,
            streams::Health::Unhealthy => Health::Unhealthy,
        });
    }
}

impl Stack<'_> {
    /// Those ports of a pod that are not another service's. No two of them publish the same port of the guest.
    pub(super) fn ports_in_pod(&self, spec: &Spec, service: &str) -> Vec<String> {
        let Some(service) = self.project.services.get(service) else { return spec.publish.clone() };
        let is_own = |text: &&String| {
            service
                .ports
                .iter()
                .any(|port| text.ends_with(&format!(":{}/{}", port.target, if port.is_udp { "udp" } else { "tcp" })))
        };
        spec.publish.iter().filter(is_own).cloned().collect()
    }

    /// Turns the entries of the services in pods, which describe the whole VM, into their own.
    async fn list_containers(&self, all: &mut [Listed]) -> anyhow::Result<()> {
        let is_asked = |it: &&Listed| it.state == State::Running && self.is_pod(&it.name).unwrap_or(false);
        let asked = BTreeSet::from_iter(all.iter().filter(is_asked).map(|it| it.name.clone()));
        let answers = futures_util::future::join_all(asked.iter().map(async |vm| (vm, self.statuses(vm).await))).await;
        let answers = BTreeMap::from_iter(answers);
        for listed in all {
            let vm = self.state_of(&listed.name)?;
            let container = pod::containers(&vm).into_iter().find(|container| container.name == listed.service);
            let (Some(container), Some(spec)) = (container, &vm.spec) else { continue };
            (listed.image, listed.health) = (container.image.unwrap_or_default(), None);
            listed.ports = self.ports_in_pod(&spec.is, &listed.service);
            match answers.get(&listed.name) {
                Some(Ok(all)) => {
                    all.iter().filter(|it| it.name == container.name).for_each(|it| listed.of_container(it))
                }
                Some(Err(error)) => listed.status = format!("unknown: {error}"),
                None => {}
            }
        }
        Ok(())
    }

    /// Lists the VMs of the `named` services, or all of the project.
    pub async fn list(&self, named: &[String]) -> anyhow::Result<Vec<Listed>> {
        let vms = self.vms(named)?;
        let (seen, assessment) = look_and_assess(self.arbiter()).await?;
        let listed = |(name, service): (String, String)| {
            let vm = seen.view.vms.get(&name)?;
            let (spec, runner) = (&vm.spec.as_ref()?.is, vm.runner());
            let status = runner.and_then(|runner| seen.figures.get(&runner.control)?.as_ref().ok());
            let ended = vm.placement.as_ref().and_then(|placement| placement.is.ended.clone());
            let state = match runner {
                Some(_) if status.is_some_and(|status| status.guest == GuestState::Paused) => State::Paused,
                Some(_) => State::Running,
                None if vm.stays_down() && vm.register.is_none() => State::Created,
                None if vm.stays_down() => State::Exited,
                None if vm.is_lost_for_good() => State::Dead,
                None => State::Restarting,
            };
            // A pod's exit code and health are not those of each service.
            let (whole, is_pod) = (&assessment.vms[&name], !pod::containers(vm).is_empty());
            let described = match ended {
                Some(_) if is_pod && state == State::Exited && whole.is_stopped => "its VM is stopped".into(),
                Some(ended) => ended,
                None if is_pod && whole.state == VmState::Unhealthy => "running".into(),
                None => whole.state.to_string(),
            };
            let mut problems = assessment.about(Subject::Vm(name.clone())).map(|finding| &finding.problem);
            Some(Listed {
                project: self.project.name.clone(),
                service,
                image: spec.guest.as_ref()?.root.clone()?,
                state,
                status: described,
                health: status.and_then(|status| status.health),
                safe_mode: problems.find(|it| matches!(it, Problem::SafeMode { .. })).map(Problem::to_string),
                unreachable: unreachable(&seen.view, &name),
                host: runner.map(|runner| runner.host.clone()),
                ports: spec.publish.clone(),
                name,
            })
        };
        let mut all = Vec::from_iter(vms.into_iter().filter_map(listed));
        self.list_containers(&mut all).await.map(|()| all)
    }

    /// Prints the output of the `named` services, or of all. If `with_names`, each line begins with its service.
    pub async fn logs(&self, named: &[String], showing: &Showing, with_names: bool) -> anyhow::Result<()> {
        let vms = self.vms(named)?;
        let width = vms.iter().map(|(_, service)| service.len()).max().unwrap_or(0);
        let print = async |(vm, service): &(String, String)| {
            let prefix = if with_names { format!("{service:<width$} | ") } else { String::new() };
            let showing = Showing { prefix, container: self.is_pod(vm)?.then(|| service.clone()), ..showing.clone() };
            let (mut asked_at, mut has_exited) = (None::<Instant>, false);
            let has_ended = async || {
                if showing.container.is_some() && showing.follows && asked_at.is_none_or(|at| at.elapsed() >= ASK_EVERY)
                {
                    has_exited = self.status(vm, service).await.is_ok_and(|status| status.phase == Phase::Exited);
                    asked_at = Some(Instant::now());
                }
                has_exited
            };
            show_until(&self.managed, vm, &showing, has_ended).await
        };
        if showing.follows {
            return futures_util::future::try_join_all(vms.iter().map(print)).await.map(drop);
        }
        for vm in &vms {
            print(vm).await?;
        }
        Ok(())
    }
}
