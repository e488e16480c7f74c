//! The beginning and the end of a move in. One that fails goes back to Docker, unless a service may have answered a client.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::anyhow;
use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_docker::links::orders;
use lockstep_health::{VmState, observe_and_assess};
use lockstep_operations::networks::linking;
use lockstep_plan::{Arrival, FromDocker, Link, Move, Observed, Phase, Preview, Scope, Up, quoted};

use super::Permit;
use crate::Stack;
use crate::moving::{self, Inbound, Moving};
use crate::observe::{self, Intent};

/// How long the cluster may take to give the VMs all their copies. Then the command says what it sees.
const PROTECTION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How the user takes a move back.
fn way_back(project: &Project, options: &Up) -> String {
    match options.from_docker == FromDocker::All && project.in_docker.services.is_empty() {
        true => format!("{COMPOSE} down --to-docker"),
        false => format!("write `engine: docker`, and run {COMPOSE} up -d"),
    }
}

/// Checks what moves in against the cluster, and returns what the plan needs to know of it.
pub(super) async fn observe(
    stack: &Stack<'_>,
    seen: &Observed,
    moving: &mut Moving,
    options: &Up,
) -> anyhow::Result<Option<Arrival>> {
    let engine = moving.session().map(|session| session.info.name.clone());
    let Some(inbound) = &mut moving.inbound else { return Ok(None) };
    let record = seen.record.clone().and_then(Move::after_departure);
    let (earlier, _) = Move::before_arrival(record, !stack.vms(&[])?.is_empty(), &seen.catalogue);
    inbound.check(stack, earlier.as_ref()).await?;
    Ok(Some(Arrival {
        engine: engine?,
        services: inbound.part.services.keys().cloned().collect(),
        containers: inbound.parked(earlier.as_ref())?,
        volumes: inbound.volumes(),
        link: Link { host: inbound.host.clone(), networks: inbound.networks.clone(), exists_in_docker: true },
        memory: inbound.memory.clone(),
        way_back: way_back(stack.project, options),
    }))
}

/// Tells the user where the services run now, given the `result` of the plan.
pub(super) async fn conclude(
    stack: &Stack<'_>,
    permit: &Permit,
    moving: &Moving,
    options: &Up,
    result: anyhow::Result<Preview>,
) -> anyhow::Result<Preview> {
    if permit.0.is_none() {
        return result;
    }
    let (project, back) = (stack.project, way_back(stack.project, options));
    let part =
        moving.inbound.as_ref().map(|it| &it.part.services).filter(|it| it.len() < project.whole().services.len());
    let name = part.map(|part| format!("{} of ", quoted(part.keys()))).unwrap_or_default() + &quoted([&project.name]);
    let (runs, is) = if part.is_some_and(|part| part.len() > 1) { ("run", "are") } else { ("runs", "is") };
    let protected = async { Ok((result?, until_signal(await_protection(stack)).await?)) };
    let error: anyhow::Error = match protected.await {
        Ok((preview, is_protected)) => {
            note!(
                "{name} {runs} in lockstep now{}",
                if is_protected { format!(", and {is} protected") } else { String::new() }
            );
            note!("Docker keeps the data as they were. To go back with the current data: {back}");
            return Ok(preview);
        }
        Err(error) => error,
    };
    let outcome = match moving.inbound.as_ref().map(|inbound| (inbound, inbound.record())) {
        Some((inbound, Some(record))) => match Box::pin(fall_back(stack, permit, (moving, inbound), record, options))
            .await
        {
            Ok(true) => format!("{name} {is} in Docker as before"),
            Ok(false) => format!("lockstep has the current data. The same command goes on, and this goes back: {back}"),
            Err(error) => format!("Going back has failed too ({error:#}). To try again: {back}"),
        },
        Some((_, None)) if stack.own_move().await.is_ok_and(|record| record.is_none_or(|it| it.has_arrived())) => {
            "Docker's containers were not changed".into()
        }
        Some((_, None)) | None => format!("To go back to Docker: {back}"),
    };
    Err(anyhow!("{error:#}. {outcome}"))
}

/// Waits until the VMs that are to have standbys are protected, and warns of those that do not get there.
async fn await_protection(stack: &Stack<'_>) -> anyhow::Result<bool> {
    let began = tokio::time::Instant::now();
    loop {
        let (seen, assessment) = observe_and_assess(stack.arbiter()).await?;
        let state = |(name, _): (String, String)| {
            let vm = seen.view.vms.get(&name).filter(|vm| !vm.stays_down())?;
            let state = assessment.vms.get(&name)?.state;
            Some((name, (state, vm.spec.as_ref()?.is.standbys > 0)))
        };
        let states = BTreeMap::from_iter(stack.vms(&[])?.into_iter().filter_map(state));
        let lacking = Vec::from_iter(states.iter().filter(|(_, it)| it.1 && it.0 != VmState::Protected));
        if lacking.is_empty() || began.elapsed() >= PROTECTION_TIMEOUT {
            lacking.iter().for_each(|(vm, it)| note!("warning: `{vm}` is {} (lockstep cluster status)", it.0));
            return Ok(!states.is_empty() && states.values().all(|it| it.0 == VmState::Protected));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the services are in Docker again.
async fn fall_back(
    stack: &Stack<'_>,
    permit: &Permit,
    (moving, inbound): (&Moving, &Inbound),
    mut record: Move,
    options: &Up,
) -> anyhow::Result<bool> {
    if let Some(lock) = &permit.0 {
        lock.check_kept()?;
    }
    if record.phase == Phase::Starting {
        if may_have_answered(stack, &record).await? {
            return Ok(false);
        }
        record.phase = Phase::Stopping;
        stack.record_move(&record).await?;
    }
    // This needs no observation, because the cluster may be what has failed.
    if record.phase == Phase::Stopping {
        moving::resume(moving.session()?, &stack.project.name, &record, options.grace).await?;
    }
    let seen = observe::observe(stack, &Scope::default(), Intent::Stop).await?;
    permit.carry_out(stack, &lockstep_plan::undo_arrival(stack.project, &seen, &record)?, |_| ()).await?;
    let host = orders::this_host(&*stack.managed.view()?).cloned();
    for network in inbound.links() {
        linking::unlink(&stack.managed, &network, host.as_deref()).await?;
    }
    Ok(true)
}

/// Whether a service of a move may have answered a client. If not, none will any more.
async fn may_have_answered(stack: &Stack<'_>, record: &Move) -> anyhow::Result<bool> {
    let vms = async || {
        stack.managed.renewed().await?;
        anyhow::Ok(Vec::from_iter(stack.vms(&[])?.into_iter().filter(|(_, service)| record.services.contains(service))))
    };
    let has_run = async || {
        let states = vms().await?.into_iter().map(|(vm, _)| stack.state_of(&vm));
        anyhow::Ok(states.collect::<anyhow::Result<Vec<_>>>()?.iter().any(|state| state.last_winner().is_some()))
    };
    if has_run().await? {
        return Ok(true);
    }
    for (vm, service) in vms().await? {
        stack.keep_down(&vm, stack.grace(&service, None)).await?;
    }
    has_run().await
}
