//! A new container of a service, for one command of `run`, or for `cp` while the service is stopped.
//!
//! Only one kernel can mount a volume. So the container is in the VM that has the service's volumes, and otherwise in a
//! pod of its own, which starts no program and is removed afterwards.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::project_lock::ProjectLock;
use lockstep_compose::{Condition, Group, Port, Project, PullPolicy, Restart, Service};
use lockstep_hypervisor::net::user::membership::check_alias;
use lockstep_hypervisor::process::{GRACE, runtime, signalled};
use lockstep_plan::{Up, check_have_arrived, check_none_leaves};
use lockstep_service::image_volumes;
use lockstep_service::images::Images;
use lockstep_service::names::group_of;
use lockstep_spec::boot::LEAST_MIB;
use lockstep_spec::program::ServiceId;
use lockstep_store::catalogue::Known;

use crate::apply::Applier;
use crate::change::up;
use crate::files::provide_images;
use crate::listing::State;
use crate::observe::{Intent, Purpose, Targets, observe};
use crate::{Stack, pod};

/// The options of `run`.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// Replaces the service's command, unless it is empty.
    pub command: Vec<String>,
    /// Replaces its entry point and its command, as words in one text.
    pub entrypoint: Option<String>,
    /// Whether its dependencies are left alone.
    pub skips_dependencies: bool,
    /// Whether the container gets the service's ports.
    pub publishes_ports: bool,
    /// More ports, in the short syntax of `ports`.
    pub ports: Vec<String>,
    /// Whether the service gets the service's names.
    pub uses_aliases: bool,
}

/// Where a command runs.
pub struct Place {
    /// The cluster.
    pub arbiter: ArbiterUri,
    /// The VM.
    pub vm: String,
    /// The container, if the VM is a pod.
    pub container: Option<String>,
    /// Whether a new container with that one's settings is meant.
    pub is_new: bool,
}

/// One `run` or `cp`. [`end`](Self::end) must follow in any case.
pub struct OneOff<'a> {
    project: &'a Project,
    arbiter: Option<&'a ArbiterUri>,
    service: &'a str,
    /// The name of its own VM.
    vm: String,
    /// Whether the user has chosen that.
    is_named: bool,
    /// Tells its VM from one that another command has made under the same name.
    id: u32,
    may_have_vm: Cell<bool>,
    /// Held while its command is in the service's VM.
    lock: Cell<Option<File>>,
}

/// Images are pulled between such steps, because that blocks.
fn step<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    runtime()?.block_on(async {
        tokio::select! {
            biased;
            _ = signalled() => bail!("interrupted"),
            result = work => result,
        }
    })
}

/// Whether the service has something that only one VM can have.
fn needs_its_vm(service: &Service) -> bool {
    service.files.iter().any(|file| file.volume.is_some())
        || !service.volumes.is_empty()
        || !service.volumes_from.is_empty()
        || service.network_of.is_some()
}

impl<'a> OneOff<'a> {
    /// Does nothing yet.
    pub fn new(project: &'a Project, arbiter: Option<&'a ArbiterUri>, service: &'a str) -> anyhow::Result<Self> {
        let id = getrandom::u32()?;
        let vm = format!("{}-{service}-run-{id:08x}", project.name);
        Ok(OneOff {
            project,
            arbiter,
            service,
            vm,
            is_named: false,
            id,
            may_have_vm: Cell::new(false),
            lock: Cell::default(),
        })
    }

    /// Chooses the name of its own VM.
    pub fn rename(&mut self, name: String) -> anyhow::Result<()> {
        check_alias(&name).map_err(anyhow::Error::msg).context("--name")?;
        (self.vm, self.is_named) = (name, true);
        Ok(())
    }

    /// Whether the VM of its name is its own. `None`: there is none.
    fn owns_vm(&self, stack: &Stack<'_>) -> anyhow::Result<Option<bool>> {
        let view = stack.managed.view()?;
        Ok(view.vms.get(&self.vm).map(|vm| vm.spec.as_ref().is_some_and(|spec| spec.is.id == Some(self.id))))
    }

    fn check_name(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let is_free = self.owns_vm(stack)? != Some(false);
        ensure!(is_free, "there is a VM `{}` already: choose another --name", self.vm);
        Ok(())
    }

    async fn stack(&self) -> anyhow::Result<Stack<'a>> {
        Stack::open(self.project, self.arbiter).await
    }

    fn definition(&self) -> anyhow::Result<&'a Service> {
        Ok(self.project.start_order(&[self.service.into()], false)?[0])
    }

    /// The service's container, if its VM runs.
    fn in_its_vm(&self, stack: &Stack<'_>) -> anyhow::Result<Option<Place>> {
        let Some((vm, _)) = stack.vms(&[self.service.into()])?.pop_first() else { return Ok(None) };
        let (container, arbiter) = (stack.container_of(self.service)?, stack.arbiter().clone());
        Ok(stack.state_of(&vm)?.runner().is_some().then_some(Place { arbiter, vm, container, is_new: true }))
    }

    /// Starts the service's dependencies, and returns the place and the words of the command.
    pub fn run(&self, run: &Run, images: &mut Images) -> anyhow::Result<(Place, Vec<String>)> {
        let (service, mut own) = (self.definition()?, self.definition()?.clone());
        if let Some(text) = &run.entrypoint {
            own.entrypoint = Some(shlex::split(text).context("--entrypoint: a closing quote is missing")?);
            own.command = Some(Vec::new());
        }
        own.command = Some(run.command.clone()).filter(|words| !words.is_empty()).or(own.command);
        own.ports.retain(|_| run.publishes_ports);
        for text in &run.ports {
            let is_reachable = !service.networks.is_empty() && !self.project.is_internal(service);
            ensure!(is_reachable, "--publish: `{}` has no network of its own that is not `internal`", self.service);
            own.ports.extend(Port::parse_all(text).map_err(|why| anyhow!("--publish {text}: {why}"))?);
        }
        step(async {
            let stack = self.stack().await?;
            check_have_arrived(&stack.recorded_in_docker().await?, stack.own_move().await?.as_ref(), [&service.name])
        })?;
        images.for_project(self.project);
        // Nothing starts for a service whose image is missing.
        images.get(service).with_context(|| format!("service `{}`", service.name))?;
        let outdated = step(async { Ok(self.stack().await?.awaiting_update(self.service, images).await) })?;
        self.start_others(service, run.skips_dependencies, &outdated, images)?;
        let take_snapshot = |images: &Images| {
            step(async {
                if !outdated.is_empty() {
                    self.stack().await?.before_command(self.service, images).await;
                }
                Ok(())
            })
        };

        if let Some(place) = step(async { self.in_its_vm(&self.stack().await?) })?.filter(|_| needs_its_vm(service)) {
            let vm = &place.vm;
            let shared = format!("`{}` needs its VM `{vm}`, so the command gets none of its own", self.service);
            ensure!(!self.is_named, "--name: {shared}. Leave the option out, or stop the VM's services");
            ensure!(
                run.ports.is_empty(),
                "--publish: {shared}. Leave the option out and run `lockstep forward {vm} PORT`, or stop the VM's \
                 services"
            );
            let options = Up { services: vec![self.service.into()], skips_dependencies: true, ..Up::default() };
            let mut targets = Targets::new(self.project, self.arbiter.is_none(), &options, images)?;
            let is_current = step(async {
                let stack = self.stack().await?;
                let seen = observe(&stack, &targets.scope(), Intent::Start).await?;
                targets.is_current(&stack, &seen, vm).await
            });
            ensure!(
                is_current?,
                "`{0}` needs its VM `{1}`, which runs with an earlier image or earlier settings: first run \
                 `{COMPOSE} up -d {0}`, or stop the VM's services",
                self.service,
                place.vm
            );
            take_snapshot(images)?;
            let lock = pod::run_lock(self.project, vm)?;
            lock.lock_shared()?;
            self.lock.set(Some(lock));
            let settings = targets.services.iter().find(|settings| settings.service.name == self.service);
            return Ok((place, settings.context("the service has no settings")?.words_of(&own)));
        }
        // Under the service's own name, its command could not reach the service.
        own.name += "-run";
        for aliases in own.networks.values_mut() {
            aliases.push(self.service.into());
            aliases.retain(|_| run.uses_aliases);
        }
        // It sees the same data whether or not the service's VM runs.
        take_snapshot(images)?;
        self.boot(own, needs_its_vm(service), images)
    }

    /// Starts the dependencies, and gives a VM that has the service's volumes a container for it. If that updates them,
    /// it is one update with that of the `outdated` services.
    fn start_others(
        &self,
        service: &Service,
        skips_dependencies: bool,
        outdated: &BTreeSet<String>,
        images: &mut Images,
    ) -> anyhow::Result<()> {
        let dependencies = Vec::from_iter(service.depends_on.keys().filter(|_| !skips_dependencies).cloned());
        let mut options = Up { services: dependencies.clone(), skips_dependencies, ..Up::default() };
        if let Some(group) = group_of(self.project, self.service).filter(|_| needs_its_vm(service)) {
            let listed = step(async { self.stack().await?.list_vms(&group.services).await })?;
            if listed.iter().all(|other| other.service != self.service) {
                options
                    .services
                    .extend(listed.into_iter().filter(|it| it.state == State::Running).map(|it| it.service));
            }
        }
        if options.services.is_empty() {
            return Ok(());
        }
        let targets = Targets::new(self.project, self.arbiter.is_none(), &options, images)?;
        let purpose = Purpose::Run { dependencies: dependencies.clone(), postponed: outdated.clone() };
        step(async {
            let stack = self.stack().await?;
            up::for_command(&stack, targets, &purpose).await?;
            stack.await_dependencies(service, &dependencies).await
        })
    }

    /// For a service in Docker: starts its dependencies, and fails if lockstep has newer data of it.
    pub fn prepare_for_docker(&self, skips_dependencies: bool, images: &mut Images) -> anyhow::Result<()> {
        check_none_leaves(&step(async { self.stack().await?.leaving(&[self.service.into()]).await })?)?;
        self.start_others(&self.project.whole().services[self.service], skips_dependencies, &BTreeSet::new(), images)
    }

    /// The place of the service's files. `written`: the path that the copy changes there.
    pub fn copy(&self, written: Option<&Path>, images: &mut Images) -> anyhow::Result<Place> {
        let (place, runs) = step(async {
            let stack = self.stack().await?;
            let listed = stack.list_vms(&[self.service.into()]).await?;
            Ok((self.in_its_vm(&stack)?, listed.iter().any(|it| matches!(it.state, State::Running | State::Paused))))
        })?;
        let place = match place {
            Some(place) if runs => return Ok(Place { is_new: false, ..place }),
            place => place,
        };
        let mut own = self.definition().context("a service that is stopped is found by the project's files")?.clone();
        let existing = step(async {
            let stack = self.stack().await?;
            let known = Known::read(lockstep_arbiter::catalogue::open(stack.arbiter())?).await?;
            let existing = BTreeSet::from_iter(known.newest().catalogue.volumes.keys().cloned());
            if let Err(error) = stack.vm_of(self.service) {
                let named = own.volumes.iter().map(|mount| self.project.volumes[&mount.volume].name.clone());
                let named = named.chain(own.files.iter().filter_map(|file| file.volume.clone()));
                ensure!(
                    named.chain(image_volumes::of_image(self.project, &own)?).any(|it| existing.contains(&it)),
                    error
                );
                self.leave_out_taken_volumes(&stack, &mut own)?;
            }
            Ok(existing)
        })?;
        if let Some(path) = written.map(|path| PathBuf::from_iter(Path::new("/").join(path).components())) {
            let is_kept = self.is_in_volume(&own, &path, &existing)?
                && !path.components().any(|part| part == Component::ParentDir);
            ensure!(is_kept, "`{}` does not run, so only its `volumes` can take files", self.service);
        } else {
            note!("`{}` does not run: outside of its volumes, it has only the files of its image", self.service);
        }
        if let Some(place) = place {
            return Ok(place);
        }
        (own.networks, own.ports) = Default::default();
        images.policy = Some(PullPolicy::Missing);
        provide_images(self.project, self.arbiter, images)?;
        Ok(self.boot(own, true, images)?.0)
    }

    /// Takes the mounts from `own` whose volumes a running VM has, so that the others can be reached.
    fn leave_out_taken_volumes(&self, stack: &Stack<'_>, own: &mut Service) -> anyhow::Result<()> {
        for (vm, state) in stack.managed.view()?.vms.iter().filter(|(_, state)| !state.stays_down()) {
            let taken = BTreeSet::from_iter(state.spec.iter().flat_map(|spec| spec.is.volumes()));
            for mount in own.volumes.extract_if(.., |mount| taken.contains(&self.project.volumes[&mount.volume].name)) {
                note!("warning: {} is left out, because `{vm}` has its volume: name a service there", mount.target);
            }
            for file in own.files.extract_if(.., |file| file.volume.as_ref().is_some_and(|it| taken.contains(it))) {
                note!("warning: {} is left out, because `{vm}` has its volume: name a service there", file.target);
            }
            for from in own.volumes_from.extract_if(.., |from| stack.vm_of(&from.service).is_ok_and(|its| its == *vm)) {
                note!("warning: the volumes of `{}` are left out, because `{vm}` has them", from.service);
            }
        }
        Ok(())
    }

    /// Whether a volume keeps this path of a service. One for an image counts only if it is among the `existing`.
    fn is_in_volume(&self, own: &Service, path: &Path, existing: &BTreeSet<String>) -> anyhow::Result<bool> {
        for service in self.project_of(own.clone()).services.values() {
            let of_image = image_volumes::of_image(self.project, service)?;
            let mut names =
                path.ancestors().map(|above| self.project.anonymous_volume(&service.name, &above.to_string_lossy()));
            if service.volumes.iter().any(|mount| path.starts_with(&mount.target))
                || service.kept_files().any(|file| path == Path::new(file.target))
                || names.any(|name| of_image.contains(&name) && existing.contains(&name))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A project whose only VM is a pod for `own`, and for the services from which that has volumes.
    fn project_of(&self, mut own: Service) -> Project {
        own.container_name = Some(self.vm.clone());
        let (mut project, mut group, mut ahead) = (self.project.clone(), Group::default(), vec![own]);
        project.services.clear();
        while let Some(mut member) = ahead.pop() {
            if group.services.contains(&member.name) {
                continue;
            }
            for from in &member.volumes_from {
                let mut other = self.project.services[&from.service].clone();
                (other.networks, other.ports, other.container_name) = Default::default();
                other.memory_bytes = Some(LEAST_MIB << 20);
                ahead.push(other);
            }
            member.depends_on.retain(|name, _| member.volumes_from.iter().any(|from| from.service == *name));
            member.depends_on.values_mut().for_each(|dependency| dependency.condition = Condition::Started);
            (member.protection.vm, member.protection.avoid, member.network_of) = Default::default();
            member.restart = Restart::No;
            // The address stays with the service's own VM.
            (member.address, member.opens_all_ports) = Default::default();
            group.services.push(member.name.clone());
            project.services.insert(member.name.clone(), member);
        }
        project.groups = vec![group];
        project
    }

    /// Boots that pod. If it `has_image_volumes`, it gets the data in the `VOLUME`s of the service's image.
    fn boot(&self, own: Service, has_image_volumes: bool, images: &mut Images) -> anyhow::Result<(Place, Vec<String>)> {
        let (project, options) = (self.project_of(own.clone()), Up::default());
        images.for_one_off(&own.name, self.service);
        let mut targets = Targets::new(&project, self.arbiter.is_none(), &options, images)?;
        let settings = targets.services.iter_mut().find(|settings| settings.service.name == own.name);
        let settings = settings.context("the service has no settings")?;
        if has_image_volumes {
            settings.take_image_volumes_of(self.project, self.service);
        } else {
            *settings = settings.without_image_volumes();
        }
        let words = settings.words_of(&own);
        step(async {
            let stack = self.stack().await?;
            self.check_name(&stack)?;
            let service = ServiceId { project: project.name.clone(), name: self.service.into(), is_one_off: true };
            self.may_have_vm.set(true);
            up::for_command(&stack, targets, &Purpose::OneOff(service, self.id)).await?;
            let (arbiter, vm) = (stack.arbiter().clone(), self.vm.clone());
            for ports in stack.managed.specified(&vm)?.0.is.publish {
                note!("`{vm}` publishes {ports}");
            }
            Ok((Place { arbiter, vm, container: Some(own.name), is_new: true }, words))
        })
    }

    /// Does `work` while a pod runs that has only this volume of the service. The caller has the project's `lock`.
    pub(crate) async fn with_volume<T>(
        &self,
        stack: &Stack<'_>,
        lock: &ProjectLock,
        volume: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let mut own = self.definition()?.clone();
        own.volumes.retain(|mount| self.project.volumes[&mount.volume].name == volume);
        (own.networks, own.ports, own.files, own.volumes_from, own.docker_sockets) = Default::default();
        let (project, options) = (self.project_of(own), Up::default());
        let mut images = Images::open(|_, name| bail!("{name} has not been pulled"))?;
        (images.policy, images.builds) = (Some(PullPolicy::Missing), Some(false));
        images.for_project(self.project);
        let mut targets = Targets::new(&project, stack.lone.is_some(), &options, &mut images)?;
        targets.services.iter_mut().for_each(|settings| *settings = settings.without_image_volumes());
        let service = ServiceId { project: project.name.clone(), name: self.service.into(), is_one_off: true };
        let boot = async {
            let stack = stack.for_project(stack.project);
            let seen = observe(&stack, &targets.scope(), Intent::Start).await?;
            let surveyed = targets.survey(&stack, &seen, &Purpose::OneOff(service, self.id), None).await?;
            let mut applier = Applier::new(&stack, lock);
            applier.up = Some(&surveyed);
            applier.apply(&lockstep_plan::one_off(&project, &seen, &surveyed.wanted)?).await?;
            stack.managed.renewed().await
        };
        let result = match Box::pin(boot).await {
            Ok(()) => work.await,
            Err(error) => Err(error),
        };
        stack.managed.renewed().await?;
        if self.owns_vm(stack)? == Some(true) {
            stack.remove(&self.vm, GRACE).await?;
        }
        result
    }

    /// Removes its own VM, if it has one.
    pub fn end(self) -> anyhow::Result<()> {
        if !self.may_have_vm.get() {
            return Ok(());
        }
        runtime()?.block_on(async {
            let stack = self.stack().await.with_context(|| format!("the VM `{}` may be left behind", self.vm))?;
            if self.owns_vm(&stack)? != Some(true) {
                return Ok(());
            }
            let removed = stack.remove(&self.vm, GRACE).await;
            removed.with_context(|| format!("`{}` is left behind: {}", self.vm, stack.command("rm --force", &self.vm)))
        })
    }
}
