//! Observes the simulated world as the commands observe a cluster, and lets the real planner and scheduler act on it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use lockstep_compose::Project;
use lockstep_operations::networks::{ListedMember, Network};
use lockstep_service::names::{group_of, vm_name};

use super::files::{self, Random, volume_of};
use super::steps::Run;
use super::world::{ENGINE, World};
use crate::*;

#[derive(Clone, Debug)]
pub enum Command {
    Up(Up),
    Order(Order),
    ToDocker,
    Rollback,
}

/// How a command is run.
#[derive(Clone, Copy)]
pub struct Conditions {
    /// After so many writes it is killed.
    pub budget: usize,
    pub seed: u64,
    pub skips: fn(&Action) -> bool,
}

/// A command that was not refused.
pub struct Outcome {
    pub preview: Preview,
    pub writes: usize,
    pub fault: Option<String>,
}

fn observe(world: &World, project: &Project, scope: &Scope) -> Observed {
    let member = |vm: &String| ListedMember { vm: vm.clone(), address: [198, 18, 0, 1].into(), aliases: [].into() };
    let network = |name: &String| Network {
        name: name.clone(),
        members: world.view.vms.keys().map(member).collect(),
        links: Vec::new(),
    };
    let containers = world.containers.iter().filter(|(service, _)| scope.in_docker.contains(service));
    let container = |(service, it): (&String, &super::world::DockerContainer)| Container {
        service: service.clone(),
        name: service.clone(),
        is_running: it.is_running,
        is_outdated: it.image != project.whole().services[service].image,
    };
    let answering = world.view.vms.keys().filter(|vm| !world.is_down(vm) && !world.failing_over.contains(*vm));
    Observed {
        arbiter: "zk://127.0.0.1:1".parse().unwrap(),
        view: world.view.clone(),
        is_lone: false,
        catalogue: world.catalogue.clone(),
        networks: world.networks.iter().map(network).collect(),
        active: answering.map(|vm| (vm.clone(), world.running.get(vm).cloned().unwrap_or_default())).collect(),
        versions: world.versions.iter().filter(|it| !it.1.is_empty()).map(|it| (it.0.clone(), it.1.clone())).collect(),
        old_kernels: BTreeSet::new(),
        interrupted: world.interrupted.clone(),
        stop_timeouts: world.stop_timeouts.clone(),
        has_schedule: false,
        has_files: false,
        record: world.record.clone(),
        in_docker: project.in_docker.services.keys().cloned().collect(),
        recorded: world.recorded.clone(),
        containers: containers.map(container).collect(),
        leaving: leaving(world, project, &scope.in_docker),
    }
}

/// As `Stack::leaving`.
fn leaving(world: &World, project: &Project, services: &[String]) -> BTreeSet<String> {
    let (vms, moved) = (crate::vms_in(project, &world.view, &[]).unwrap(), world.record.clone().map(Move::joined));
    let is_leaving = |service: &&String| {
        let is_left_over = !world.recorded.contains_key(*service)
            && !world.containers.get(*service).is_some_and(|container| container.is_running)
            && has_data(world, &volume_of(service));
        is_left_over
            || vms.iter().any(|it| it.1 == **service)
            || moved.as_ref().is_some_and(|it| it.services.contains(*service))
    };
    services.iter().filter(is_leaving).cloned().collect()
}

fn has_data(world: &World, volume: &str) -> bool {
    world.catalogue.volumes.get(volume).is_some_and(|volume| world.in_store[&volume.number].1 > 0)
}

fn wanted(world: &World, project: &Project, options: &Up) -> anyhow::Result<Wanted> {
    let selection = Selection::of(project, &options.services, !options.skips_dependencies)?;
    let is_planned = |name: &String| {
        let mut companions = group_of(project, name).into_iter().flat_map(|group| &group.services);
        selection.protected.contains(name) || companions.any(|other| selection.protected.contains(other))
    };
    let mut members = BTreeMap::<String, Vec<String>>::new();
    for service in project.start_order(&[], true)?.into_iter().filter(|service| is_planned(&service.name)) {
        members.entry(vm_name(project, service)).or_default().push(service.name.clone());
    }
    let vm = |(name, services): (String, Vec<String>)| WantedVm {
        spec: files::spec(world, project, &name, &services),
        is_listed: world.listed.contains(&name),
        name,
        services,
        ..WantedVm::default()
    };
    Ok(Wanted { selection, vms: members.into_iter().map(vm).collect(), ..Wanted::default() })
}

/// As `Moving::of_up`, for the services that move in.
fn moves_in(world: &World, project: &Project, wanted: &Wanted, options: &Up) -> anyhow::Result<Moves<'static>> {
    let departs = !leaving(world, project, &wanted.selection.in_docker).is_empty();
    let record = world.record.clone().and_then(|record| if departs { record.after_departure() } else { Some(record) });
    let (vms, record) = (crate::vms_in(project, &world.view, &[])?, record.as_ref());
    let planned = BTreeSet::from_iter(wanted.vms.iter().flat_map(|vm| vm.services.clone()));
    let (earlier, arrived) = Move::before_arrival(record.cloned(), !vms.is_empty(), &world.catalogue);
    let unfinished = record.filter(|record| !record.has_arrived());
    let is_new = |service: &String| {
        vms.iter().all(|it| it.1 != *service)
            && (world.containers.contains_key(service) || world.in_docker.contains_key(&volume_of(service)))
    };
    let has_arrived = |service: &String| record.is_some_and(|it| it.has_arrived() && it.services.contains(service));
    let awaited = planned.iter().filter(|it| world.recorded.contains_key(*it) && !has_arrived(it)).cloned();
    let (mut services, starting): (BTreeSet<_>, _) =
        awaited.partition(|it| is_new(it) || unfinished.is_some_and(|record| record.services.contains(it)));
    ensure!(services.iter().all(|it| wanted.selection.protected.contains(it)), "`up` must name them");
    if services.is_empty() && options.from_docker != FromDocker::All {
        let is_ignored = |it: &String| {
            is_new(it) && world.in_docker.contains_key(&volume_of(it)) && !has_data(world, &volume_of(it))
        };
        let still_runs = |it: &String| world.containers.get(it).is_some_and(|container| container.is_running);
        ensure!(!planned.iter().any(|it| is_ignored(it) || still_runs(it)), "Docker has their data");
        return Ok(Moves { starting, ..Moves::default() });
    }
    ensure!(!record.is_some_and(|it| matches!(it.phase, Phase::Left { .. })), "the move out is not finished");
    services
        .extend(unfinished.iter().flat_map(|it| &it.services).filter(|it| project.services.contains_key(*it)).cloned());
    let has_moved = |service: &String| arrived.as_ref().is_some_and(|it| it.services.contains(service));
    services.extend(
        planned.iter().filter(|it| options.from_docker == FromDocker::All && is_new(it) && !has_moved(it)).cloned(),
    );
    let park = |service: &String| {
        let known = earlier.iter().flat_map(|it| &it.containers).find(|it| it.service == *service).cloned();
        let was_running = world.containers.get(service)?.is_running;
        let new = serde_json::json!({
            "id": "", "name": "", "barred_name": "", "service": service, "round": 0, "policy": {}, "was_running": was_running,
            "started_at": "",
        });
        known.or_else(|| Some(serde_json::from_value::<Parked>(new).unwrap()))
    };
    let volumes =
        services.iter().map(|service| volume_of(service)).filter(|volume| world.in_docker.contains_key(volume));
    let arrival = Arrival {
        engine: ENGINE.into(),
        containers: services.iter().filter_map(park).collect(),
        volumes: volumes.map(|volume| (volume.clone(), (volume, 1))).collect(),
        services: services.clone(),
        ..Arrival::default()
    };
    Ok(Moves { starting, arrival: (!services.is_empty()).then_some(arrival), completes_arrival: true, departure: None })
}

fn departure<'a>(
    (world, seen): (&World, &Observed),
    part: &'a Project,
    rest: Option<&'a Project>,
    leaving: Leaving<'_>,
) -> anyhow::Result<Departure<'a>> {
    let mut volumes = rest.map(|rest| scope_of_departure(rest, seen, leaving)).transpose()?.unwrap_or_default().1;
    volumes.retain(|volume| {
        has_data(world, volume) && rest.is_some_and(|rest| rest.volumes.values().any(|it| it.name == *volume))
    });
    let mut services = rest.iter().flat_map(|rest| rest.services.keys());
    ensure!(!services.any(|it| world.containers.get(it).is_some_and(|it| it.is_running)), "Docker runs them");
    let volumes = volumes.into_iter().map(|volume| (volume.clone(), volume)).collect();
    Ok(Departure { engine: ENGINE.into(), part, rest, images: Vec::new(), volumes })
}

/// An error is a refusal, which leaves the world as it is.
pub fn run(world: &mut World, project: &Project, command: &Command, conditions: Conditions) -> anyhow::Result<Outcome> {
    let (in_docker, mut up) = (Vec::from_iter(project.in_docker.services.keys().cloned()), None);
    let plan = match command {
        Command::Order(order) => {
            let scope = scope(project, &in_docker.iter().cloned().collect(), order)?;
            let local = Local { docker_volumes: world.in_docker.keys().cloned().collect(), ..Local::default() };
            crate::order(project, &observe(world, project, &scope), (&scope, &local), order)?
        }
        Command::Up(options) => {
            let wanted = &up.insert((wanted(world, project, options)?, options)).0;
            let seen =
                observe(world, project, &Scope { named: Vec::new(), in_docker: wanted.selection.in_docker.clone() });
            let shares = |vm: &String| {
                crate::services_of(project, &seen.view.vms[vm]).iter().any(|it| seen.leaving.contains(it))
            };
            let is_forgotten =
                |it: &String| project.services.contains_key(it) && !wanted.selection.protected.contains(it);
            let vms = crate::vms_in(project, &seen.view, &[])?;
            ensure!(!vms.iter().any(|(vm, service)| shares(vm) && is_forgotten(service)), "`up` must name it");
            let (part, leaving) = (project.only_in_docker(&seen.leaving), Leaving::Some(None));
            let rest = rest_of_departure(&part, seen.record.as_ref(), leaving);
            let departure =
                (!seen.leaving.is_empty()).then(|| departure((world, &seen), &part, rest.as_ref(), leaving));
            let moves = Moves { departure: departure.transpose()?, ..moves_in(world, project, wanted, options)? };
            crate::up(project, &seen, (wanted, &moves), options)?
        }
        Command::Rollback => {
            let (saved, _) = world.snapshot.as_ref().context("there is no snapshot")?;
            rollback(project, &observe(world, project, &Scope::default()), saved)?
        }
        Command::ToDocker => {
            let mut services = leaving(world, project, &in_docker);
            services.extend(project.services.keys().cloned());
            let (part, options) = (project.whole().only(&services), Down::default());
            let (seen, leaving) = (observe(world, &part, &Scope::default()), Leaving::All(&options));
            let rest = rest_of_departure(&part, seen.record.as_ref(), leaving);
            to_docker(&seen, &departure((world, &seen), &part, rest.as_ref(), leaving)?, &options)?
        }
    };
    let (has_ended, fault, record) = Default::default();
    let run = Run {
        world: std::mem::take(world).into(),
        project,
        up: up.as_ref().map(|(wanted, options)| (wanted, *options)),
        budget: conditions.budget.into(),
        random: Random(conditions.seed).into(),
        skips: conditions.skips,
        has_ended,
        fault,
        record,
    };
    tokio::runtime::Builder::new_current_thread().build()?.block_on(run_stages(&plan, &run))?;
    let (preview, writes) = (Preview::of(&project.name, &plan), conditions.budget - run.budget.get());
    *world = run.world.take();
    Ok(Outcome { preview, writes, fault: run.fault.take() })
}
