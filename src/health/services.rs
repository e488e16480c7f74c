//! Finds out which of Compose's services work, whether they share a VM or not.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_cluster::state::replica_status::{Figures, status_of};
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::status::Health;
use lockstep_hypervisor::status::services::ServiceStatus;

use super::finding::Problem;

/// The project of Compose to which a VM belongs.
pub(super) fn project(vm: &Vm) -> Option<String> {
    Some(vm.program().own_service()?.project.clone())
}

/// What the kernels say about the services that they supervise, by VM.
pub(super) async fn ask(view: &View, figures: &Figures, timeout: Duration) -> BTreeMap<String, Vec<ServiceStatus>> {
    let questions = view.vms.iter().map(async |(name, vm)| {
        let has_services = !vm.program().containers.is_empty() || vm.program().is_supervised();
        let runner = vm.runner().filter(|runner| status_of(figures, runner).is_some() && has_services)?;
        Some((name.clone(), runner.port().status(timeout).await.ok()?.services))
    });
    futures_util::future::join_all(Vec::from_iter(questions)).await.into_iter().flatten().collect()
}

/// Whether a service should run, and does not. It should unless it was stopped or has done its job, like a VM.
pub(super) fn has_failed(status: &ServiceStatus) -> bool {
    status.end.is_some() && (status.has_crashed || status.is_restarting)
}

/// The services of a shared VM that have failed.
pub(super) fn failures(vm: &Vm, shown: &[ServiceStatus]) -> Vec<Problem> {
    let problem = |status: &ServiceStatus| Problem::ServiceDown {
        project: project(vm).unwrap_or_default(),
        service: status.name.clone(),
        end: status.end.clone().unwrap_or_default(),
        is_restarting: status.is_restarting,
    };
    shown.iter().filter(|status| has_failed(status)).map(problem).collect()
}

/// The services that the last boot has left down.
pub(super) fn left_down(vm: &Vm, shown: &[ServiceStatus]) -> Vec<Problem> {
    let (program, project) = (vm.program(), project(vm).unwrap_or_default());
    let has_not_run = |name: &str| shown.iter().any(|it| it.name == name && !it.is_running && it.end.is_none());
    let down = program.skipped_at_boot().filter(|it| has_not_run(&it.name) && !program.is_job(&it.name));
    down.map(|it| Problem::ServiceLeftDown { project: project.clone(), service: it.name.clone() }).collect()
}

/// Whether each service of a VM runs and passes its health check. One that was not observed is left out.
pub(super) fn are_up(vm: &Vm, figures: &Figures, shown: &[ServiceStatus]) -> BTreeMap<String, bool> {
    let containers = &vm.program().containers;
    let own = vm.program().own_service().filter(|_| containers.is_empty()).map(|service| service.name.clone());
    let Some(runner) = vm.runner() else {
        return containers
            .iter()
            .map(|container| container.name.clone())
            .chain(own)
            .map(|name| (name, false))
            .collect();
    };
    let passes = |health: Option<Health>| health.is_none_or(|health| health == Health::Healthy);
    let own = own.zip(status_of(figures, runner).map(|it| passes(it.health) && shown.iter().all(|it| it.is_running)));
    shown.iter().map(|it| (it.name.clone(), it.is_running && passes(it.health))).chain(own).collect()
}
