//! The steps for the services that Docker runs.

use std::collections::BTreeSet;

use chrono::DateTime;
use lockstep_compose::PullPolicy;
use lockstep_docker::client::Engine;
use lockstep_docker::links::orders;
use lockstep_operations::networks::linking;
use lockstep_plan::{InDocker, Link};

use super::Applier;
use crate::engines::command::{self, timeout, words};
use crate::observe::Targets;

fn names<T>(services: &[(String, T)]) -> Vec<String> {
    services.iter().map(|(service, _)| service.clone()).collect()
}

/// `up` for containers, with the options of this command.
fn docker_up(targets: &Targets<'_>, creates_only: bool) -> Vec<String> {
    let (options, (builds, policy)) = (targets.options, targets.image_options);
    let mut words = words(
        "up --no-deps",
        &[
            (if creates_only || options.skips_start { "--no-start" } else { "--detach" }, true),
            ("--no-recreate", creates_only || options.keeps_containers()),
            ("--build", builds == Some(true)),
            ("--no-build", builds == Some(false)),
            ("--pull=always", policy == Some(PullPolicy::Always)),
            ("--pull=missing", policy == Some(PullPolicy::Missing)),
            ("--pull=never", policy == Some(PullPolicy::Never)),
            ("--remove-orphans", options.removes_orphans && !creates_only),
        ],
    );
    words.extend(timeout(options.grace));
    words
}

impl Applier<'_> {
    pub(super) async fn in_docker(&self, action: &InDocker) -> anyhow::Result<()> {
        let (stack, project) = (self.stack, self.stack.project);
        let run = async |subcommand: &str, grace, services: &[String]| {
            command::run(project, [words(subcommand, &[]), timeout(grace)].concat(), services).await
        };
        match action {
            InDocker::Record(services) => stack.record_in_docker(services).await,
            InDocker::Forget(services) => stack.forget_in_docker(|service| services.contains(service)).await,
            InDocker::Create { services, .. } => stack.compose_up(docker_up(&self.up()?.targets, true), services).await,
            InDocker::Link { link: Link { host, networks, .. }, holds_names, .. } => {
                stack.link(host, networks).await?;
                if *holds_names {
                    orders::hold_names(&stack.managed.writer.sessions, host, &project.name).await
                } else {
                    Ok(())
                }
            }
            InDocker::Up { services, started } => self.bring_up(&names(services), started).await,
            // `start` would also start the stopped containers of dependencies that have moved in.
            InDocker::Start(services) if !project.whole().services.is_empty() => {
                let start = words("up --detach --no-deps --no-recreate --no-build --pull=never", &[]);
                stack.compose_up(start, &names(services)).await
            }
            InDocker::Start(services) => run("start", None, &names(services)).await,
            InDocker::Restart { services, grace } => run("restart --no-deps", *grace, services).await,
            InDocker::Stop { services, grace } => run("stop", *grace, &names(services)).await,
            InDocker::Remove { services, deletes_volumes } => {
                command::run(project, words("rm --force", &[("--volumes", *deletes_volumes)]), services).await
            }
            InDocker::Clear { services, volumes, grace, .. } => {
                stack.clear_containers(services, volumes.clone(), *grace).await
            }
            InDocker::RemoveOrphans { services, grace } => {
                stack.remove_orphan_containers(services.clone(), *grace).await
            }
            InDocker::RemoveNetworks => stack.remove_docker_networks().await,
            InDocker::AwaitAnnounced(services) => stack.await_announced(services).await,
            InDocker::AwaitStandIns if stack.linking_hosts().await?.is_empty() => Ok(()),
            InDocker::AwaitStandIns => {
                let names = &stack.stand_in_names().await? | &self.stand_ins.borrow();
                stack.await_stand_ins(&names).await
            }
            InDocker::ClaimNames => {
                stack.claim_names().await.unwrap_or_else(|error| note!("warning: {error:#}"));
                Ok(())
            }
        }
    }

    /// Brings services up to date, and restarts the others among them that follow one which has `started` anew.
    async fn bring_up(&self, services: &[String], started: &BTreeSet<String>) -> anyhow::Result<()> {
        let (stack, options) = (self.stack, self.up()?.targets.options);
        let before = stack.containers(services).await?;
        self.update_containers(services).await?;
        if options.skips_start {
            return Ok(());
        }
        let mut following = Vec::new();
        for (service, now) in stack.containers(services).await? {
            let is_unchanged =
                before.iter().any(|(_, it)| (&it.id, &it.state.started_at) == (&now.id, &now.state.started_at));
            let is_booted = |other: &String| started.contains(other) || self.booted.borrow().contains(other);
            let mut dependencies = stack.project.whole().services[&service].depends_on.iter();
            let follows = dependencies.any(|(other, it)| it.restarts && !services.contains(other) && is_booted(other));
            if is_unchanged && follows && !options.keeps_containers() {
                following.push(service.clone());
            }
            if !is_unchanged || following.contains(&service) {
                self.booted.borrow_mut().insert(service);
            }
        }
        let restart = [words("restart --no-deps", &[]), timeout(options.grace)].concat();
        command::run(stack.project, restart, &following).await?;
        stack.await_announced(services).await
    }

    async fn update_containers(&self, services: &[String]) -> anyhow::Result<()> {
        let Err(error) = self.run_docker_up(services).await else { return Ok(()) };
        // To replace a network whose declaration has changed, it disconnects its containers, and fails at the stand-ins.
        let (stack, Some(Link { host, networks, .. })) = (self.stack, &self.up()?.wanted.link) else {
            return Err(error);
        };
        let mut disconnected = Vec::new();
        for (service, container) in &stack.containers(services).await? {
            let own = networks.intersection(&stack.project.in_docker.services[service]);
            disconnected.extend(own.filter(|it| !container.is_in(it)).map(|it| (it.clone(), container.id.clone())));
        }
        let replaced = BTreeSet::from_iter(disconnected.iter().map(|(network, _)| network.clone()));
        if replaced.is_empty() {
            return Err(error);
        }
        for network in &replaced {
            linking::unlink(&stack.managed, network, Some(host)).await?;
        }
        // Docker Compose expects to find its containers in the networks as they were.
        let names = replaced.clone();
        let connect = move |engine: &Engine| {
            remove_duplicates(engine, &names)?;
            disconnected
                .iter()
                .try_for_each(|(network, id)| engine.order(&["network", "connect", network, id]).map(drop))
        };
        let result = stack.ask_docker(connect).await.and(self.run_docker_up(services).await);
        result.and(stack.link(host, &replaced).await.map(drop))
    }

    async fn run_docker_up(&self, services: &[String]) -> anyhow::Result<()> {
        let (stack, targets @ Targets { options, .. }) = (self.stack, &self.up()?.targets);
        let (recreated, others): (Vec<_>, Vec<_>) = services.iter().cloned().partition(|it| options.is_recreated(it));
        let anew = words("--force-recreate", &[("--renew-anon-volumes", options.renews_anonymous_volumes)]);
        stack.compose_up(docker_up(targets, false), &others).await?;
        for name in recreated.iter().filter(|_| !options.skips_start) {
            stack.await_dependencies(&stack.project.whole().services[name], &others).await?;
        }
        stack.compose_up([docker_up(targets, false), anew].concat(), &recreated).await
    }
}

/// Keeps only the oldest network of each of these names. When Docker Compose fails to remove a network, it may still
/// ask for the successor. Engines before 25 create that, and then find neither by its name.
fn remove_duplicates(engine: &Engine, names: &BTreeSet<String>) -> anyhow::Result<()> {
    let mut networks = engine.networks()?;
    networks.sort_by_key(|network| DateTime::parse_from_rfc3339(&network.created).ok());
    let mut seen = BTreeSet::new();
    for network in networks.iter().filter(|network| names.contains(&network.name)) {
        if !seen.insert(&network.name) {
            engine.order(&["network", "rm", &network.id])?;
        }
    }
    Ok(())
}
