//! Keeps the first start of a project from ignoring what Docker has of it: its data, its containers and its images.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{anyhow, bail};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::shares::STAY_IN_DOCKER;
use lockstep_compose::{Project, PullPolicy, Service};
use lockstep_docker::client::{Container, Engine, Image, MountKind, Unavailable, Volume};
use lockstep_hypervisor::process::runtime;
use lockstep_image::reference::{Reference, Version};
use lockstep_image::store::{Pulled, Store};
use lockstep_operations::lone;
use lockstep_plan::Selection;
use lockstep_service::compatibility;
use lockstep_service::images::Images;
use lockstep_service::names::group_of;
use lockstep_service::settings::check::check;
use lockstep_store::catalogue::Known;

use super::Stack;
use super::origin::is_blank;

/// The services that a command is about to give their first VMs.
pub struct FirstUp<'a> {
    project: &'a Project,
    arbiter: Option<&'a ArbiterUri>,
    services: Vec<&'a Service>,
    /// Whether others have VMs already.
    project_exists: bool,
    /// `None`: there is none, or it cannot be asked.
    docker: Option<Docker>,
}

struct Docker {
    engine: Engine,
    containers: Vec<Container>,
    volumes: Vec<Volume>,
    images: Vec<Image>,
}

impl Docker {
    fn ask() -> anyhow::Result<Option<Self>> {
        let engine = match Engine::find() {
            Err(Unavailable::NotInstalled | Unavailable::Absent(_)) => return Ok(None),
            engine => engine?,
        };
        let (containers, volumes, images) = (engine.containers()?, engine.volumes()?, engine.images()?);
        Ok(Some(Docker { engine, containers, volumes, images }))
    }

    /// The volumes with a service's data, each after the name of lockstep's volume in its place.
    fn volumes_of(&self, project: &Project, service: &Service) -> Vec<(String, &Volume)> {
        let named = |name: &String| self.volumes.iter().find(|volume| volume.name == *name);
        let own = service.volumes.iter().map(|used| &project.volumes[&used.volume]);
        let stored = own.filter(|it| it.host_directory.is_none());
        let mut found = Vec::from_iter(stored.filter_map(|it| Some((it.name.clone(), named(&it.name)?))));
        // Only its container tells whose an anonymous volume is.
        let containers = self.containers.iter().filter(|it| it.service_in(&project.name) == Some(&service.name));
        for mount in containers.flat_map(|it| &it.mounts).filter(|mount| mount.kind == MountKind::Volume) {
            let target = mount.destination.trim_end_matches('/');
            let used = service.volumes.iter().find(|used| used.target == target);
            if used.is_none_or(|used| project.volumes[&used.volume].is_anonymous) {
                let volume = named(&mount.name).filter(|volume| volume.is_anonymous());
                // An image's `VOLUME` inside a mount is part of that mount's volume.
                let outer =
                    service.volumes.iter().filter(|it| used.is_none() && Path::new(target).starts_with(&it.target));
                let own = match outer.max_by_key(|it| it.target.len()) {
                    Some(outer) => project.volumes[&outer.volume].name.clone(),
                    None => project.anonymous_volume(&service.name, target),
                };
                found.extend(volume.map(|volume| (own, volume)));
            }
        }
        found.retain(|(_, volume)| self.engine.has_data(volume));
        found
    }

    fn image(&self, name: &Reference) -> Option<&Image> {
        let is_meant = |tag: &String| tag.parse::<Reference>().is_ok_and(|tag| tag == *name);
        self.images.iter().find(|image| image.repo_tags.iter().any(is_meant))
    }
}

/// Runs `work` in the cluster. `None`: this machine is in none, and has never run a project.
fn in_cluster<T>(
    project: &Project,
    arbiter: Option<&ArbiterUri>,
    work: impl AsyncFnOnce(&Stack<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<Option<T>> {
    if arbiter.is_none() && !lone::is_used() {
        return Ok(None);
    }
    runtime()?.block_on(async { work(&Stack::open(project, arbiter).await?).await.map(Some) })
}

fn is_same(known: &Pulled, image: &Image) -> bool {
    known.blobs.iter().chain([&known.digest]).any(|digest| image.has_digest(digest))
}

fn import(engine: &Engine, store: &Store, name: &Reference, image: &Image) -> anyhow::Result<()> {
    let digest = image.id.clone().try_into().map_err(|_| anyhow!("{} is no digest", image.id))?;
    store.import_files(name, digest, &engine.files_of(&image.id, store.roots().directory())?).map(drop)
}

impl<'a> FirstUp<'a> {
    /// Finds them among the `named` services, or among all. It asks Docker only if there are any.
    pub fn find(
        project: &'a Project,
        arbiter: Option<&'a ArbiterUri>,
        named: &[String],
        with_dependencies: bool,
    ) -> anyhow::Result<Self> {
        let wanted = Selection::of(project, named, with_dependencies)?.protected;
        let companions = wanted.iter().filter_map(|it| group_of(project, it)).flat_map(|group| &group.services);
        let names = BTreeSet::from_iter(wanted.iter().chain(companions));
        let mut services = Vec::from_iter(names.into_iter().map(|name| &project.services[name]));
        // What is wrong with the files needs no cluster.
        check(project, services.iter().copied())?;
        let existing = in_cluster(project, arbiter, async |stack| stack.vms(&[]))?.unwrap_or_default();
        services.retain(|service| existing.iter().all(|(_, name)| *name != service.name));
        let docker = if services.is_empty() { Ok(None) } else { Docker::ask() };
        let docker = docker.unwrap_or_else(|error| {
            note!("warning: cannot tell whether Docker has data of this project: {error:#}");
            None
        });
        Ok(FirstUp { project, arbiter, services, project_exists: !existing.is_empty(), docker })
    }

    /// Warnings for those that cannot do their jobs.
    pub fn warnings(&self) -> Vec<String> {
        let containers = self.docker.iter().flat_map(|docker| &docker.containers).cloned().collect();
        if self.services.is_empty() {
            Vec::new()
        } else {
            compatibility::warnings_beside(self.project, &self.services, containers)
        }
    }

    /// Fails, without a change, if Docker has their data or still runs them. Otherwise it takes the images that `docker
    /// compose up` would run. A project that exists only gets warnings, unless it is partly in Docker.
    pub fn respect_docker(&self, images: &Images) -> anyhow::Result<()> {
        let Some(docker) = &self.docker else { return Ok(()) };
        let (mut conflicts, mut has_share) = (Vec::new(), false);
        for Service { name, .. } in &self.services {
            for container in docker.containers.iter().filter(|it| it.service_in(&self.project.name) == Some(name)) {
                let own = &container.name;
                if container.state.running {
                    conflicts.push(format!("Docker still runs `{name}`, as `{own}`"));
                } else if container.host_config.restart_policy.name == "always" {
                    note!(
                        "warning: Docker will start `{name}` again at its next start: docker update --restart no {own}"
                    );
                }
            }
        }
        for (service, volume) in self.volumes_left_behind(docker)? {
            let (name, is_share) = (&volume.name, compatibility::is_network_volume(volume));
            // `from` may name a copy of just these data.
            if let Some(seed) =
                self.project.volumes.values().filter(|it| it.name == *name).find_map(|it| it.initial_contents.as_ref())
            {
                if !seed.starts_with(&volume.mountpoint) {
                    note!(
                        "warning: Docker has data in the volume `{name}`, but `{service}` starts with those of {}",
                        seed.display()
                    );
                }
                continue;
            }
            has_share |= is_share;
            conflicts.push(match is_share {
                true => format!("Docker's volume `{name}` is a network share, which `{service}` cannot mount in a VM"),
                false => format!("Docker has data in the volume `{name}`, and `{service}` would start without them"),
            });
        }
        if self.project_exists && self.project.in_docker.services.is_empty() {
            conflicts.iter().for_each(|conflict| note!("warning: {conflict}"));
        } else if !conflicts.is_empty() {
            // Either option would copy the whole share.
            let advice = match has_share || compatibility::mounts_a_share(self.project, &self.services) {
                true => format!("First leave the services that use a network share in Docker, with `{STAY_IN_DOCKER}`"),
                false => format!(
                    "To move the project with its data: {COMPOSE} up -d --from-docker\n\
                          To start without what Docker has: {COMPOSE} up -d --fresh"
                ),
            };
            bail!("{}.\nNothing was changed. {advice}", conflicts.join(".\n"));
        } else if !self.project_exists {
            self.take_images(docker, images)?;
        }
        Ok(())
    }

    /// The services of which Docker has a container, or data in a volume.
    pub(super) fn known_to_docker(&self) -> BTreeSet<String> {
        let is_known = |docker: &Docker, service: &Service| {
            docker.containers.iter().any(|it| it.service_in(&self.project.name) == Some(&service.name))
                || !docker.volumes_of(self.project, service).is_empty()
        };
        let known = self.services.iter().filter(|it| self.docker.as_ref().is_some_and(|docker| is_known(docker, it)));
        known.map(|service| service.name.clone()).collect()
    }

    /// Forgets those that move in.
    pub(super) fn leave_out(&mut self, arriving: &BTreeSet<String>) {
        self.services.retain(|service| !arriving.contains(&service.name));
    }

    /// Docker's volumes whose counterparts would start empty, each after its service.
    fn volumes_left_behind<'d>(&self, docker: &'d Docker) -> anyhow::Result<Vec<(&'a str, &'d Volume)>> {
        let mut found = Vec::new();
        for service in &self.services {
            found.extend(docker.volumes_of(self.project, service).into_iter().map(|it| (service.name.as_str(), it)));
        }
        if found.is_empty() {
            return Ok(Vec::new());
        }
        let filled = in_cluster(self.project, self.arbiter, async |stack| {
            let known = Known::read(lockstep_arbiter::catalogue::open(stack.arbiter())?).await?;
            let mut filled = BTreeSet::new();
            for (_, (own, _)) in &found {
                let exists = known.newest().catalogue.volumes.contains_key(own);
                if exists && !is_blank(&known, own).await.unwrap_or(false) {
                    filled.insert(own.clone());
                }
            }
            Ok(filled)
        });
        let filled = filled?.unwrap_or_default();
        Ok(found.into_iter().filter(|(_, (own, _))| !filled.contains(own)).map(|(name, (_, it))| (name, it)).collect())
    }

    /// A registry may lack them, or have moved their tags to a version that converts the data.
    fn take_images(&self, docker: &Docker, images: &Images) -> anyhow::Result<()> {
        let is_built =
            |it: &Service| self.project.services.values().any(|by| by.build.is_some() && by.image == it.image);
        let is_pulled_anyway = |it: &Service| images.policy.unwrap_or(it.pull_policy) == PullPolicy::Always;
        let services = self.services.iter().filter(|service| !is_built(service) && !is_pulled_anyway(service));
        for written in BTreeSet::from_iter(services.map(|service| &service.image)) {
            let name: Reference = written.parse()?;
            let Some(image) = docker.image(&name).filter(|_| !matches!(name.version, Version::Digest(_))) else {
                continue;
            };
            match images.store().find(&name)? {
                // Other projects would be updated if the tag moved.
                Some(known) if !is_same(&known, image) => {
                    note!("warning: Docker has another image under the name {written}. This project gets lockstep's")
                }
                Some(_) => {}
                None => {
                    note!("taking {written} from Docker (`--pull always` asks the registry instead)");
                    if let Err(error) = import(&docker.engine, images.store(), &name, image) {
                        note!("warning: cannot take {written} from Docker: {error:#}");
                    }
                }
            }
        }
        Ok(())
    }
}
