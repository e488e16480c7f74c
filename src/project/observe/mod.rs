//! Reads the cluster, its volumes and Docker once for a command. It may refuse and warn, but changes nothing there.

mod links;
mod stored;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use lockstep_backup::{projects, schedules};
use lockstep_cluster::records::table::{Table, stop_timeouts};
use lockstep_docker::client::Engine;
use lockstep_health::kernels;
use lockstep_image::reference::Reference;
use lockstep_operations::{lifecycle, networks};
use lockstep_plan::{Container, Local, Observed, Order, Scope, together};
use lockstep_service::image_volumes;
use lockstep_spec::program::Program;
use lockstep_spec::supervised::Versions;
use lockstep_store::catalogue::Known;
use tokio::time::{Instant, sleep, timeout_at};

pub(crate) use self::targets::{Purpose, Surveyed, Targets};
use crate::engines::command;
use crate::host_files::Renewal;
use crate::{Stack, pod};

/// A VM that does not answer must still be stopped.
const TIMEOUT_BEFORE_STOP: Duration = Duration::from_secs(3);
/// The pause before a guest is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The label in which Docker Compose keeps the hash of a container's settings.
const HASH_LABEL: &str = "com.docker.compose.config-hash";

/// For each project, the services that an `up` has stopped for the change of another, and not started again.
pub(crate) fn interrupted(stack: &Stack<'_>) -> Table<String, BTreeSet<String>> {
    Table::open(&stack.managed.writer.sessions, "interrupted")
}

/// What a command does with the services that it observes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    Start,
    Stop,
}

/// The state of a project. Only the pods and containers of the `scope` are asked, so others need not answer.
pub(crate) async fn observe(stack: &Stack<'_>, scope: &Scope, intent: Intent) -> anyhow::Result<Observed> {
    let (managed, name, sessions) = (&stack.managed, &stack.project.name, &stack.managed.writer.sessions);
    // This also renews the view, which may be older than the lock.
    let networks = networks::list(managed).await?;
    let mut vms = stack.vms(&[])?;
    vms.retain(|(_, service)| scope.named.is_empty() || scope.named.contains(service));
    let vms = BTreeSet::from_iter(vms.into_iter().map(|(vm, _)| vm));
    if intent == Intent::Start {
        together(vms.iter().map(|vm| lifecycle::await_recorded_end(managed, vm))).await?;
    }
    let starting_in_docker = if intent == Intent::Start { &scope.in_docker[..] } else { &[] };
    let owner = stack.owner();
    let (known, mut interrupted, stop_timeouts, has_schedule, has_files, record, recorded, containers, leaving, guests) =
        tokio::try_join!(
            async { Ok(Known::read(lockstep_arbiter::catalogue::over(sessions.clone())).await?) },
            async { interrupted(stack).read().await },
            async { stop_timeouts(sessions).read().await },
            schedules::exists(sessions, &owner),
            projects::has_files(sessions, name),
            stack.own_move(),
            stack.recorded_in_docker(),
            stack.containers(&scope.in_docker),
            Box::pin(stack.leaving(starting_in_docker)),
            async { Ok(tokio::join!(active_services(stack, &vms, intent), versions(stack, &vms, intent))) },
        )?;
    let container = |(service, it): (String, lockstep_docker::client::Container)| Container {
        service,
        name: it.name,
        is_running: it.state.running,
        is_outdated: false,
    };
    Ok(Observed {
        arbiter: stack.arbiter().clone(),
        view: (*stack.view()?).clone(),
        is_lone: stack.lone.is_some(),
        catalogue: known.newest().catalogue.clone(),
        networks,
        active: guests.0,
        old_kernels: old_kernels(stack, guests.1.keys()).await,
        versions: guests.1,
        interrupted: interrupted.remove(name).unwrap_or_default(),
        stop_timeouts,
        has_schedule,
        has_files,
        record,
        in_docker: stack.in_docker.clone(),
        recorded,
        containers: containers.into_iter().map(container).collect(),
        leaving,
    })
}

/// The answer of a VM's guest, if it has one and `is_asked`. A plan boots a guest that gives none, so a question that
/// fails with a host is repeated, and the `limit` begins anew with each generation.
async fn answer_of<T>(
    stack: &Stack<'_>,
    vm: &str,
    limit: Duration,
    is_asked: impl Fn(&Program) -> bool,
    ask: impl AsyncFn() -> anyhow::Result<T>,
) -> Option<T> {
    let (mut generation, mut deadline) = (None, Instant::now() + limit);
    loop {
        if let Ok(state) = stack.state_of(vm) {
            if !pod::may_answer(&state) || !is_asked(state.program()) {
                return None;
            }
            if generation.replace(state.generation()) != Some(state.generation()) {
                deadline = Instant::now() + limit;
            }
        }
        if Instant::now() >= deadline {
            return None;
        }
        if let Ok(Ok(answer)) = timeout_at(deadline, ask()).await {
            return Some(answer);
        }
        sleep(RETRY_AFTER).await;
    }
}

/// For each of these VMs that is a pod and answers, the services that run or are about to.
async fn active_services(
    stack: &Stack<'_>,
    vms: &BTreeSet<String>,
    intent: Intent,
) -> BTreeMap<String, BTreeSet<String>> {
    let limit = if intent == Intent::Stop { TIMEOUT_BEFORE_STOP } else { pod::ANSWER_TIMEOUT };
    let ask = async |vm: &String| {
        let all =
            answer_of(stack, vm, limit, |it| !it.containers.is_empty(), async || stack.statuses(vm).await).await?;
        Some((vm.clone(), all.into_iter().filter(|it| !pod::is_at_rest(it)).map(|it| it.name).collect()))
    };
    join_all(vms.iter().map(ask)).await.into_iter().flatten().collect()
}

/// For each of these VMs whose kernel replaces containers and answers, their versions.
async fn versions(stack: &Stack<'_>, vms: &BTreeSet<String>, intent: Intent) -> BTreeMap<String, Versions> {
    let ask = async |vm: &String| {
        let ask = async || stack.pod(vm).versions().await;
        Some((vm.clone(), answer_of(stack, vm, pod::ANSWER_TIMEOUT, Program::is_supervised, ask).await?))
    };
    join_all(vms.iter().filter(|_| intent == Intent::Start).map(ask)).await.into_iter().flatten().collect()
}

/// Those of these VMs that an earlier release has booted. They get this one's kernel with their next update.
async fn old_kernels(stack: &Stack<'_>, vms: impl Iterator<Item = &String>) -> BTreeSet<String> {
    let ask = async |vm: &String| {
        let booted_by = kernels::ask_replicas(&stack.state_of(vm).ok()?).await?;
        booted_by.is_older_than(env!("CARGO_PKG_VERSION"))?.then(|| vm.clone())
    };
    join_all(vms.map(ask)).await.into_iter().flatten().collect()
}

/// Marks the containers that `docker compose up` would replace. That decides by itself, so only a dry run needs it.
pub(crate) async fn mark_outdated(stack: &Stack<'_>, containers: &mut [Container]) -> anyhow::Result<()> {
    if containers.is_empty() {
        return Ok(());
    }
    let (hashes, images) = (command::config_hashes(stack.project).await?, stack.ask_docker(Engine::images).await?);
    let services = Vec::from_iter(containers.iter().map(|container| container.service.clone()));
    for (service, found) in stack.containers(&services).await? {
        let name = found.config.image.parse::<Reference>().ok();
        let tagged = images.iter().find(|image| image.repo_tags.iter().any(|tag| tag.parse().ok() == name));
        let is_outdated = found.config.labels.get(HASH_LABEL) != hashes.get(&service)
            || tagged.is_some_and(|image| image.id != found.image);
        containers.iter_mut().filter(|it| it.name == found.name).for_each(|it| it.is_outdated = is_outdated);
    }
    Ok(())
}

/// What an order needs of this computer, and the new copies of the host's files that its plan may give to VMs.
pub(crate) async fn local(
    stack: &Stack<'_>,
    seen: &Observed,
    scope: &Scope,
    order: &Order,
) -> anyhow::Result<(Local, BTreeMap<String, Renewal>)> {
    let (project, mut local, mut renewals) = (stack.project, Local::default(), BTreeMap::new());
    match order {
        Order::Start { .. } | Order::Restart { .. } => {
            let mut starting = scope.vms(project, seen)?;
            local.edits = stack.edits_for(&Vec::from_iter(starting.iter().map(|(_, service)| service.clone()))).await?;
            starting.retain(|(vm, service)| matches!(order, Order::Restart { .. }) || !seen.is_active(vm, service));
            for vm in BTreeSet::from_iter(starting.iter().map(|(vm, _)| vm)) {
                let services = Vec::from_iter(starting.iter().filter(|it| it.0 == *vm).map(|it| it.1.clone()));
                let spec = stack.managed.specified(vm)?.0.is;
                stack.check_ports_are_free(&services[0], spec.publish.clone(), spec.address()).await?;
                if let Some(renewal) = stack.renewal(vm, &services).await {
                    local
                        .changed_files
                        .insert(vm.clone(), (renewal.path.display().to_string(), renewal.services.clone()));
                    renewals.insert(vm.clone(), renewal);
                }
            }
        }
        Order::Down(options) if options.deletes_volumes => {
            for service in project.services.values() {
                local.image_volumes.insert(service.name.clone(), image_volumes::of_image(project, service)?);
            }
            if !scope.in_docker.is_empty() {
                local.docker_volumes = stack.ask_docker(Engine::volumes).await?.into_iter().map(|it| it.name).collect();
            }
        }
        Order::Down(_) | Order::Stop { .. } | Order::Remove { .. } => {}
    }
    Ok((local, renewals))
}
