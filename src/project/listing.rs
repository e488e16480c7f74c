//! The states and the output of a project's services.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_cluster::records::listings;
use lockstep_cluster::scheduling::advice::unreachable;
use lockstep_health::{Problem, Subject, observe_and_assess};
use lockstep_hypervisor::status::{GuestState, Health};
use lockstep_operations::logs::show::{Showing, show_until};
use lockstep_operations::monitor::Monitor;
use lockstep_plan::together;
use lockstep_service::ports::own_ports;
use serde::Serialize;

use super::Stack;

/// The time between two questions whether a container whose output is followed has ended.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Where a service is in its life, in Docker's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The service has never run.
    Created,
    /// A host runs it.
    Running,
    /// The service's operator has paused it.
    Paused,
    /// No host runs it, but one is to.
    Restarting,
    /// The service has ended.
    Exited,
    /// The service was lost with its hosts.
    Dead,
}

/// A service, as it is listed. The names in JSON are Docker's, as far as it has them.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Listed {
    /// The name of its VM, or of its container.
    pub name: String,
    /// The service's project.
    pub project: String,
    /// The service's name in the files.
    pub service: String,
    /// The service's image.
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
    /// The service's published ports, as `--publish` takes them.
    pub ports: Vec<String>,
    /// The own address of its VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<std::net::Ipv4Addr>,
    /// What is wrong with its project's scheduled backups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backup_problems: Vec<String>,
    /// `docker` for a container, which is not protected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<&'static str>,
}

impl Stack<'_> {
    /// Lists the VMs of the `named` services, or all of the project.
    pub(super) async fn list_vms(&self, named: &[String]) -> anyhow::Result<Vec<Listed>> {
        let vms = self.vms(named)?;
        let (seen, assessment) = observe_and_assess(self.arbiter()).await?;
        let rows = listings::table(&self.managed.writer.sessions).peek().await?;
        let of_project = assessment.about(Subject::Project(self.project.name.clone()));
        let backup_problems = Vec::from_iter(of_project.map(|finding| finding.problem.to_string()));
        let listed = |(name, service): (String, String)| {
            let vm = seen.view.vms.get(&name)?;
            let (spec, runner) = (&vm.spec.as_ref()?.is, vm.runner());
            let status = runner.and_then(|runner| seen.figures.get(&runner.control)?.as_ref().ok());
            let ended = vm.placement.as_ref().and_then(|placement| placement.is.ended.clone());
            let state = match runner {
                Some(_) if status.is_some_and(|status| status.guest == GuestState::Paused) => State::Paused,
                Some(_) => State::Running,
                None if vm.stays_down() && vm.last_winner().is_none() => State::Created,
                None if vm.stays_down() => State::Exited,
                None if vm.is_lost_for_good() => State::Dead,
                None => State::Restarting,
            };
            let described = ended.unwrap_or_else(|| assessment.vms[&name].state.to_string());
            let mut problems = assessment.about(Subject::Vm(name.clone())).map(|finding| &finding.problem);
            let ports = own_ports(self.project, &service, spec, rows.get(&name));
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
                ports,
                address: seen.addresses.get(&name).copied(),
                backup_problems: backup_problems.clone(),
                engine: None,
                name,
            })
        };
        let mut all = Vec::from_iter(vms.into_iter().filter_map(listed));
        let by_vm = Vec::from_iter(all.chunk_by_mut(|one, other| one.name == other.name));
        together(Vec::from_iter(by_vm.into_iter().map(async |entries| {
            let vm = entries[0].name.clone();
            let whole = &assessment.vms[&vm];
            self.life_cycle(&vm)?.describe(entries, whole.state, whole.is_stopped).await;
            Ok(())
        })))
        .await?;
        Ok(all)
    }

    /// The address at which a service's port is published. `protocol`: `tcp` or `udp`.
    pub async fn published_at(&self, service: &str, port: u16, protocol: &str) -> anyhow::Result<String> {
        let published = if self.in_docker.contains(service) {
            self.containers(&[service.into()]).await?.iter().flat_map(|(_, container)| container.published()).collect()
        } else {
            let (vm, rows) = (self.vm_of(service)?, listings::table(&self.managed.writer.sessions).peek().await?);
            own_ports(self.project, service, &self.managed.specified(&vm)?.0.is, rows.get(&vm))
        };
        let address = published.iter().find_map(|text| {
            let (ports, own_protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            ports.strip_suffix(&format!(":{port}")).filter(|_| own_protocol == protocol)
        });
        let address = address.with_context(|| format!("`{service}` does not publish {port}/{protocol}"))?;
        Ok(if address.contains(':') { address.into() } else { format!("0.0.0.0:{address}") })
    }

    /// Watches the `named` services, or all.
    pub fn monitor(&self, named: &[String]) -> anyhow::Result<Monitor> {
        self.vms(&Vec::from_iter(named.iter().filter(|it| !self.in_docker.contains(*it)).cloned()))?;
        Ok(Monitor::new(&self.managed, &self.project.name, named, &self.in_docker))
    }

    /// Prints the output of a service in this VM. It may start again, so it is followed while any of the services is
    /// `running` that the command follows.
    pub(super) async fn logs_of_vm<'s>(
        &self,
        vm: &str,
        service: &'s str,
        showing: Showing,
        running: &RefCell<BTreeSet<&'s str>>,
    ) -> anyhow::Result<()> {
        let life_cycle = self.life_cycle(vm)?;
        let showing = Showing { container: life_cycle.container(service).map(Into::into), ..showing };
        let (mut asked_at, mut has_exited) = (None::<Instant>, false);
        let has_ended = async || {
            if showing.follows && asked_at.is_none_or(|at| at.elapsed() >= ASK_EVERY) {
                has_exited = life_cycle.has_left(service).await;
                asked_at = Some(Instant::now());
            }
            has_exited
        };
        let is_awaited = |has_ended| {
            let mut running = running.borrow_mut();
            _ = if has_ended { running.remove(service) } else { running.insert(service) };
            !running.is_empty()
        };
        show_until(&self.managed, vm, &showing, has_ended, is_awaited).await
    }
}
