//! Turns the services of an `up` into the settings of their VMs, and compares those with what the cluster has.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use lockstep_backup::files::{self, ServiceImage};
use lockstep_backup::schedules::{self, Omitted};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::host_names::{self, HostNames};
use lockstep_cluster::records::listings;
use lockstep_cluster::state::Vm;
use lockstep_compose::{Condition, Group, Project, PullPolicy, Service};
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_operations::lone;
use lockstep_operations::protect::{Mode, Preview, Request, Services};
use lockstep_plan::{Observed, Schedule, Scope, Selection, Up, Wanted, WantedVm, listed, together};
use lockstep_service::images::Images;
use lockstep_service::names::{group_of, vm_name};
use lockstep_service::settings::Settings;
use lockstep_service::settings::check::check;
use lockstep_spec::mounts::NamedVolume;
use lockstep_spec::program::ServiceId;

use super::{links, stored};
use crate::Stack;
use crate::directories::Provision;
use crate::file_volumes::{self, FileVolumes};
use crate::moving::Inbound;
use crate::notices::Notices;

/// For which command services get their settings.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    Up,
    /// A `run` needs these `dependencies`. A later `up` updates the services that are `postponed`.
    Run {
        dependencies: Vec<String>,
        postponed: BTreeSet<String>,
    },
    /// The pod of one `run` or `cp`, whose record has this service and this id.
    OneOff(ServiceId, u32),
}

/// The services of an `up`, whose images are on this computer.
#[derive(Clone)]
pub(crate) struct Targets<'a> {
    pub project: &'a Project,
    pub options: &'a Up,
    /// The services that it starts.
    pub selection: Selection,
    /// In the order of their starts. All services of their VMs are among them.
    pub services: Vec<Settings<'a>>,
    /// The settings of the VMs whose services are containers.
    pub pods: Vec<Settings<'a>>,
    /// Whether Docker Compose is to build images, and when it pulls them.
    pub image_options: (Option<bool>, Option<PullPolicy>),
}

/// Targets that were compared with the cluster: what their plan needs, and what its steps need.
pub(crate) struct Surveyed<'a> {
    pub targets: Targets<'a>,
    pub wanted: Wanted,
    /// By VM.
    pub previews: BTreeMap<String, Preview>,
    pub directories: Provision<'a>,
    pub file_volumes: FileVolumes,
    pub files: Option<files::Update>,
    pub schedule: Option<schedules::Change>,
    pub notices: RefCell<Notices>,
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

/// What it means that services are in this pod.
fn notice_of_sharing(project: &Project, pod: &Settings) -> Option<String> {
    let Group { services, reasons, .. } = group_of(project, &pod.service.name)?;
    let (services, reasons) = (listed(services), reasons.join(", "));
    Some(format!("{services} share the VM `{}`, because of {reasons}. They are not isolated from each other", pod.vm))
}

impl Surveyed<'_> {
    /// The order that gives a VM its settings.
    pub fn request(&self, vm: &str, mode: Mode) -> anyhow::Result<Request<'_>> {
        Ok(self.targets.settings_of(vm)?.request(mode)?.as_previewed(&self.previews[vm]))
    }
}

impl<'a> Targets<'a> {
    /// Gets the images, and checks all that does not depend on the cluster. It blocks.
    pub fn new(project: &'a Project, is_lone: bool, options: &'a Up, images: &mut Images) -> anyhow::Result<Self> {
        let selection = Selection::of(project, &options.services, !options.skips_dependencies)?;
        ensure!(
            selection.all().next().is_some(),
            "the project `{}` has no service that is enabled (--profile)",
            project.name
        );
        let order = with_companions(project, &selection.protected)?;
        check(project, order.iter().copied())?;
        images.for_project(project);
        // One service may use the image that another builds.
        for service in order.iter().filter(|service| service.build.is_some()) {
            images.get(service).with_context(|| format!("service `{}`", service.name))?;
        }
        let services = order.into_iter().map(|service| {
            Settings::of(project, service, images, is_lone).with_context(|| format!("service `{}`", service.name))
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
        let image_options = (images.builds, images.policy);
        Ok(Targets { project, options, selection, services, pods: Vec::new(), image_options })
    }

    /// The services whose state their plan depends on.
    pub fn scope(&self) -> Scope {
        let protected = self.services.iter().map(|settings| settings.service.name.clone());
        let in_docker = self.selection.in_docker.clone();
        Scope { named: protected.chain(in_docker.clone()).collect(), in_docker }
    }

    /// The settings of their VMs.
    pub fn vms(&self) -> impl Iterator<Item = &Settings<'a>> {
        self.services.iter().filter(|settings| !settings.is_container()).chain(&self.pods)
    }

    pub fn settings_of(&self, vm: &str) -> anyhow::Result<&Settings<'a>> {
        self.vms().find(|settings| settings.vm == vm).with_context(|| format!("no service is to have the VM `{vm}`"))
    }

    /// The services that a VM is to have.
    pub fn members(&self, vm: &str) -> impl Iterator<Item = &Settings<'a>> {
        self.services.iter().filter(move |settings| settings.vm == vm)
    }

    /// Completes the settings, and prints the warnings. Fails for what is missing, foreign or in doubt. `inbound` is the
    /// move that comes before the starts.
    pub async fn survey(
        mut self,
        stack: &Stack<'a>,
        seen: &Observed,
        purpose: &Purpose,
        inbound: Option<&Inbound>,
    ) -> anyhow::Result<Surveyed<'a>> {
        // This comes first, because what an unfinished move has left causes other refusals, whose advice is wrong.
        if let (Some(record), None, true) = (&seen.record, inbound, seen.leaving.is_empty()) {
            record.check_finished(&self.project.name)?;
        }
        let (options, mut notices, mut files) = (self.options, Notices::load(stack).await?, None);
        if !matches!(purpose, Purpose::OneOff(..)) {
            self.print_general_notices(stack, purpose, &mut notices);
            files = Some(Box::pin(self.prepare_files(stack)).await?);
        }
        let services = Vec::from_iter(self.services.iter().map(|settings| settings.service));
        let link = Box::pin(links::find(stack, &self.selection.in_docker)).await?;
        let arriving = BTreeSet::from_iter(inbound.iter().flat_map(|inbound| inbound.volumes().into_keys()));
        let linked = link.iter().flat_map(|link| &link.networks).chain(inbound.iter().flat_map(|it| &it.networks));
        stack.check_externals(services.iter().copied(), &arriving, &linked.cloned().collect()).await?;
        self.check_storage(seen);
        Box::pin(file_volumes::drop_if_unsupported(stack, &mut self.services)).await?;
        match inbound {
            Some(inbound) => stack.check_ports_beside(&self.services, &inbound.ports)?,
            None if options.skips_start => {}
            None => self.check_ports(stack).await?,
        }
        let schedule = if matches!(purpose, Purpose::Up) { self.prepare_schedule(stack).await? } else { None };
        stack.announce_image_copies(&services, &mut notices).await?;
        let host_names = inbound.map(|inbound| inbound.host_names()).transpose()?.unwrap_or_default();
        self.complete_settings(stack, purpose, host_names).await?;
        self.services.iter().chain(&self.pods).flat_map(|it| &it.notices).for_each(|text| notices.print(text));
        stack.left_out_by("the scheduled backup").filter(|_| schedule.is_some()).inspect(|text| notices.print(text));
        if !matches!(purpose, Purpose::OneOff(..)) {
            notices.print_lack_of_restart(stack, &services)?;
        }
        let mounted = self.vms().flat_map(Settings::file_volumes).collect();
        let arrives = |service: &str| inbound.is_some_and(|inbound| inbound.part.services.contains_key(service));
        let file_volumes = Box::pin(FileVolumes::observe(stack, &services, &mounted, arrives)).await?;
        let choices = inbound.map_or(&options.data_from, |inbound| &inbound.choices);
        let directories = Box::pin(Provision::survey(stack, (&services, &arriving), choices, &mut notices)).await?;
        let edits = match purpose {
            // Only the container of a `run` has another name. The others are for `cp`, or take the edits themselves.
            Purpose::OneOff(id, _) if self.project.services.contains_key(&id.name) => Default::default(),
            Purpose::Up | Purpose::Run { .. } | Purpose::OneOff(..) => {
                Box::pin(directories.edits(stack, &services)).await?
            }
        };
        self.choose_ports(seen)?;
        let (vms, previews) = Box::pin(self.preview(stack, seen, purpose)).await?;
        let of_service =
            |it: &Settings| (it.service.name.clone(), anonymous_volumes(self.project, it.service, &it.image_volumes));
        let wanted = Wanted {
            selection: self.selection.clone(),
            vms,
            anonymous_volumes: self.services.iter().map(of_service).collect(),
            renames: directories.decisions.renames.clone(),
            copies: directories.copies.clone(),
            edits,
            link,
            files: files.as_ref().map(|update| update.changes().iter().map(ToString::to_string).collect()),
            schedule: match (&schedule, purpose) {
                (Some(change), _) if change.is_stored(&stack.managed.writer.sessions).await? => Schedule::Keep,
                (Some(_), _) => Schedule::Store,
                (None, Purpose::Up) => Schedule::Remove,
                (None, Purpose::Run { .. } | Purpose::OneOff(..)) => Schedule::Keep,
            },
            postponed: if let Purpose::Run { postponed, .. } = purpose { Some(postponed.clone()) } else { None },
        };
        Ok(Surveyed {
            targets: self,
            wanted,
            previews,
            directories,
            file_volumes,
            files,
            schedule,
            notices: notices.into(),
        })
    }

    fn print_general_notices(&self, stack: &Stack<'_>, purpose: &Purpose, notices: &mut Notices) {
        // `run` has printed all of the files' own.
        for warning in self.project.warnings.iter().filter(|_| matches!(purpose, Purpose::Up)) {
            if self.project.notices.get(warning).is_some_and(|key| notices.is_new(key)) {
                note!("warning: {warning}");
            }
        }
        if stack.lone.is_some() {
            notices.print("this machine is in no cluster, so the services are unprotected (lockstep cluster init)");
        } else if lone::knows(&self.project.name) {
            note!(
                "warning: `{}` has also run on this machine alone. Those VMs and volumes are not in the cluster: \
                 `lockstep compose --local` reaches them",
                self.project.name
            );
        }
    }

    /// Reads what the cluster is to get of the project's files. Fails if the folder is behind those that it has.
    async fn prepare_files(&self, stack: &Stack<'_>) -> anyhow::Result<files::Update> {
        let images = self.services.iter().map(|it| (it.service, it.image()));
        let images = Vec::from_iter(images.map(|(service, (image, file))| ServiceImage { service, image, file }));
        files::Update::prepare(&stack.managed, self.project, &images, self.options.replaces_files).await
    }

    async fn prepare_schedule(&self, stack: &Stack<'_>) -> anyhow::Result<Option<schedules::Change>> {
        let Some(settings) = &self.project.snapshots else { return Ok(None) };
        let sessions = &stack.managed.writer.sessions;
        let change = schedules::Change::prepare(sessions, stack.owner(), settings, Omitted::Default).await;
        let mut change = change.context("x-lockstep.snapshots")?;
        change.schedule.volumes = stack.declared_volumes();
        Ok(Some(change))
    }

    async fn check_ports(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let ports = self.services.iter().map(|it| (it.service, it.fixed_ports().collect()));
        together(ports.map(|(it, ports)| stack.check_ports_are_free(&it.name, ports, it.address.clone()))).await
    }

    /// Leaves out the volumes that only images ask for, if the cluster cannot have any.
    fn check_storage(&mut self, seen: &Observed) {
        let is_new = |name: &String| seen.view.vms.get(name).is_none_or(|vm| vm.spec.is_none());
        if seen.catalogue.nodes.is_empty() && self.services.iter().any(|it| is_new(&it.vm)) {
            note!(
                "files outside of volumes must fit into memory, and end with their VM: there are no storage nodes \
                 (lockstep agent --store)"
            );
        }
        for settings in self.services.iter_mut().filter(|_| seen.catalogue.nodes.is_empty()) {
            for NamedVolume { directory, .. } in &settings.image_volumes {
                note!(
                    "warning: `{}` has its image's VOLUME {directory} in memory, and loses it when it ends: a volume \
                     needs storage nodes (lockstep agent --store)",
                    settings.service.name
                );
            }
            *settings = settings.without_image_volumes();
        }
    }

    /// Joins the services that share VMs, and leaves out what release 0.4 has ignored for the others. `arriving`: the
    /// host names that a move brings.
    async fn complete_settings(
        &mut self,
        stack: &Stack<'_>,
        purpose: &Purpose,
        arriving: HostNames,
    ) -> anyhow::Result<()> {
        if let Purpose::OneOff(service, id) = purpose {
            let mut pod = Settings::of_pod(self.project, &Vec::from_iter(&self.services))?;
            pod.make_one_off(service.clone(), *id);
            self.pods.push(pod);
            return Ok(());
        }
        let mut kept = host_names::read(&stack.managed.writer.sessions, &self.project.name).await?;
        kept.extend(arriving);
        self.services.iter_mut().for_each(|settings| settings.keep_host_name(&kept));
        for settings in self.services.iter_mut().filter(|settings| !settings.is_container()) {
            let is_recreated = self.options.is_recreated(&settings.service.name);
            settings.withhold_file_volumes(&stack.managed)?;
            Box::pin(settings.take_seeds_of_0_7(stack.project, &stack.managed)).await?;
            settings.keep_behaviour_of_0_4(stack.project, &stack.managed, is_recreated).await?;
            Box::pin(settings.drop_seeds_at_boot(&stack.managed, is_recreated)).await?;
            Box::pin(settings.grant_file_volumes_at_boot(&stack.managed, is_recreated)).await?;
        }
        for vm in BTreeSet::from_iter(self.services.iter().filter(|it| it.is_container()).map(|it| &it.vm)) {
            let members = Vec::from_iter(self.services.iter().filter(|member| member.vm == *vm));
            let mut settings = Settings::of_pod(self.project, &members)?;
            let is_recreated = members.iter().all(|it| self.options.is_recreated(&it.service.name));
            settings.defer_memory_keys(&stack.managed, is_recreated)?;
            settings.withhold_file_volumes(&stack.managed)?;
            Box::pin(settings.take_seeds_of_0_7(stack.project, &stack.managed)).await?;
            Box::pin(settings.drop_seeds_at_boot(&stack.managed, is_recreated)).await?;
            Box::pin(settings.grant_file_volumes_at_boot(&stack.managed, is_recreated)).await?;
            let notice = notice_of_sharing(self.project, &settings);
            settings.notices.extend(notice);
            self.pods.push(settings);
        }
        let descriptions = Vec::from_iter(self.vms().map(|settings| self.describe(&settings.vm)));
        let vms = self.services.iter_mut().filter(|settings| !settings.is_container()).chain(&mut self.pods);
        vms.zip(descriptions).for_each(|(settings, services)| settings.services = Some(services));
        Ok(())
    }

    /// What decides about the instances of a VM's containers.
    fn describe(&self, vm: &str) -> Services {
        let names = || self.members(vm).map(|member| member.service.name.clone());
        let others = self.project.services.values().filter(|service| vm_name(self.project, service) != vm);
        let foreign = others.flat_map(|service| &service.volumes).map(|used| &self.project.volumes[&used.volume].name);
        Services {
            images: names().zip(self.members(vm).map(|member| member.image().0.digest.to_string())).collect(),
            recreated: names().filter(|name| self.options.is_recreated(name)).collect(),
            foreign_volumes: foreign.cloned().collect(),
        }
    }

    fn choose_ports(&mut self, seen: &Observed) -> anyhow::Result<()> {
        let ports_of = |vm: &Vm| Vec::from_iter(vm.spec.iter().flat_map(|spec| spec.is.publish.clone()));
        let fixed = self.services.iter().flat_map(Settings::fixed_ports);
        let mut taken: Vec<Ports> = seen.view.vms.values().flat_map(ports_of).chain(fixed).collect();
        for settings in &mut self.services {
            settings.choose_ports(&seen.view.vms.get(&settings.vm).map(ports_of).unwrap_or_default(), &mut taken)?;
        }
        self.pods.iter_mut().for_each(|pod| pod.take_ports(&self.services));
        Ok(())
    }

    /// Makes the VMs' images on this computer, and says which specifications they would get.
    async fn preview(
        &self,
        stack: &Stack<'_>,
        seen: &Observed,
        purpose: &Purpose,
    ) -> anyhow::Result<(Vec<WantedVm>, BTreeMap<String, Preview>)> {
        let (rows, mut vms, mut previews) =
            (listings::table(&stack.managed.writer.sessions).read().await?, Vec::new(), BTreeMap::new());
        let spared = match purpose {
            Purpose::Run { dependencies, .. } => self.bystanders(stack, seen, dependencies).await?,
            Purpose::Up | Purpose::OneOff(..) => BTreeSet::new(),
        };
        for settings @ Settings { vm, service, .. } in self.vms() {
            let (state, is_spared) = (seen.view.vms.get(vm), spared.contains(vm));
            let is_updated = self.options.changes_existing() && !self.options.skips_start && !is_spared;
            let mode = match state {
                None => Mode::Create,
                Some(_) if is_updated => Mode::Update,
                Some(_) => Mode::NextBoot,
            };
            let preview = settings.request(mode)?.preview(&stack.managed).await;
            let preview = preview.with_context(|| format!("service `{}`", service.name))?;
            let old = state.and_then(|state| Some(&state.spec.as_ref()?.is));
            let is_alone = preview.wanted.program().containers.is_empty();
            let defers_boot = match old.filter(|_| is_updated && is_alone && state.is_some_and(|it| !seen.is_down(it)))
            {
                Some(old) => stored::defers_image_volumes(&stack.managed, settings, old).await?,
                None => false,
            };
            let listed = Vec::from_iter(self.members(vm).map(|member| member.listing(self.project)));
            vms.push(WantedVm {
                name: vm.clone(),
                services: self.members(vm).map(|member| member.service.name.clone()).collect(),
                spec: preview.wanted.clone(),
                is_spared,
                defers_boot,
                is_listed: rows.get(vm).zip(old).is_some_and(|(row, old)| row.id == old.id && row.services == listed),
            });
            previews.insert(vm.clone(), preview);
        }
        Ok((vms, previews))
    }

    /// The pods that stay unchanged for a `run`. Running services other than its `dependencies` must not get new images
    /// before a migration, so this fails if their pod lacks a service and has to boot.
    async fn bystanders(
        &self,
        stack: &Stack<'_>,
        seen: &Observed,
        dependencies: &[String],
    ) -> anyhow::Result<BTreeSet<String>> {
        let (present, mut spared) = (stack.vms(&[])?, BTreeSet::new());
        let needed =
            if dependencies.is_empty() { Vec::new() } else { self.project.whole().start_order(dependencies, true)? };
        for member @ Settings { vm, service: Service { name, .. }, .. } in &self.services {
            let running = present.iter().find(|(its, service)| service == name && seen.is_active(its, name));
            let Some((running, _)) = running.filter(|_| needed.iter().all(|other| other.name != *name)) else {
                continue;
            };
            if self.members(vm).all(|other| present.contains(&(vm.clone(), other.service.name.clone()))) {
                spared.extend(member.is_container().then(|| vm.clone()));
            } else if member.is_container() {
                let old = stack.managed.specified(running)?.0.is;
                ensure!(
                    self.settings_of(vm)?.keeps_image(&stack.managed, member, &old).await?,
                    "the command must boot `{vm}`, which would start `{name}` with a new image or new files: first run \
                     `{COMPOSE} stop {name}`, or `{COMPOSE} up -d {name}`"
                );
            }
        }
        Ok(spared)
    }

    /// Whether this VM of theirs runs with the settings that it would get.
    pub async fn is_current(&mut self, stack: &Stack<'_>, seen: &Observed, vm: &str) -> anyhow::Result<bool> {
        self.check_storage(seen);
        self.complete_settings(stack, &Purpose::Up, HostNames::new()).await?;
        let Ok(settings) = self.settings_of(vm) else { return Ok(false) };
        Ok(!settings.request(Mode::NextBoot)?.needs_boot(&stack.managed, &stack.managed.specified(vm)?.0.is).await?)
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
