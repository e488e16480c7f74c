//! Finds out which services are up. A service is one of Compose, or a VM that has none.
//!
//! It counts as up only if its VM's process has answered, the VM's work completes, and its health check passes.

use lockstep_cluster::state::Vm;
use lockstep_cluster::state::replica_status::status_of;
use lockstep_hypervisor::status::services::ServiceStatus;
use lockstep_hypervisor::status::{GuestState, Health};
use serde::Serialize;

use super::finding::{Finding, Problem, Severity, Subject};
use super::observation::Observation;
use super::services;
use super::vms::{VmHealth, VmState};

/// Whether a service works, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Availability {
    /// The application has crashed, or fails its health check.
    Failing,
    /// The application should work, and does not for another reason.
    Down,
    /// The application's VM's process does not answer.
    Unknown,
    Starting,
    Up,
    /// The application was stopped, or has done its job.
    Stopped,
}

/// The services of a VM, by name. Those of a shared VM are in the order of its containers.
pub(super) fn of_vm(
    seen: &Observation,
    findings: &[Finding],
    (name, health): (&String, &VmHealth),
) -> Vec<(String, Availability)> {
    let (vm, subject) = (&seen.view.vms[name], Subject::Vm(name.clone()));
    let findings = Vec::from_iter(findings.iter().filter(|finding| finding.subject == subject));
    let whole = of_machine(seen, vm, health, &findings);
    let program = vm.program();
    if program.containers.is_empty() {
        let check = vm.runner().and_then(|runner| status_of(&seen.figures, runner)?.health);
        let own = match seen.services.get(name).and_then(|shown| shown.first()) {
            Some(status) if services::has_failed(status) => Availability::Failing,
            Some(status) if !status.is_running => Availability::Starting,
            Some(_) | None => of_check(check),
        };
        return vec![(name.clone(), if whole == Availability::Up { own } else { whole })];
    }
    let project = services::project(vm).unwrap_or_else(|| name.clone());
    let of_container = |container: &String| {
        let is_wanted = program.started.contains(container);
        let is_left_down = |finding: &&Finding| match &finding.problem {
            Problem::ServiceLeftDown { service, .. } => service == container,
            _ => false,
        };
        match seen.services.get(name).into_iter().flatten().find(|status| status.name == *container) {
            Some(status) if status.is_running => whole.min(of_check(status.health)),
            Some(status) if services::has_failed(status) => Availability::Failing,
            Some(ServiceStatus { end: Some(_), .. }) => Availability::Stopped,
            _ if !is_wanted || whole == Availability::Stopped => Availability::Stopped,
            _ if findings.iter().any(is_left_down) => Availability::Down,
            Some(_) => whole.min(Availability::Starting),
            None if whole == Availability::Up => Availability::Unknown,
            None => whole,
        }
    };
    program.containers.iter().map(|it| (format!("{project}-{}", it.name), of_container(&it.name))).collect()
}

/// The services in Docker that are known not to be within reach. Nothing is claimed of the others.
pub(super) fn in_docker(findings: &[Finding]) -> Vec<(String, Availability)> {
    let mut all = Vec::new();
    for finding in findings {
        if let Problem::MissingInDocker { project, services, host } = &finding.problem {
            // A container outlives its host's agent.
            let availability = if host.is_some() { Availability::Unknown } else { Availability::Down };
            all.extend(services.iter().map(|service| (format!("{project}-{service}"), availability)));
        }
    }
    all
}

fn of_check(check: Option<Health>) -> Availability {
    match check {
        None | Some(Health::Healthy) => Availability::Up,
        Some(Health::Starting) => Availability::Starting,
        Some(Health::Unhealthy) => Availability::Failing,
    }
}

/// Whether the VM lets its services work.
fn of_machine(seen: &Observation, vm: &Vm, health: &VmHealth, findings: &[&Finding]) -> Availability {
    let Some(runner) = vm.runner() else {
        let advice = findings.iter().find_map(|finding| match &finding.problem {
            Problem::NotRunning { advice } => Some(advice),
            _ => None,
        });
        return match advice {
            None => Availability::Stopped,
            Some(_) if health.has_failed => Availability::Failing,
            Some(None) if vm.is_to_boot() => Availability::Starting,
            Some(_) => Availability::Down,
        };
    };
    let stops_all = |finding: &&Finding| {
        finding.severity() == Severity::Outage
            && !matches!(finding.problem, Problem::Unhealthy { .. } | Problem::ServiceDown { .. })
            // The VM's state says whether it needs its log.
            && !matches!(finding.problem, Problem::NoQuorum { .. })
    };
    match status_of(&seen.figures, runner).map(|status| &status.guest) {
        None => Availability::Unknown,
        Some(GuestState::Starting) => Availability::Starting,
        Some(GuestState::Ended(_)) => Availability::Down,
        Some(_) if health.state == VmState::Stalled || findings.iter().any(stops_all) => Availability::Down,
        Some(_) => Availability::Up,
    }
}
