//! Runs an agent, from its start to the end of its host's shutdown.

use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::files::images::RUN_AS_LABEL;
use lockstep_cluster::files::space::AgentSpace;
use lockstep_cluster::local_system::load;
use lockstep_cluster::local_system::shutdown::has_begun;
use lockstep_cluster::scheduling::features;
use lockstep_cluster::state::watcher::Following;
use lockstep_spec::stored::GATEWAY_LABEL;
use lockstep_store::space::reclaim::Reclaimer;
use tokio::sync::mpsc;

use super::disk::Disk;
use super::driver::Driver;
use super::process_table::{ProcessTable, ProcessTableError};
pub use super::settings::{AgentError, Settings};
use super::shutdown;

/// A start also waits for disks and other hosts, so even one processor has time for two.
const MIN_START_SLOTS: u32 = 2;

/// Runs an agent until `stop` completes. Returns the VMs whose processes continue without it.
pub async fn run(
    settings: Settings,
    sessions: Arc<Sessions>,
    stop: impl Future<Output = ()>,
) -> Result<Vec<String>, AgentError> {
    run_with_routes(settings, None, sessions, stop).await
}

/// Like `run`, with a shell command that moves routed addresses to the agent's host.
pub(crate) async fn run_with_routes(
    settings: Settings,
    route_command: Option<String>,
    sessions: Arc<Sessions>,
    stop: impl Future<Output = ()>,
) -> Result<Vec<String>, AgentError> {
    let space = AgentSpace::new(&settings.data);
    run_with_space(settings, route_command, space, sessions, stop).await
}

/// Like `run`, for an agent whose port reports the usage of this `space`.
pub async fn run_with_space(
    mut settings: Settings,
    route_command: Option<String>,
    space: AgentSpace,
    sessions: Arc<Sessions>,
    stop: impl Future<Output = ()>,
) -> Result<Vec<String>, AgentError> {
    settings.host.routes = Some(route_command.is_some());
    settings.host.start_slots = Some(load::processors().max(MIN_START_SLOTS));
    settings.host.labels.insert(GATEWAY_LABEL.0.into(), GATEWAY_LABEL.1.into());
    settings.host.labels.extend([features::label()]);
    let other_user = settings.run_as.as_ref().filter(|user| !user.uid.is_root() && user.uid != nix::unistd::geteuid());
    settings.host.labels.extend(other_user.map(|user| (RUN_AS_LABEL.into(), user.name.clone())));
    if other_user.is_some() {
        // That user must see no other VM's image.
        lockstep_image::delta::borrow_only_if(|| false);
    }
    let (ended_here, ended) = mpsc::unbounded_channel();
    let processes = ProcessTable::open(&settings.data, ended_here)?;
    let _reclaimer = Reclaimer::start(settings.data.clone(), space.clone())
        .map_err(|source| ProcessTableError::Directory { path: settings.data.clone(), source })?;
    let following = Following::start(sessions.clone());
    let disk = Disk::watch(&settings.data);
    let disk = disk.map_err(|source| ProcessTableError::Directory { path: settings.data.clone(), source })?;
    let mut agent = Driver::new(settings, sessions, (processes, ended), following, disk, space);
    agent.routes.command = route_command;
    #[cfg(feature = "full")]
    let _scheduler = {
        let (host, arbiter) = (agent.settings.host.clone(), agent.settings.arbiter.with_password());
        let images = agent.images.roots().directory().to_owned();
        let scheduler = super::scheduled::Scheduler::new(agent.sessions.clone(), host, arbiter, images);
        tokio::task::JoinSet::from_iter([lockstep_os::task::any(scheduler.run(agent.views.clone()))])
    };
    #[cfg(feature = "full")]
    let _links = {
        let (host, data) = (agent.settings.host.clone(), agent.settings.data.clone());
        let links = lockstep_docker::links::keep(host, data, agent.sessions.clone(), agent.views.clone());
        tokio::task::JoinSet::from_iter([lockstep_os::task::any(links)])
    };
    let is_member = agent.settings.arbiter.is_own_cluster();
    let departure = async {
        stop.await;
        if has_begun().await { Some(shutdown::departure(is_member).await) } else { None }
    };
    let shutdown = match agent.work_during(departure).await?.flatten() {
        Some(departure) => agent.shut_down(departure).await?,
        None => None,
    };
    agent.withdraw().await;
    if let Some(shutdown) = shutdown {
        shutdown.await_others().await;
    }
    agent.processes.poll().await;
    Ok(agent.processes.running())
}
