//! Observes and removes the containers of the services that Docker runs.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Condition;
use lockstep_docker::client::{Container, Engine, PROJECT_LABEL, Status, Volume};
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::status::Health;
use lockstep_image::reference::{Reference, Version};
use lockstep_plan::quoted;

use super::command;
use crate::listing::{Listed, State};
use crate::processes::Process;
use crate::used_images::UsedImage;
use crate::{Stack, awaited_text};

/// The time between two polls at containers. Each starts two processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Whether a container meets a condition. Fails if it never will.
fn meets(container: &Container, condition: Condition) -> anyhow::Result<bool> {
    let (name, state) = (&container.name, &container.state);
    match (condition, state.status, state.health()) {
        (Condition::CompletedSuccessfully | Condition::Started, Status::Exited, _) if state.exit_code == 0 => Ok(true),
        (_, Status::Exited | Status::Dead, _) => bail!("`{name}` has exited with status {}", state.exit_code),
        (Condition::CompletedSuccessfully, ..) => Ok(false),
        (Condition::Started, status, _) => Ok(status == Status::Running),
        (Condition::Healthy, Status::Running, None) => bail!("`{name}` has no health check"),
        (Condition::Healthy, Status::Running, Some(Health::Unhealthy)) => bail!("`{name}` is unhealthy"),
        (Condition::Healthy, status, health) => Ok(status == Status::Running && health == Some(Health::Healthy)),
    }
}

fn listed(project: &str, service: &str, container: &Container) -> Listed {
    let (state, status) = match container.state.status {
        Status::Created => (State::Created, "created in Docker".into()),
        Status::Running => (State::Running, "in Docker, not protected".into()),
        Status::Paused => (State::Paused, "paused in Docker, not protected".into()),
        Status::Restarting => (State::Restarting, "restarting in Docker, not protected".into()),
        Status::Exited => (State::Exited, format!("exited in Docker with status {}", container.state.exit_code)),
        Status::Dead => (State::Dead, "dead in Docker".into()),
    };
    Listed {
        name: container.name.clone(),
        project: project.into(),
        service: service.into(),
        image: container.config.image.clone(),
        state,
        status,
        health: container.state.health().filter(|_| state == State::Running),
        safe_mode: None,
        unreachable: None,
        host: None,
        ports: container.published(),
        address: None,
        backup_problems: Vec::new(),
        engine: Some("docker"),
    }
}

/// A line of `ps -o` with [`PROCESS_COLUMNS`].
fn process(service: &str, line: &str) -> Option<Process> {
    let mut words = line.split_whitespace();
    let (id, parent, user) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?.into());
    let [age, used] = [words.next()?, words.next()?].map(|seconds| seconds.parse().map(Duration::from_secs).ok());
    let (terminal, command) = (words.next()?.into(), Vec::from_iter(words).join(" "));
    Some(Process { service: service.into(), id, parent, user, age: age?, used: used?, terminal, command })
}

const PROCESS_COLUMNS: &str = "pid,ppid,user,etimes,times,tty,args";

/// Stops and removes the containers of these services that Docker Compose leaves: those of `run`, and orphans.
fn remove(engine: &Engine, project: &str, services: &[String], grace: Option<Duration>) -> anyhow::Result<()> {
    let is_meant =
        |it: &Container| it.compose_service().is_some_and(|service| services.iter().any(|own| own == service));
    let timeout = grace.map(|grace| format!("-t={}", grace.as_millis().div_ceil(1000)));
    for Container { id, name, .. } in engine.containers_of(project)?.into_iter().filter(is_meant) {
        engine.order(&Vec::from_iter(["stop"].into_iter().chain(timeout.as_deref()).chain([&*id])))?;
        // One of `run --rm` has gone already.
        let _ = engine.order(&["rm", &id]);
        print(&format!("container {name}: removed\n"))?;
    }
    Ok(())
}

impl Stack<'_> {
    /// Talks to this computer's engine while the runtime goes on.
    pub(crate) async fn ask_docker<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Engine) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let known = self.engine.get().cloned();
        let (engine, result) = on_a_thread(move || {
            let engine = known.map_or_else(Engine::find, Ok)?;
            Ok((engine.clone(), work(&engine)))
        })
        .await?;
        self.engine.get_or_init(|| engine);
        result
    }

    /// The containers of these services, each after its service.
    pub(crate) async fn containers(&self, services: &[String]) -> anyhow::Result<Vec<(String, Container)>> {
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let name = self.project.name.clone();
        let all = self.ask_docker(move |engine| engine.containers_of(&name)).await;
        let all = all.with_context(|| format!("the files leave {} to Docker", quoted(services)))?;
        let with_service = |it: Container| Some((it.service_in(&self.project.name)?.to_owned(), it));
        let mut own = Vec::from_iter(all.into_iter().filter_map(with_service).filter(|it| services.contains(&it.0)));
        own.sort_by(|one, other| one.1.name.cmp(&other.1.name));
        Ok(own)
    }

    /// Runs `docker compose up`. It also creates the volumes of protected dependencies, which would later pass for data
    /// that Docker has.
    pub(crate) async fn compose_up(&self, words: Vec<String>, services: &[String]) -> anyhow::Result<()> {
        let mut names = BTreeSet::from_iter(self.project.volumes.values().map(|volume| volume.name.clone()));
        if services.is_empty() || names.is_empty() {
            return command::run(self.project, words, services).await;
        }
        let list = |engine: &Engine| engine.answer(&["volume", "ls", "--quiet"]);
        self.ask_docker(list).await?.lines().for_each(|name| _ = names.remove(name));
        let result = command::run(self.project, words, services).await;
        let remove = move |engine: &Engine| {
            let all = list(engine)?;
            all.lines()
                .filter(|name| names.contains(*name))
                .try_for_each(|name| engine.order(&["volume", "rm", "--", name]).map(drop))
        };
        result.and(self.ask_docker(remove).await)
    }

    /// Waits until all containers of a service meet a condition. `None`: until they are healthy if they have a check.
    pub(crate) async fn await_containers(&self, service: &str, condition: Option<Condition>) -> anyhow::Result<()> {
        let mut wait = Wait::default();
        loop {
            let mut awaited = None;
            for (_, container) in self.containers(&[service.into()]).await? {
                let has_check = container.state.health().is_some() && container.state.running;
                let condition = condition.unwrap_or(if has_check { Condition::Healthy } else { Condition::Started });
                if !meets(&container, condition).map_err(|why| anyhow::anyhow!("{why} ({COMPOSE} logs {service})"))? {
                    awaited = Some(condition);
                }
            }
            let Some(condition) = awaited else { return Ok(()) };
            wait.set(Some(awaited_text(service, condition)));
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                word = wait.notice() => self.announce(word),
            }
        }
    }

    /// The status with which a container of this service has exited, even if its policy starts it again.
    pub(crate) async fn container_exit(&self, service: &str) -> anyhow::Result<Option<u8>> {
        let all = self.containers(&[service.into()]).await?;
        let mut ended = all.iter().filter(|it| matches!(it.1.state.status, Status::Exited | Status::Restarting));
        Ok(ended.next().map(|(_, container)| container.state.exit_code as u8))
    }

    pub(super) async fn list_containers(&self, services: &[String]) -> anyhow::Result<Vec<Listed>> {
        let all = self.containers(services).await?;
        Ok(all.iter().map(|(service, container)| listed(&self.project.name, service, container)).collect())
    }

    pub(super) async fn container_processes(&self, services: &[String]) -> anyhow::Result<Vec<Process>> {
        let mut all = Vec::new();
        for (service, Container { id, .. }) in
            self.containers(services).await?.into_iter().filter(|it| it.1.state.running)
        {
            let lines = self.ask_docker(move |engine| engine.answer(&["top", &id, "-eo", PROCESS_COLUMNS])).await?;
            all.extend(lines.lines().filter_map(|line| process(&service, line)));
        }
        Ok(all)
    }

    pub(super) async fn container_images(&self, services: &[String]) -> anyhow::Result<Vec<UsedImage>> {
        let containers = self.containers(services).await?;
        let images = if containers.is_empty() { Vec::new() } else { self.ask_docker(Engine::images).await? };
        let used = |(_, container): (String, Container)| {
            let name = container.config.image.parse::<Reference>().ok();
            let text = name.as_ref().map_or(container.config.image, Reference::to_string);
            let (repository, tag) = match name.map(|name| name.version) {
                Some(Version::Tag(_)) => text.rsplit_once(':').unwrap_or((&text, "")),
                Some(Version::Digest(_)) | None => (text.split('@').next().unwrap_or_default(), ""),
            };
            let image = images.iter().find(|image| image.id == container.image);
            UsedImage {
                container_name: container.name,
                repository: repository.into(),
                tag: tag.into(),
                platform: "linux/amd64",
                size: image.map(|image| image.size),
                created: image.map(|image| image.created.clone()),
                id: Some(container.image),
            }
        };
        Ok(containers.into_iter().map(used).collect())
    }

    /// What `docker compose down` does after the stop, for these services and `volumes` only. That would also take the
    /// stopped containers and the volumes of services that have moved in, which are their way back.
    pub(crate) async fn clear_containers(
        &self,
        services: &[String],
        volumes: Option<BTreeSet<String>>,
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        let (project, deletes_volumes, volumes) = (self.project, volumes.is_some(), volumes.unwrap_or_default());
        command::run(project, command::words("rm --force", &[("--volumes", deletes_volumes)]), services).await?;
        // `docker compose run` creates empty ones for protected dependencies.
        let stray = BTreeSet::from_iter(project.volumes.values().filter(|_| deletes_volumes).map(|it| it.name.clone()));
        let (name, services) = (project.name.clone(), services.to_vec());
        self.ask_docker(move |engine| {
            remove(engine, &name, &services, grace)?;
            let is_meant =
                |it: &&Volume| volumes.contains(&it.name) || stray.contains(&it.name) && !engine.has_data(it);
            for volume in
                engine.volumes()?.iter().filter(is_meant).filter(|it| it.labels.get(PROJECT_LABEL) == Some(&name))
            {
                let users = engine.answer(&[
                    "ps",
                    "--all",
                    "--format={{.Names}}",
                    &format!("--filter=volume={}", volume.name),
                ])?;
                match users.lines().next() {
                    Some(user) => note!("Docker's volume `{}` stays, because `{user}` has it", volume.name),
                    None => {
                        engine.order(&["volume", "rm", "--", &volume.name])?;
                        print(&format!("Docker's volume {}: deleted\n", volume.name))?;
                    }
                }
            }
            Ok(())
        })
        .await
    }

    /// Removes the containers of services that the files no longer have.
    pub(crate) async fn remove_orphan_containers(
        &self,
        orphans: Vec<String>,
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        let project = self.project.name.clone();
        self.ask_docker(move |engine| remove(engine, &project, &orphans, grace)).await
    }

    /// Removes the project's networks that no container needs any more, whether it runs or not.
    pub(crate) async fn remove_docker_networks(&self) -> anyhow::Result<()> {
        let name = self.project.name.clone();
        self.ask_docker(move |engine| {
            let containers = engine.containers()?;
            for network in engine.networks()?.iter().filter(|it| it.labels.get(PROJECT_LABEL) == Some(&name)) {
                if network.containers.is_empty() && containers.iter().all(|it| !it.is_in(&network.name)) {
                    engine.order(&["network", "rm", &network.id])?;
                    print(&format!("Docker's network {}: removed\n", network.name))?;
                }
            }
            Ok(())
        })
        .await
    }
}
