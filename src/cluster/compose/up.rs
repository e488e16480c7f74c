//! Creates, changes and starts services. Each step begins with the cluster's state, so a command that was interrupted
//! can be repeated.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_compose::{Condition, Project};
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::output::print;
use lockstep_store::catalogue::Known;

use super::images::Images;
use super::settings::Settings;
use super::start::awaited;
use super::{Stack, in_rounds, lone, service_of, together};
use crate::operations::networks;
use crate::operations::orders::Managed;
use crate::operations::protect::Mode;
use crate::operations::update::{print_changes, update};
use crate::spec::mounts::NamedVolume;
use crate::state::Vm;
use crate::state::writer::Written;

/// The options of `up`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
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
}

/// An `up` whose images are on this computer.
pub struct Plan<'a> {
    project: &'a Project,
    arbiter: Option<&'a ArbiterUri>,
    options: &'a Up,
    /// In the order of their starts.
    services: Vec<Settings<'a>>,
}

/// The services that have booted in the course of a command.
type Booted = RefCell<BTreeSet<String>>;

fn boot_of(vm: &Vm) -> Option<(bool, Option<u64>)> {
    vm.placement.as_ref().map(|placement| (placement.is.ended.is_some(), placement.is.boot))
}

/// Gives a running service its settings without a boot, if only the volumes for its image would need one. Release 0.4
/// kept those directories in memory, so the boot would lose their data. Returns whether that is the case.
async fn defer_image_volumes(stack: &Stack<'_>, settings: &Settings<'_>, vm: &Vm) -> anyhow::Result<bool> {
    let Some(old) = vm.spec.as_ref().map(|spec| &spec.is) else { return Ok(false) };
    let mounted = old.guest.clone().unwrap_or_default().program()?.mounts()?.named;
    if settings.image_volumes.iter().all(|volume| mounted.contains(volume))
        || settings.without_image_volumes().request(Mode::NextBoot)?.needs_boot(&stack.managed, old).await?
    {
        return Ok(false);
    }
    let (request, service) = (settings.request(Mode::NextBoot)?, &settings.service.name);
    stack.managed.write(async |managed| request.write(managed).await).await?;
    stack.managed.renewed().await?;
    print_changes(&settings.vm, old, &stack.managed.specified(&settings.vm)?.0.is)?;
    for NamedVolume { directory, .. } in &settings.image_volumes {
        note!(
            "warning: `{service}` has its image's VOLUME {directory} in memory. Its next boot loses those files, and \
             gets a volume there. To save them: lockstep compose exec -T {service} tar -cC {directory} . >FILE"
        );
    }
    Ok(true)
}

impl<'a> Plan<'a> {
    /// Gets the images, and checks all that does not depend on the cluster.
    pub fn new(
        project: &'a Project,
        arbiter: Option<&'a ArbiterUri>,
        options: &'a Up,
        images: &mut Images,
    ) -> anyhow::Result<Self> {
        let order = project.start_order(&options.services, !options.skips_dependencies)?;
        ensure!(!order.is_empty(), "the project `{}` has no service that is enabled (--profile)", project.name);
        // One service may use the image that another builds.
        for service in order.iter().filter(|service| service.build.is_some()) {
            images.get(service).with_context(|| format!("service `{}`", service.name))?;
        }
        let services = order.into_iter().map(|service| {
            Settings::of(project, service, images, arbiter.is_none())
                .with_context(|| format!("service `{}`", service.name))
        });
        let services: Vec<Settings> = services.collect::<anyhow::Result<_>>()?;
        let mut ports: Vec<(Ports, &str)> = Vec::new();
        for settings in &services {
            let name = &settings.service.name;
            let is_awaited = |other: &&Settings| {
                other.service.depends_on.get(name).is_some_and(|dependency| dependency.condition == Condition::Healthy)
            };
            if let Some(other) = services.iter().find(is_awaited).filter(|_| !settings.has_health_check) {
                bail!("`{}` waits until `{name}` is healthy, but that has no healthcheck", other.service.name);
            }
            for one in settings.fixed_ports() {
                if let Some((_, other)) = ports.iter().find(|(known, _)| known.collides_with(&one)) {
                    bail!("`{name}` publishes {one}, and so does `{other}`");
                }
                ports.push((one, name));
            }
        }
        Ok(Plan { project, arbiter, options, services })
    }

    /// The names of the services that it starts.
    pub fn services(&self) -> Vec<String> {
        self.services.iter().map(|settings| settings.service.name.clone()).collect()
    }

    /// Carries it out.
    pub async fn run(&mut self) -> anyhow::Result<Stack<'a>> {
        let stack = Stack::open(self.project, self.arbiter).await?;
        if stack.lone.is_some() {
            note!("this machine is in no cluster, so the services are unprotected (lockstep cluster init)");
            lone::remember(&self.project.name)?;
        } else if lone::knows(&self.project.name) {
            note!(
                "warning: `{}` has also run on this machine alone. Those VMs and volumes are not in the cluster: \
                 `lockstep compose --local` reaches them",
                self.project.name
            );
        }
        self.check(&stack).await?;
        self.check_storage(&stack).await?;
        self.remove_old_vms(&stack).await?;
        self.choose_ports(&stack)?;
        if self.options.recreates != Some(false) {
            self.release_ports(&stack).await?;
        }
        let created = self.create(&stack).await?;
        if self.options.skips_start {
            return Ok(stack);
        }
        let (booted, names) = (Booted::default(), self.services());
        for round in in_rounds(self.services.iter().map(|settings| settings.service)) {
            let round = self.services.iter().filter(|it| round.iter().any(|service| service.name == it.service.name));
            together(round.map(async |settings| {
                stack.await_dependencies(settings.service, &names).await?;
                self.start(&stack, settings, created.contains(&settings.vm), &booted).await
            }))
            .await?;
        }
        Ok(stack)
    }

    /// After that, waits until the services run, and are healthy if they have a health check. Others may have done their
    /// jobs.
    pub async fn await_ready(&self, stack: &Stack<'_>, patience: Option<Duration>) -> anyhow::Result<()> {
        let all = together(self.services.iter().map(|settings| {
            stack.await_condition(
                &settings.vm,
                if settings.has_health_check { Condition::Healthy } else { Condition::Started },
            )
        }));
        // As in Docker, 0 is no limit.
        let Some(patience) = patience.filter(|patience| !patience.is_zero()) else { return all.await };
        let waited = tokio::time::timeout(patience, all).await;
        waited.ok().with_context(|| format!("not all services are healthy after {patience:?} (lockstep compose ps)"))?
    }

    /// Refuses names that other VMs have, and external networks and volumes that are missing.
    async fn check(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let (view, known) = (stack.managed.view()?, networks::list(&stack.managed).await?);
        for Settings { service, vm, .. } in &self.services {
            let is_foreign = |other: &Vm| service_of(self.project, other).is_none();
            ensure!(
                !view.vms.get(vm).is_some_and(is_foreign),
                "there is a VM `{vm}` already, which is not of this project: remove it (lockstep rm), or give `{}` \
                 another container_name",
                service.name
            );
            for network in service.networks.keys().map(|key| &self.project.networks[key]).filter(|it| it.is_external) {
                let name = &network.name;
                let exists = known.iter().any(|known| known.name == *name);
                ensure!(exists, "there is no external network `{name}`: {}", stack.command("network create", name));
            }
            for volume in service.volumes.iter().map(|it| &self.project.volumes[&it.volume]).filter(|it| it.is_external)
            {
                let known = Known::read(lockstep_arbiter::catalogue::open(stack.arbiter())?).await?;
                let (name, exists) = (&volume.name, known.newest().catalogue.volumes.contains_key(&volume.name));
                ensure!(exists, "there is no external volume `{name}`: {}", stack.command("volume create", name));
            }
        }
        Ok(())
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

    /// Removes the VMs of services that have another VM's name now, and orphans if that is wanted.
    async fn remove_old_vms(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        for (vm, service) in stack.vms(&[])? {
            let is_renamed = self.services.iter().any(|it| it.service.name == service && it.vm != vm);
            let is_taken_over = self.services.iter().any(|it| it.vm == vm);
            if is_renamed || (!is_taken_over && stack.is_removed_orphan(&vm, &service, self.options.removes_orphans)) {
                stack.remove(&vm, stack.grace(&service, self.options.grace)).await?;
            }
        }
        stack.managed.renewed().await
    }

    fn choose_ports(&mut self, stack: &Stack) -> anyhow::Result<()> {
        let view = stack.managed.view()?;
        let ports_of = |vm: &Vm| Vec::from_iter(vm.spec.iter().flat_map(|spec| spec.is.ports()));
        let fixed = self.services.iter().flat_map(Settings::fixed_ports);
        let mut taken: Vec<Ports> = view.vms.values().flat_map(ports_of).chain(fixed).collect();
        for settings in &mut self.services {
            settings.choose_ports(&view.vms.get(&settings.vm).map(ports_of).unwrap_or_default(), &mut taken)?;
        }
        Ok(())
    }

    /// Takes ports from the VMs that had them, if they move to other services.
    async fn release_ports(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        for Settings { vm, .. } in &self.services {
            let others = || self.services.iter().filter(|other| other.vm != *vm).flat_map(Settings::fixed_ports);
            let moves = |text: &String| text.parse().is_ok_and(|own| others().any(|other| other.collides_with(&own)));
            let release = async |managed: &Managed| {
                let spec = managed.view()?.vms.get(vm).and_then(|vm| vm.spec.clone());
                let Some(mut spec) = spec.filter(|spec| spec.is.publish.iter().any(moves)) else {
                    return Ok(Written::Done);
                };
                spec.is.publish.retain(|text| !moves(text));
                let written = managed.writer.specify(vm, (&spec.is, Some(spec.version)), None).await?;
                managed.renewed().await.map(|()| written)
            };
            stack.managed.write(release).await?;
        }
        Ok(())
    }

    /// Creates the networks and the missing VMs, and returns those. So every name resolves before any service starts.
    async fn create(&self, stack: &Stack<'_>) -> anyhow::Result<BTreeSet<String>> {
        for name in BTreeSet::from_iter(self.services.iter().flat_map(Settings::networks)) {
            if networks::create(&stack.managed, name).await? {
                print(&format!("network {name}: created\n"))?;
            }
        }
        let mut created = BTreeSet::new();
        for settings in &self.services {
            let is_new = !stack.managed.view()?.vms.contains_key(&settings.vm);
            if is_new || (self.options.skips_start && self.options.recreates != Some(false)) {
                let request = settings.request(if is_new { Mode::Create } else { Mode::NextBoot })?;
                let written = stack.managed.write(async |managed| request.write(managed).await).await;
                written.with_context(|| format!("service `{}`", settings.service.name))?;
                stack.managed.renewed().await?;
            }
            if is_new {
                print(&format!("{}: created\n", settings.vm))?;
                created.insert(settings.vm.clone());
            }
        }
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
            let request = settings.request(Mode::BootAnew)?;
            stack.managed.write(async |managed| request.write(managed).await).await?;
            if let Err(error) = stack.await_boot(vm, &before).await {
                let replaced = |state: &Vm| state.spec.as_ref().map(|spec| spec.is.previous.clone());
                if replaced(&stack.state_of(vm)?) != replaced(&before) {
                    note!("to go back to its earlier settings: {}", stack.command("update --rollback", vm));
                }
                return Err(error);
            }
        } else {
            if !defer_image_volumes(stack, settings, &before).await? {
                awaited(update(stack.connect().await?, &settings.request(Mode::Update)?, grace, true).await?)?;
            }
            stack.managed.renewed().await?;
            let now = stack.state_of(vm)?;
            let follows = service.depends_on.iter().any(|(other, it)| it.restarts && booted.borrow().contains(other));
            let is_named = self.options.services.is_empty() || self.options.services.contains(&service.name);
            if boot_of(&now) == boot_of(&before) && (follows || (is_named && self.options.recreates == Some(true))) {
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
