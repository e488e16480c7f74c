//! The part of `up` for the services that Docker runs.

use std::collections::BTreeSet;

use anyhow::ensure;
use chrono::DateTime;
use lockstep_compose::PullPolicy;
use lockstep_docker::client::Engine;
use lockstep_docker::links::orders;
use lockstep_operations::networks::linking;
use lockstep_service::images::Images;

use super::{Booted, Plan};
use crate::engines::command;
use crate::engines::command::{timeout, words};
use crate::engines::selection::Selection;
use crate::{Progress, Stack};

/// What is asked of Docker.
#[derive(Default)]
pub(super) struct InDocker {
    /// In the order of their starts.
    pub services: Vec<String>,
    builds: Option<bool>,
    policy: Option<PullPolicy>,
    /// Whether containers that exist stay as they are, as during a move.
    pub are_kept: bool,
    /// The host that links the shared networks.
    host: Option<String>,
    /// The networks that it is to link.
    pub networks: BTreeSet<String>,
}

impl InDocker {
    pub fn new(services: Vec<String>, images: &Images) -> Self {
        InDocker { services, builds: images.builds, policy: images.policy, ..InDocker::default() }
    }
}

impl Plan<'_> {
    /// Finds the networks to link, and fails if that is needed and not possible. It changes nothing.
    pub(crate) async fn check_links(&mut self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let (project, shared) = (self.project, self.project.shared_networks());
        let needed = self.in_docker.services.iter().flat_map(|service| &project.in_docker.services[service]);
        let needed = BTreeSet::from_iter(needed.filter(|network| shared.contains(*network)).cloned());
        self.in_docker.host = match needed.is_empty() {
            false => Some(stack.require_linking_host(&needed).await?),
            // A command for protected services also works on a computer that has no engine.
            true if !project.in_docker.services.is_empty() => stack.linking_host().await.ok().and_then(Result::ok),
            true => None,
        };
        self.in_docker.networks = needed;
        if self.in_docker.host.is_some() {
            let present = stack.bridges(&shared).await?;
            let is_external = |name: &String| project.networks.values().any(|it| it.name == *name && it.is_external);
            for name in self.in_docker.networks.iter().filter(|name| is_external(name)) {
                ensure!(
                    present.contains(name),
                    "Docker has no external network `{name}`: docker network create {name}"
                );
            }
            self.in_docker.networks.extend(present);
        }
        Ok(())
    }

    /// `up` for containers, with the options of this command.
    fn docker_up(&self, creates_only: bool) -> Vec<String> {
        let (options, InDocker { builds, policy, are_kept, .. }) = (self.options, &self.in_docker);
        let is_kept = creates_only || *are_kept || options.recreates == Some(false);
        let mut words = words(
            "up --no-deps",
            &[
                (if creates_only || options.skips_start { "--no-start" } else { "--detach" }, true),
                ("--no-recreate", is_kept),
                ("--build", *builds == Some(true)),
                ("--no-build", *builds == Some(false)),
                ("--pull=always", *policy == Some(PullPolicy::Always)),
                ("--pull=missing", *policy == Some(PullPolicy::Missing)),
                ("--pull=never", *policy == Some(PullPolicy::Never)),
                ("--remove-orphans", options.removes_orphans && !creates_only),
            ],
        );
        words.extend(timeout(options.grace));
        words
    }

    /// Creates the missing containers, and with them Docker's networks, and links those. So an image that is missing
    /// stops the command before any service has changed, and every name resolves when its service runs.
    pub(super) async fn prepare_docker(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let InDocker { services, host, networks, .. } = &self.in_docker;
        if !services.is_empty() {
            stack.check_engines_are_current(services).await?;
            let existing = stack.containers(services).await?;
            let lacks_network = host.is_some() && stack.bridges(networks).await? != *networks;
            let missing = services.iter().filter(|name| lacks_network || existing.iter().all(|it| it.0 != **name));
            stack.record_in_docker(services).await?;
            stack.compose_up(self.docker_up(true), &Vec::from_iter(missing.cloned())).await?;
        }
        let Some(host) = host else { return Ok(()) };
        stack.link(host, networks).await?;
        if services.is_empty() {
            Ok(())
        } else {
            orders::hold_names(&stack.managed.writer.sessions, host, &self.project.name).await
        }
    }

    /// Lets Docker Compose bring these services up to date.
    pub(super) async fn update_containers(&self, stack: &Stack<'_>, services: &[String]) -> anyhow::Result<()> {
        let Err(error) = self.run_docker_up(stack, services).await else { return Ok(()) };
        // To replace a network whose declaration has changed, it disconnects its containers, and fails at the stand-ins.
        let (containers, InDocker { host, networks, .. }) = (stack.containers(services).await?, &self.in_docker);
        let mut disconnected = Vec::new();
        for (service, container) in &containers {
            let own = networks.intersection(&self.project.in_docker.services[service]);
            disconnected.extend(own.filter(|it| !container.is_in(it)).map(|it| (it.clone(), container.id.clone())));
        }
        let replaced = BTreeSet::from_iter(disconnected.iter().map(|(network, _)| network.clone()));
        let Some(host) = host.as_ref().filter(|_| !replaced.is_empty()) else { return Err(error) };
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
        let result = stack.ask_docker(connect).await.and(self.run_docker_up(stack, services).await);
        result.and(stack.link(host, &replaced).await.map(drop))
    }

    async fn run_docker_up(&self, stack: &Stack<'_>, services: &[String]) -> anyhow::Result<()> {
        let (recreated, others): (Vec<_>, Vec<_>) = services.iter().cloned().partition(|it| self.is_recreated(it));
        let anew = words("--force-recreate", &[("--renew-anon-volumes", self.options.renews_anonymous_volumes)]);
        stack.compose_up(self.docker_up(false), &others).await?;
        for name in recreated.iter().filter(|_| !self.options.skips_start) {
            stack.await_dependencies(&self.project.whole().services[name], &others).await?;
        }
        stack.compose_up([self.docker_up(false), anew].concat(), &recreated).await
    }

    /// Waits until the dependencies of `services` that the other engine starts in this command have been started. Returns
    /// whether all that are required have.
    pub(super) async fn await_turn(&self, services: &[String], progress: &Progress) -> anyhow::Result<bool> {
        let (project, mut may_start) = (self.project, true);
        for service in services.iter().map(|name| &project.whole().services[name]) {
            let others = if project.in_docker.has(&service.name) { &self.wanted } else { &self.in_docker.services };
            for (name, dependency) in service.depends_on.iter().filter(|(name, _)| others.contains(name)) {
                let has_succeeded = progress.subscribe().wait_for(|ended| ended.contains_key(name)).await?[name];
                may_start &= has_succeeded || !dependency.is_required;
            }
        }
        Ok(may_start)
    }

    /// Starts the services in Docker, each stage when the protected ones that it needs are ready.
    pub(super) async fn start_containers(
        &self,
        stack: &Stack<'_>,
        progress: &Progress,
        booted: &Booted,
    ) -> anyhow::Result<()> {
        let selection = Selection { in_docker: self.in_docker.services.clone(), ..Selection::default() };
        let start = async {
            for Selection { in_docker: services, .. } in selection.in_stages(self.project)? {
                // The dependency's own error is the command's.
                if !self.await_turn(&services, progress).await? {
                    break;
                }
                stack.await_other_engine(&services, &self.wanted).await?;
                self.start_stage(stack, &services, booted).await?;
                progress.send_modify(|ended| ended.extend(services.into_iter().map(|name| (name, true))));
            }
            Ok(())
        };
        let result = start.await;
        progress.send_modify(|ended| {
            selection.in_docker.iter().for_each(|name| _ = ended.entry(name.clone()).or_default())
        });
        result
    }

    async fn start_stage(&self, stack: &Stack<'_>, services: &[String], booted: &Booted) -> anyhow::Result<()> {
        let whole = self.project.whole();
        // Docker Compose waits only for the dependencies that it is given.
        let earlier = Vec::from_iter(self.in_docker.services.iter().filter(|name| !services.contains(name)).cloned());
        for name in services {
            stack.await_dependencies(&whole.services[name], &earlier).await?;
        }
        let before = stack.containers(services).await?;
        self.update_containers(stack, services).await?;
        let mut following = Vec::new();
        for (service, now) in stack.containers(services).await? {
            let is_unchanged =
                before.iter().any(|(_, it)| (&it.id, &it.state.started_at) == (&now.id, &now.state.started_at));
            let mut leaders = whole.services[&service].depends_on.iter().filter(|(other, _)| !services.contains(other));
            let follows = leaders.any(|(other, it)| it.restarts && booted.borrow().contains(other));
            if is_unchanged && follows && self.options.recreates != Some(false) && !self.in_docker.are_kept {
                following.push(service.clone());
            }
            if !is_unchanged || following.contains(&service) {
                booted.borrow_mut().insert(service);
            }
        }
        command::run(self.project, [words("restart --no-deps", &[]), timeout(self.options.grace)].concat(), &following)
            .await?;
        stack.await_announced(services).await
    }

    /// After the starts: lets both engines' services find each other.
    pub(super) async fn finish_links(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        stack.await_own_stand_ins().await?;
        if self.in_docker.host.is_some() {
            stack.claim_names().await?;
        }
        Ok(())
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
