//! What the files and the cluster's view say about a project's services.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::time::Duration;

use anyhow::ensure;
use lockstep_cluster::state::{View, Vm};
use lockstep_compose::{Condition, Project, Service};
use lockstep_hypervisor::process::GRACE;

/// The services of this project that a VM has from its next boot on.
pub fn services_of(project: &Project, vm: &Vm) -> Vec<String> {
    let program = vm.next_program();
    match program.own_service().filter(|service| service.project == project.name) {
        Some(service) if program.containers.is_empty() => vec![service.name.clone()],
        Some(_) => program.containers.iter().map(|container| container.name.clone()).collect(),
        None => Vec::new(),
    }
}

/// The project whose services a VM has from its next boot on.
pub fn project_of(vm: &Vm) -> Option<String> {
    Some(vm.next_program().own_service()?.project.clone())
}

/// Each of the `named` services that has a VM, or each of all, after the name of that VM.
pub fn vms_in(project: &Project, view: &View, named: &[String]) -> anyhow::Result<BTreeSet<(String, String)>> {
    let all = view.vms.iter().flat_map(|(name, vm)| repeat(name.clone()).zip(services_of(project, vm)));
    let vms: BTreeSet<_> = all.filter(|(_, service)| named.is_empty() || named.contains(service)).collect();
    for name in named {
        let exists = project.services.contains_key(name) || vms.iter().any(|(_, service)| service == name);
        ensure!(exists, "the project `{}` has no service {name:?}", project.name);
    }
    Ok(vms)
}

/// The VMs that `run` and `cp` have now for the `named` services, or for any. A command that was killed leaves one.
pub fn one_offs(project: &Project, view: &View, named: &[String]) -> Vec<String> {
    let is_meant = |service: &str| named.is_empty() || named.iter().any(|name| name == service);
    let is_one = |vm: &Vm| {
        let service = vm.next_program().service.as_ref();
        service.is_some_and(|it| it.is_one_off && it.project == project.name && is_meant(&it.name))
    };
    view.vms.iter().filter(|(_, vm)| is_one(vm)).map(|(name, _)| name.clone()).collect()
}

/// Whether the project has files, and they do not enable this service.
pub fn is_left_out(project: &Project, service: &str) -> bool {
    let enabled = &project.whole().services;
    (!enabled.is_empty() || !project.disabled.is_empty()) && !enabled.contains_key(service)
}

/// Whether another service waits for this one's success.
pub fn is_job(project: &Project, service: &str) -> bool {
    let mut dependencies = project.whole().services.values().filter_map(|other| other.depends_on.get(service));
    dependencies.any(|it| it.condition == Condition::CompletedSuccessfully)
}

/// How long a service's program may take to end. `given`: the time that the command names.
pub fn grace_of(project: &Project, service: &str, given: Option<Duration>) -> Duration {
    given.or_else(|| project.services.get(service)?.stop_grace_period).unwrap_or(GRACE)
}

/// Groups services so that each comes after its dependencies. They must be in such an order already.
pub fn in_rounds<'a>(services: impl IntoIterator<Item = &'a Service>) -> Vec<Vec<&'a Service>> {
    let (mut rounds, mut round_of) = (Vec::<Vec<_>>::new(), BTreeMap::new());
    for service in services {
        let round = service.depends_on.keys().filter_map(|other| Some(round_of.get(other)? + 1)).max().unwrap_or(0);
        round_of.insert(&service.name, round);
        rounds.resize_with(rounds.len().max(round + 1), Vec::new);
        rounds[round].push(service);
    }
    rounds
}
