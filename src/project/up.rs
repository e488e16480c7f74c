//! Creates, changes and starts services. Each step begins with the cluster's state, so a command that was interrupted
//! can be repeated.

mod in_docker;
pub mod one_off;
mod readiness;
pub(super) mod rehearsal;
mod stored;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::files::{self, ServiceImage};
use lockstep_backup::safeguard::Safeguard;
use lockstep_backup::schedules;
use lockstep_backup::schedules::Omitted;
use lockstep_cluster::records::table::stop_timeouts;
use lockstep_cluster::state::Vm;
use lockstep_cluster::state::writer::Written;
use lockstep_compose::{Condition, Project, Service};
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::Mode;
use lockstep_operations::update::update;
use lockstep_operations::{lone, networks, volumes};
use lockstep_service::images::Images;
use lockstep_service::names::group_of;
use lockstep_service::settings::Settings;
use lockstep_service::settings::check::check;
use lockstep_spec::mounts::NamedVolume;
use lockstep_store::catalogue::Known;

use self::in_docker::InDocker;
use super::data_choice::DataChoice;
use super::engines::selection::Selection;
use super::listing::{Listed, State};
use super::notices::Notices;
use super::pod_update::{self, Pod};
use super::start::awaited;
use super::{Progress, Stack, services_of, together, with_progress};

/// The options of `up`.
#[derive(Clone, Debug, Default)]
pub struct Up {
    /// The services. Empty: all.
    pub services: Vec<String>,
    /// Whether their dependencies are left alone.
    pub skips_dependencies: bool,
    /// Whether running services boot again although nothing has changed, or not even if something has.
    pub recreates: Option<bool>,
    /// Whether services are only created.
    pub skips_start: bool,
    /// Whether the VMs of services that the files no longer have are removed.
    pub removes_orphans: bool,
    /// How long a program may take to end, in place of `stop_grace_period`.
    pub grace: Option<Duration>,
    /// Whether the anonymous volumes of the named services are deleted, so that they start from their images again.
    pub renews_anonymous_volumes: bool,
    /// How long a service waits for each of its dependencies.
    pub timeout: Option<Duration>,
    /// Where the data of directories come from, if that is in doubt.
    pub data_from: Vec<DataChoice>,
    /// Whether the schedule of snapshots stays as it is.
    pub keeps_schedule: bool,
    /// Whether the cluster gets the project's files.
    pub stores_files: bool,
    /// Whether it does although the folder is behind those that it has.
    pub replaces_files: bool,
    /// Whether new images boot without a snapshot of the project.
    pub skips_snapshot: bool,
    /// Whether the command prints the new ones among the project's `notices`. Otherwise the caller has printed them
    /// all.
    pub prints_file_notices: bool,
    /// Whether the caller judges the services' exit statuses.
    pub expects_exits: bool,
}

/// An `up` whose images are on this computer.
pub struct Plan<'a> {
    project: &'a Project,
    arbiter: Option<&'a ArbiterUri>,
    options: &'a Up,
    /// In the order of their starts. All services of their VMs are among them.
    services: Vec<Settings<'a>>,
    /// The names of those that it starts.
    wanted: Vec<String>,
    in_docker: InDocker,
    /// The settings of the VMs whose services are containers.
    pods: Vec<Settings<'a>>,
    /// The pods that keep their present settings.
    spared: BTreeSet<String>,
    /// The services that a later `up` updates, after the command of `run` for which this one starts dependencies.
    postponed: BTreeSet<String>,
    /// The volumes that a move from Docker brings. `None`: there is no such move.
    arriving: Option<BTreeSet<String>>,
    /// The networks that it links.
    arriving_networks: BTreeSet<String>,
}

/// The services that have booted in the course of a command.
type Booted = RefCell<BTreeSet<String>>;

fn boot_of(vm: &Vm) -> Option<(bool, Option<u64>)> {
    vm.placement.as_ref().map(|placement| (placement.is.ended.is_some(), placement.is.boot))
}

/// The `wanted` services and those that share their VMs, in the order of their starts.
fn with_companions<'a>(project: &'a Project, wanted: &[String]) -> anyhow::Result<Vec<&'a Service>> {
    let companions = wanted.iter().filter_map(|name| group_of(project, name)).flat_map(|group| &group.services);
    let planned = BTreeSet::from_iter(wanted.iter().chain(companions));
    // A pod's record has its containers in this order, which must not depend on the services that are named.
    let mut order = project.start_order(&[], true)?;
    order.retain(|service| planned.contains(&service.name));
    Ok(order)
}

/// The names of a service's anonymous volumes, with those for its image.
fn anonymous_volumes(project: &Project, service: &Service, of_image: &[NamedVolume]) -> Vec<String> {
    let used = service.volumes.iter().map(|used| &project.volumes[&used.volume]);
    let written = used.filter(|volume| volume.is_anonymous).map(|volume| &volume.name);
    // The files may have given an anonymous volume's name to another.
    let is_own = |name: &&String| !project.volumes.values().any(|it| !it.is_anonymous && it.name == **name);
    written.chain(of_image.iter().map(|volume| &volume.name)).filter(is_own).cloned().collect()
}

impl<'a> Plan<'a> {
    /// Gets the images, and checks all that does not depend on the cluster.
    pub fn new(
        project: &'a Project,
        arbiter: Option<&'a ArbiterUri>,
        options: &'a Up,
        images: &mut Images,
    ) -> anyhow::Result<Self> {
        let selection = Selection::of(project, &options.services, !options.skips_dependencies)?;
        ensure!(
            selection.all().next().is_some(),
            "the project `{}` has no service that is enabled (--profile)",
            project.name
        );
        let (wanted, in_docker) = (selection.protected, InDocker::new(selection.in_docker, images));
        let order = with_companions(project, &wanted)?;
        check(project, order.iter().copied())?;
        images.for_project(project);
        // One service may use the image that another builds.
        for service in order.iter().filter(|service| service.build.is_some()) {
            images.get(service).with_context(|| format!("service `{}`", service.name))?;
        }
        let services = order.into_iter().map(|service| {
            Settings::of(project, service, images, arbiter.is_none())
                .with_context(|| format!("service `{}`", service.name))
        });
        let services: Vec<Settings> = services.collect::<anyhow::Result<_>>()?;
        for settings in &services {
            let name = &settings.service.name;
            let is_awaited = |other: &&Settings| {
                other.service.depends_on.get(name).is_some_and(|dependency| dependency.condition == Condition::Healthy)
            };
            if let Some(other) = services.iter().find(is_awaited).filter(|_| !settings.has_health_check) {
                bail!("`{}` waits until `{name}` is healthy, but that has no healthcheck", other.service.name);
            }
        }
        let (pods, spared, postponed, arriving, arriving_networks) = Default::default();
        Ok(Plan {
            project,
            arbiter,
            options,
            services,
            wanted,
            in_docker,
            pods,
            spared,
            postponed,
            arriving,
            arriving_networks,
        })
    }

    /// The names of the services that it starts.
    pub fn services(&self) -> Vec<String> {
        let is_started = |name: &String| self.wanted.contains(name) || self.in_docker.services.contains(name);
        let order = self.project.whole().start_order(&self.options.services, !self.options.skips_dependencies);
        order.into_iter().flatten().map(|service| service.name.clone()).filter(is_started).collect()
    }

    /// The settings of its VMs.
    fn vms(&self) -> impl Iterator<Item = &Settings<'a>> {
        self.services.iter().filter(|settings| !settings.is_container()).chain(&self.pods)
    }

    /// The services that a VM is to have.
    fn members(&self, vm: &str) -> impl Iterator<Item = &String> {
        self.services.iter().filter(move |settings| settings.vm == vm).map(|settings| &settings.service.name)
    }

    /// Whether the command asks for a new start of this service, although nothing may have changed.
    fn is_recreated(&self, service: &String) -> bool {
        let is_named = self.options.services.is_empty() || self.options.services.contains(service);
        is_named && self.options.recreates == Some(true)
    }

    /// Carries it out.
    pub async fn run(&mut self) -> anyhow::Result<Stack<'a>> {
        let mut stack = Stack::open(self.project, self.arbiter).await?;
        stack.timeout = self.options.timeout.filter(|timeout| !timeout.is_zero());
        stack.expects_exits = self.options.expects_exits;
        if self.arriving.is_none() {
            stack.settle_move().await?;
        }
        let mut notices = Notices::load(&stack).await?;
        for warning in self.project.warnings.iter().filter(|_| self.options.prints_file_notices) {
            if self.project.notices.get(warning).is_some_and(|key| notices.is_new(key)) {
                note!("warning: {warning}");
            }
        }
        if stack.lone.is_some() {
            notices.print("this machine is in no cluster, so the services are unprotected (lockstep cluster init)");
            lone::remember(&self.project.name)?;
        } else if lone::knows(&self.project.name) {
            note!(
                "warning: `{}` has also run on this machine alone. Those VMs and volumes are not in the cluster: \
                 `lockstep compose --local` reaches them",
                self.project.name
            );
        }
        let files = Box::pin(self.prepare_files(&stack.managed)).await?;
        stack.check_have_arrived(self.services.iter().map(|settings| &settings.service.name)).await?;
        Box::pin(self.check_links(&stack)).await?;
        self.check(&stack).await?;
        self.check_storage(&stack).await?;
        if !self.options.skips_start {
            self.check_ports(&stack).await?;
        }
        let schedule = self.prepare_schedule(&stack).await?;
        let services = Vec::from_iter(self.services.iter().map(|settings| settings.service));
        stack.announce_image_copies(&services, &mut notices).await?;
        self.complete_settings(&stack).await?;
        self.print_notices(&mut notices);
        stack.left_out_by("the scheduled backup").filter(|_| schedule.is_some()).inspect(|text| notices.print(text));
        notices.print_lack_of_restart(&stack, &services)?;
        let old_vms = self.old_vms(&stack)?;
        if let Some(files) = files {
            Box::pin(files.store(&stack.managed)).await?;
        }
        Box::pin(stack.remove_orphan_containers(self.options.removes_orphans, self.options.grace)).await?;
        Box::pin(self.prepare_docker(&stack)).await?;
        stack.safeguard = self.safeguard(&stack).await;
        if !self.has_all_copies() {
            stack.provide_directories(services.iter().copied(), &self.options.data_from, &mut notices).await?;
        }
        stack.lift_limits(&services).await?;
        let displaced = self.remove_old_vms(&stack, &old_vms).await?;
        self.choose_ports(&stack)?;
        if self.options.renews_anonymous_volumes {
            self.delete_anonymous_volumes(&stack).await?;
        }
        if self.options.recreates != Some(false) {
            self.release_ports(&stack).await?;
        }
        self.record_stop_timeouts(&stack).await?;
        let created = self.create(&stack).await?;

        let changes = self.options.recreates != Some(false);
        let is_current = |it: &&Settings| created.contains(&it.vm) || changes && self.options.skips_start;
        stack.update_listings(&Vec::from_iter(self.services.iter().filter(is_current))).await?;
        if self.options.skips_start {
            Box::pin(self.update_containers(&stack, &self.in_docker.services)).await?;
            self.store_schedule(&stack, schedule).await?;
            self.finish(&stack, notices).await;
            return Ok(stack);
        }
        let displaced_to = |vm: &String| Vec::from_iter(self.members(vm).filter(|it| displaced.contains(it)).cloned());
        let pods = Vec::from_iter(self.pods.iter().map(|pod| Pod::new(pod, displaced_to(&pod.vm))));
        let started = self.start_all(&stack, &pods, &created).await;
        for pod in pods.iter().filter(|_| started.is_err()) {
            pod.recover(&stack, &self.services, self.options.grace).await.unwrap_or_else(|error| note!("{error:#}"));
        }
        // The other services need their scheduled backups even if one has failed.
        started.and(self.store_schedule(&stack, schedule).await)?;
        if let Some(safeguard) = stack.safeguard.take() {
            safeguard.succeed(self.options.services.is_empty()).await;
        }
        together(self.vms().map(|settings| stack.check_ports_are_open(&settings.vm))).await?;
        self.finish(&stack, notices).await;
        Ok(stack)
    }

    /// Reads what the cluster is to get of the project's files. Fails if the folder is behind those that it has.
    async fn prepare_files(&self, managed: &Managed) -> anyhow::Result<Option<files::Update>> {
        if !self.options.stores_files {
            return Ok(None);
        }
        let images = self.services.iter().map(|it| (it.service, it.image()));
        let images = Vec::from_iter(images.map(|(service, (image, file))| ServiceImage { service, image, file }));
        files::Update::prepare(managed, self.project, &images, self.options.replaces_files).await.map(Some)
    }

    fn print_notices(&self, notices: &mut Notices) {
        self.services.iter().chain(&self.pods).flat_map(|it| &it.notices).for_each(|text| notices.print(text));
    }

    /// Only after a success, because a notice may explain a failure. An error here does not undo that success.
    async fn finish(&self, stack: &Stack<'_>, notices: Notices) {
        let stored = notices.store(stack, self.options.services.is_empty()).await;
        let stored = stored.and(Box::pin(self.finish_links(stack)).await);
        stored.and(stack.warn_of_hidden_labels().await).unwrap_or_else(|error| note!("warning: {error:#}"));
    }

    async fn safeguard(&self, stack: &Stack<'_>) -> Option<Safeguard> {
        let mut safeguard = stack.begin_safeguard(!self.options.skips_snapshot).await?;
        safeguard.changes_several = self.vms().count() > 1 && !self.options.skips_start;
        safeguard.applies_files = !self.options.keeps_schedule;
        safeguard.postponed.clone_from(&self.postponed);
        // Other commands leave an update pending under the names of its VMs.
        let starts = self.wanted.iter().cloned().chain(self.vms().map(|settings| settings.vm.clone()));
        Some(if self.options.skips_start { safeguard } else { safeguard.starting(starts) })
    }

    async fn prepare_schedule(&self, stack: &Stack<'_>) -> anyhow::Result<Option<schedules::Change>> {
        let Some(settings) = self.project.snapshots.as_ref().filter(|_| !self.options.keeps_schedule) else {
            return Ok(None);
        };
        let sessions = &stack.managed.writer.sessions;
        let change = schedules::Change::prepare(sessions, stack.owner(), settings, Omitted::Default).await;
        let mut change = change.context("x-lockstep.snapshots")?;
        change.schedule.volumes = self.project.volumes.values().map(|volume| volume.name.clone()).collect();
        Ok(Some(change))
    }

    async fn store_schedule(&self, stack: &Stack<'_>, change: Option<schedules::Change>) -> anyhow::Result<()> {
        match change {
            Some(change) => change.store(&stack.managed.writer.sessions).await,
            None if self.options.keeps_schedule => Ok(()),
            None => schedules::remove(&stack.managed.writer.sessions, &stack.owner()).await,
        }
    }

    async fn start_all(&self, stack: &Stack<'_>, pods: &[Pod<'_>], created: &BTreeSet<String>) -> anyhow::Result<()> {
        let (booted, names) = (Booted::default(), Vec::from_iter(self.services.iter().map(|it| &it.service.name)));
        let (started, progress) = (Booted::default(), Progress::default());
        let in_vms = with_progress(self.project, &names, &progress, async |index| {
            let (settings, is_new) = (&self.services[index], created.contains(&self.services[index].vm));
            let own = std::slice::from_ref(names[index]);
            if !self.await_turn(own, &progress).await? {
                return Ok(false);
            }
            stack.await_other_engine(own, &self.in_docker.services).await?;
            if let Some(pod) = pods.iter().find(|pod| pod.settings.vm == settings.vm) {
                self.start_in_pod(stack, pod, settings.service, is_new, &booted).await?;
            } else {
                stack.await_dependencies(settings.service, &self.wanted).await?;
                self.start(stack, settings, is_new, &booted).await?;
            }
            started.borrow_mut().insert(settings.service.name.clone());
            Ok(true)
        });
        let (result, in_docker) = tokio::join!(in_vms, Box::pin(self.start_containers(stack, &progress, &booted)));
        let result = together([result, in_docker].map(std::future::ready)).await;
        // A VM that has gone back to its old version keeps its old labels.
        let is_updated = |it: &&Settings| {
            self.options.recreates != Some(false) && self.members(&it.vm).all(|name| started.borrow().contains(name))
        };
        let updated = Vec::from_iter(self.services.iter().filter(is_updated));
        result.and(stack.update_listings(&updated).await)
    }

    /// A service that is not wanted starts only if it ran until a change booted its pod.
    async fn start_in_pod(
        &self,
        stack: &Stack<'_>,
        pod: &Pod<'_>,
        service: &Service,
        is_new: bool,
        booted: &Booted,
    ) -> anyhow::Result<()> {
        let (name, is_wanted) = (&service.name, self.wanted.contains(&service.name));
        let started = Vec::from_iter(self.wanted.iter().chain(&*booted.borrow()).cloned());
        if is_wanted {
            stack.await_dependencies(service, &started).await?;
        }
        let changes = !is_new && self.options.recreates != Some(false) && !self.spared.contains(&pod.settings.vm);
        pod.prepare(stack, changes, self.options.grace).await?;
        if !is_wanted {
            if !pod.has_interrupted(name) {
                return Ok(());
            }
            stack.await_dependencies(service, &started).await?;
        }
        let follows = service.depends_on.iter().any(|(other, it)| it.restarts && booted.borrow().contains(other));
        let restarts = self.is_recreated(name) || (follows && self.options.recreates != Some(false));
        if pod.start(stack, name, restarts.then(|| stack.grace(name, self.options.grace))).await? {
            booted.borrow_mut().insert(name.clone());
        }
        Ok(())
    }

    /// Refuses names that other VMs have, and external networks and volumes that are missing.
    async fn check(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let view = stack.managed.view()?;
        for Settings { service, vm, .. } in &self.services {
            let is_foreign = |other: &Vm| services_of(self.project, other).is_empty();
            ensure!(
                !view.vms.get(vm).is_some_and(is_foreign),
                "there is a VM `{vm}` already, which is not of this project: remove it (lockstep rm), or give `{}` \
                 another container_name",
                service.name
            );
        }
        let services = self.services.iter().map(|settings| settings.service);
        let linked = self.in_docker.networks.union(&self.arriving_networks).cloned().collect();
        stack.check_externals(services, self.arriving.as_ref(), &linked).await
    }

    async fn check_ports(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let ports = self.services.iter().map(|it| (it.service, it.fixed_ports().collect()));
        together(ports.map(|(it, ports)| stack.check_ports_are_free(&it.name, ports, it.address.clone()))).await
    }

    /// Deletes those of the named services, after their VMs.
    async fn delete_anonymous_volumes(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let (mut vms, mut volumes) = (BTreeSet::new(), BTreeSet::new());
        let is_named = |name| self.options.services.is_empty() || self.options.services.contains(name);
        for Settings { service, vm, image_volumes, .. } in self.services.iter().filter(|it| is_named(&it.service.name))
        {
            for name in anonymous_volumes(self.project, service, image_volumes) {
                vms.insert(vm);
                volumes.insert(name);
            }
        }
        let listed = stack.list_vms(&[]).await?;
        let members = |vm: &String| Vec::from_iter(listed.iter().filter(|member| member.name == *vm));
        for Listed { name, service, state, .. } in vms.iter().flat_map(|vm| members(vm)) {
            let comes_back = self.wanted.contains(service) || matches!(state, State::Created | State::Exited);
            ensure!(comes_back, "new volumes need a boot of `{name}`, so `up` must name `{service}` too");
        }
        for vm in vms {
            if let Some(grace) = members(vm).iter().map(|it| stack.grace(&it.service, self.options.grace)).max() {
                stack.remove(vm, grace).await?;
            }
        }
        stack.delete_volumes(&volumes).await?;
        stack.managed.renewed().await
    }

    /// Leaves out the volumes that only images ask for, if the cluster cannot have any.
    async fn check_storage(&mut self, stack: &Stack<'_>) -> anyhow::Result<()> {
        if self.services.iter().all(|settings| settings.image_volumes.is_empty()) {
            return Ok(());
        }
        let known = Known::read(lockstep_arbiter::catalogue::open(stack.arbiter())?).await?;
        for settings in self.services.iter_mut().filter(|_| known.newest().catalogue.nodes.is_empty()) {
            for NamedVolume { directory, .. } in &settings.image_volumes {
                note!(
                    "warning: `{}` has its image's VOLUME {directory} in memory, and loses it when it ends: a volume \
                     needs storage nodes (lockstep agent --store)",
                    settings.service.name
                );
            }
            *settings = settings.without_image_volumes();
        }
        Ok(())
    }

    /// Joins the services that share VMs, and leaves out what release 0.4 has ignored for the others.
    async fn complete_settings(&mut self, stack: &Stack<'_>) -> anyhow::Result<()> {
        lockstep_service::settings::host_names::keep(&stack.managed, self.project, &mut self.services).await?;
        for index in 0..self.services.len() {
            let (is_recreated, settings) =
                (self.is_recreated(&self.services[index].service.name), &mut self.services[index]);
            if !settings.is_container() {
                Box::pin(settings.take_seeds_of_0_7(stack.project, &stack.managed)).await?;
                settings.keep_behaviour_of_0_4(stack.project, &stack.managed, is_recreated).await?;
                Box::pin(settings.drop_seeds_at_boot(&stack.managed, is_recreated)).await?;
                let Service { address, docker_sockets, host_aliases, .. } = settings.service;
                if address.is_some() || !docker_sockets.is_empty() || !host_aliases.is_empty() {
                    settings.request(Mode::Create)?.check_releases(&stack.managed)?;
                }
            }
        }
        self.pods.clear();
        for vm in BTreeSet::from_iter(self.services.iter().filter(|it| it.is_container()).map(|it| &it.vm)) {
            let members = Vec::from_iter(self.services.iter().filter(|member| member.vm == *vm));
            let mut settings = Settings::of_pod(self.project, &members)?;
            let is_recreated = members.iter().all(|it| self.is_recreated(&it.service.name));
            settings.defer_memory_keys(&stack.managed, is_recreated)?;
            Box::pin(settings.take_seeds_of_0_7(stack.project, &stack.managed)).await?;
            Box::pin(settings.drop_seeds_at_boot(&stack.managed, is_recreated)).await?;
            settings.request(Mode::Create)?.check_releases(&stack.managed)?;
            let notice = pod_update::notice(self.project, &settings);
            settings.notices.extend(notice);
            self.pods.push(settings);
        }
        Ok(())
    }

    /// Refuses the options with which a VM cannot get other services, or give its own to another.
    fn check_regrouping(&self, stack: &Stack<'_>, vm: &str) -> anyhow::Result<()> {
        let why = format!("services join or leave the VM `{vm}`");
        ensure!(self.options.recreates != Some(false), "--no-recreate: {why}. Leave the option out");
        ensure!(
            !self.options.skips_start || stack.state_of(vm)?.stays_down(),
            "--no-start: {why}, which runs. Leave the option out, or stop its services"
        );
        Ok(())
    }

    /// The VMs that a service leaves, and those of orphans if they are to go, each with its services.
    fn old_vms(&self, stack: &Stack<'_>) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
        let (mut old, mut gone) = (BTreeMap::<String, Vec<String>>::new(), BTreeMap::new());
        stack.vms(&[])?.into_iter().for_each(|(vm, service)| old.entry(vm).or_default().push(service));
        let next_vm = |service: &String| self.services.iter().find(|it| it.service.name == *service).map(|it| &it.vm);
        for (vm, services) in &old {
            let leaving = services.iter().find(|service| next_vm(service).is_some_and(|next| next != vm));
            let is_taken_over = self.services.iter().any(|it| it.vm == *vm);
            let is_orphan = |service: &String| stack.is_removed_orphan(vm, service, self.options.removes_orphans);
            let is_grouped = |service: &String| services.len() > 1 || group_of(self.project, service).is_some();
            if leaving.into_iter().chain(self.members(vm).filter(|it| !services.contains(it))).any(is_grouped) {
                self.check_regrouping(stack, vm)?;
            }
            // It would be left without a VM.
            let forgotten = services.iter().find(|service| next_vm(service).is_none() && !stack.is_left_out(service));
            match forgotten {
                Some(other) if services.len() > 1 && (leaving.is_some() || is_taken_over) => {
                    bail!("`{other}` no longer shares the VM `{vm}` with the same services, so `up` must name it too")
                }
                _ if leaving.is_some() || (!is_taken_over && services.iter().all(is_orphan)) => {
                    gone.insert(vm.clone(), services.clone());
                }
                _ => {}
            }
            if services.len() > 1 && (leaving.is_some() || is_taken_over) && self.options.recreates != Some(false) {
                for service in services.iter().filter(|service| stack.is_left_out(service)) {
                    note!("warning: `{service}` is removed from `{vm}`, because the files and profiles leave it out");
                }
            }
        }
        Ok(gone)
    }

    /// Removes those. Returns the services that ran there, and that the command would not start by itself.
    async fn remove_old_vms(
        &self,
        stack: &Stack<'_>,
        gone: &BTreeMap<String, Vec<String>>,
    ) -> anyhow::Result<Vec<String>> {
        let mut displaced = Vec::from_iter(gone.values().flatten().filter(|it| !self.wanted.contains(it)).cloned());
        if !displaced.is_empty() {
            let stopped = stack.stopped_in_vms(&displaced).await?;
            displaced.retain(|service| !stopped.contains(service));
        }
        for vm in stack.one_offs(&[])?.iter().filter(|_| self.options.removes_orphans) {
            stack.remove(vm, self.options.grace.unwrap_or(GRACE)).await?;
        }
        for (vm, services) in gone {
            let grace = services.iter().map(|service| stack.grace(service, self.options.grace)).max();
            stack.remove(vm, grace.unwrap_or_default()).await?;
        }
        stack.managed.renewed().await.map(|()| displaced)
    }

    fn choose_ports(&mut self, stack: &Stack) -> anyhow::Result<()> {
        let view = stack.managed.view()?;
        let ports_of = |vm: &Vm| Vec::from_iter(vm.spec.iter().flat_map(|spec| spec.is.publish.clone()));
        let fixed = self.services.iter().flat_map(Settings::fixed_ports);
        let mut taken: Vec<Ports> = view.vms.values().flat_map(ports_of).chain(fixed).collect();
        for settings in &mut self.services {
            settings.choose_ports(&view.vms.get(&settings.vm).map(ports_of).unwrap_or_default(), &mut taken)?;
        }
        self.pods.iter_mut().for_each(|pod| pod.take_ports(&self.services));
        Ok(())
    }

    /// Takes ports from the VMs that had them, if they move to other services.
    async fn release_ports(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        for Settings { vm, .. } in &self.services {
            let others = || self.services.iter().filter(|other| other.vm != *vm).flat_map(Settings::fixed_ports);
            let moves = |own: &Ports| others().any(|other| other.collides_with(own));
            let release = async |managed: &Managed| {
                let spec = managed.view()?.vms.get(vm).and_then(|vm| vm.spec.clone());
                let Some(mut spec) = spec.filter(|spec| spec.is.publish.iter().any(moves)) else {
                    return Ok(Written::Done);
                };
                spec.is.publish.retain(|ports| !moves(ports));
                let written = managed.writer.specify(vm, (&spec.is, Some(spec.version)), None).await?;
                managed.renewed().await.map(|()| written)
            };
            stack.managed.write(release).await?;
        }
        Ok(())
    }

    /// Tells the hosts how long each VM may take to end at a shutdown. Its services may end one after the other.
    async fn record_stop_timeouts(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let record = |all: &mut BTreeMap<String, u64>| {
            for Settings { vm, .. } in self.vms() {
                let graces = self.members(vm).map(|service| stack.grace(service, None));
                match graces.fold(Duration::ZERO, Duration::saturating_add) {
                    GRACE => all.remove(vm),
                    sum => all.insert(vm.clone(), sum.as_millis().try_into().unwrap_or(u64::MAX)),
                };
            }
        };
        stop_timeouts(&stack.managed.writer.sessions).change(record).await
    }

    /// Creates the networks and the missing VMs, and returns those. So every name resolves before any service starts.
    async fn create(&self, stack: &Stack<'_>) -> anyhow::Result<BTreeSet<String>> {
        for name in BTreeSet::from_iter(self.services.iter().flat_map(Settings::networks)) {
            if networks::create(&stack.managed, name).await? {
                print(&format!("network {name}: created\n"))?;
            }
        }
        let (mut created, mut new_volumes) = (BTreeSet::new(), Vec::new());
        for settings in self.vms() {
            let is_new = !stack.managed.view()?.vms.contains_key(&settings.vm);
            if is_new || (self.options.skips_start && self.options.recreates != Some(false)) {
                let request = settings.request(if is_new { Mode::Create } else { Mode::NextBoot })?;
                let request = request.guarded_by(stack.safeguard.as_ref());
                let written = stack.managed.write(async |managed| request.write(managed).await).await;
                written.with_context(|| format!("service `{}`", settings.service.name))?;
                new_volumes.extend(request.new_volumes());
                stack.managed.renewed().await?;
            }
            if is_new {
                print(&format!("{}: created\n", settings.vm))?;
                created.insert(settings.vm.clone());
            }
        }
        // The storage nodes work on all of them at once.
        volumes::wait_for_copies(stack.arbiter(), new_volumes).await?;
        Ok(created)
    }

    /// Gives a service's VM its settings, and lets it run.
    async fn start(
        &self,
        stack: &Stack<'_>,
        settings: &Settings<'_>,
        is_new: bool,
        booted: &Booted,
    ) -> anyhow::Result<()> {
        let (vm, service) = (&settings.vm, settings.service);
        let grace = stack.grace(&service.name, self.options.grace);
        stack.settle_loss(vm).await?;
        let before = stack.state_of(vm)?;
        if is_new || self.options.recreates == Some(false) || before.is_lost_for_good() {
            stack.start_vm(vm).await?;
        } else if before.has_ended() {
            let request = settings.request(Mode::BootAnew)?.guarded_by(stack.safeguard.as_ref());
            stack.managed.write(async |managed| request.write(managed).await).await?;
            if let Err(error) = stack.await_boot(vm, &before).await {
                let replaced = |state: &Vm| state.spec.as_ref().map(|spec| spec.is.previous.clone());
                if replaced(&stack.state_of(vm)?) != replaced(&before) {
                    note!("to go back to its earlier settings: {}", stack.command("update --rollback", vm));
                }
                return Err(error);
            }
        } else {
            if !stored::defer_image_volumes(stack, settings, &before).await? {
                let request = settings.request(Mode::Update)?.guarded_by(stack.safeguard.as_ref());
                awaited(update(stack.connect().await?, &request, grace, true).await?)?;
            }
            stack.managed.renewed().await?;
            let now = stack.state_of(vm)?;
            let follows = service.depends_on.iter().any(|(other, it)| it.restarts && booted.borrow().contains(other));
            if boot_of(&now) == boot_of(&before) && (follows || self.is_recreated(&service.name)) {
                stack.restart_vm(vm, grace).await?;
            } else if now.runner().is_none() {
                stack.await_boot(vm, &now).await?;
            }
        }
        if boot_of(&stack.state_of(vm)?) != boot_of(&before) {
            booted.borrow_mut().insert(service.name.clone());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_project::test_project;

    #[test]
    fn a_pod_has_one_order_whichever_services_are_named() {
        // `a` puts `z` before `m`, without being in their VM.
        let project = test_project(
            "services:
  a: {image: x, depends_on: [z]}
  m: {image: x, x-lockstep: {vm: both}}
  z: {image: x, x-lockstep: {vm: both}}",
        );
        for (wanted, expected) in [("amz", "zam"), ("m", "zm"), ("z", "zm")] {
            let order = with_companions(&project, &Vec::from_iter(wanted.chars().map(String::from))).unwrap();
            assert_eq!(String::from_iter(order.iter().map(|service| service.name.as_str())), expected, "{wanted}");
        }
    }

    #[test]
    fn a_declared_volume_with_the_name_of_an_anonymous_one_is_not_renewed() {
        let alone = test_project("services: {a: {image: x}}");
        let [written, declared, of_image, own] = ["/w", "/d", "/i", "/o"].map(|path| alone.anonymous_volume("a", path));
        let project = test_project(&format!(
            "services:
  a: {{image: x, volumes: [/w, /o]}}
  b: {{image: x, volumes: ['one:/1', 'two:/2']}}
volumes:
  one: {{name: {written}}}
  two: {{name: {declared}, external: true}}"
        ));
        let image_volumes = [(&declared, "/d"), (&of_image, "/i")].map(|(name, directory)| NamedVolume {
            name: name.clone(),
            directory: directory.into(),
            read_only: false,
            size: None,
        });
        assert_eq!(anonymous_volumes(&project, &project.services["a"], &image_volumes), [own, of_image]);
    }
}
