//! The plan of `up`: first what can fail without harm, then what makes way, then the starts.

mod starts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_compose::Project;
use lockstep_hypervisor::process::GRACE;
use lockstep_service::names::group_of;
use lockstep_spec::{VmSpec, difference};

use super::admission::Standby;
use super::{
    Action, Effect, Guard, InDocker, InMove, Leaving, Moves, Observed, OnProject, OnStorage, OnVm, Plan, Planner,
    Replacement, Schedule, Wanted, WantedVm,
};
use crate::{Up, grace_of, is_left_out, needlessly_limited, services_of};

/// What `up` does to one VM, before it starts the services there.
enum Treatment {
    /// The VM boots, or runs on, with the settings that its record has by then.
    AsRecorded,
    Keep,
    Defer(Vec<String>),
    Update {
        changes: Vec<String>,
        volumes: Vec<String>,
        effect: Effect,
    },
}

/// An `up` in the making.
struct UpPlanner<'a> {
    planner: Planner<'a>,
    wanted: &'a Wanted,
    options: &'a Up,
    /// The volumes that earlier steps fill.
    provided: BTreeSet<String>,
    /// The VMs that earlier steps create.
    created: BTreeSet<String>,
    /// What the services that boot in new VMs need.
    standby: Standby,
    takes_snapshot: bool,
    /// The services that ran before the command, and that it has stopped with their VMs.
    displaced: BTreeSet<String>,
}

/// The plan of `up`.
pub fn up<'a>(
    project: &'a Project,
    seen: &Observed,
    (wanted, moves): (&'a Wanted, &Moves<'a>),
    options: &'a Up,
) -> anyhow::Result<Plan> {
    let mut up = UpPlanner::new(project, seen, wanted, options)?;
    up.send_images();
    if let Some(changes) = &wanted.files {
        up.planner.then(OnProject::StoreFiles(changes.clone()));
    }
    up.planner.forget_in_docker(|service| moves.starting.contains(service));
    if seen.is_lone {
        up.planner.then(OnProject::RecordLone(true));
    }
    if let Some(departure) = &moves.departure {
        up.planner.depart(departure, Leaving::Some(options.grace))?;
    }
    up.planner.check_engines_are_current()?;
    match &moves.arrival {
        Some(arrival) => {
            up.planner.arrive(arrival, &wanted.vms)?;
            up.provided.extend(arrival.volumes.keys().cloned());
            up.standby = Standby::NeededAtOnce;
            // Docker keeps the data of this moment.
            up.takes_snapshot &= project.services.keys().any(|service| !arrival.services.contains(service));
        }
        None => up.planner.settle_move()?,
    }
    up.planner.check_have_arrived(wanted.vms.iter().flat_map(|vm| &vm.services))?;
    let old_vms = up.old_vms()?;
    up.planner.remove_orphan_containers(options.removes_orphans, options.grace);
    up.prepare_docker();
    up.guard();
    up.provide_volumes();
    up.make_way(&old_vms)?;
    up.record_stop_timeouts();
    up.create()?;
    match options.skips_start {
        true => up.defer_all()?,
        false => up.start_all()?,
    }
    for action in wanted.edits.actions_after_starts().filter(|_| !options.skips_start) {
        up.planner.then(action);
    }
    up.planner.then(OnProject::StoreNotices);
    up.planner.then(InDocker::AwaitStandIns);
    if wanted.link.is_some() {
        up.planner.then(InDocker::ClaimNames);
    }
    if moves.completes_arrival {
        up.planner.then(OnProject::AwaitReady);
        up.planner.then(InMove::Settle);
    }
    Ok(up.planner.finish())
}

/// The plan that boots the pod of one command, which is the only VM that is `wanted`. It starts no service.
pub fn one_off(project: &Project, seen: &Observed, wanted: &Wanted) -> anyhow::Result<Plan> {
    let options = Up::default();
    let mut up = UpPlanner::new(project, seen, wanted, &options)?;
    for WantedVm { name, .. } in &wanted.vms {
        ensure!(!seen.view.vms.contains_key(name), "there is a VM `{name}` already: choose another --name");
    }
    up.planner.settle_move()?;
    up.send_images();
    up.provide_volumes();
    up.create()?;
    for WantedVm { name, spec, .. } in &wanted.vms {
        up.planner.place(name, spec, Standby::MayComeLater)?;
        up.planner.then(Action::Vm(name.clone(), OnVm::Boot));
    }
    Ok(up.planner.finish())
}

impl<'a> UpPlanner<'a> {
    /// Refuses names that other VMs have.
    fn new(project: &'a Project, seen: &Observed, wanted: &'a Wanted, options: &'a Up) -> anyhow::Result<Self> {
        for WantedVm { name, services, .. } in &wanted.vms {
            ensure!(
                !seen.view.vms.get(name).is_some_and(|other| services_of(project, other).is_empty()),
                "there is a VM `{name}` already, which is not of this project: remove it (lockstep rm), or give `{}` \
                 another container_name",
                services[0]
            );
        }
        let (planner, (provided, created, displaced)) = (Planner::new(project, seen), Default::default());
        let (standby, takes_snapshot) = (Standby::MayComeLater, !options.skips_snapshot);
        Ok(UpPlanner { planner, wanted, options, provided, created, standby, takes_snapshot, displaced })
    }

    fn vm_of(&self, service: &str) -> Option<&'a WantedVm> {
        self.wanted.vms.iter().find(|vm| vm.services.iter().any(|member| member == service))
    }

    /// Whether a VM that exists gets the settings of the files.
    fn changes(&self, vm: &WantedVm) -> bool {
        self.options.changes_existing() && !vm.is_spared
    }

    /// Whether a VM is to get another image than its record has.
    fn has_new_image(&self, vm: &WantedVm) -> bool {
        self.planner.spec_of(&vm.name).map_or(true, |old| self.changes(vm) && !old.has_same_image(&vm.spec))
    }

    /// A host that lacks room for an image stops the command before any service.
    fn send_images(&mut self) {
        for vm in Vec::from_iter(self.wanted.vms.iter().filter(|vm| self.has_new_image(vm))) {
            self.planner.then(Action::Vm(vm.name.clone(), OnVm::SendImage));
        }
    }

    /// Refuses the options with which a VM cannot get other services, or give its own to another.
    fn check_regrouping(&self, vm: &str) -> anyhow::Result<()> {
        let why = format!("services join or leave the VM `{vm}`");
        ensure!(self.options.changes_existing(), "--no-recreate: {why}. Leave the option out");
        ensure!(
            !self.options.skips_start || self.planner.state_of(vm)?.stays_down(),
            "--no-start: {why}, which runs. Leave the option out, or stop its services"
        );
        Ok(())
    }

    /// The VMs that a service leaves, and those of orphans if they are to go, each with the reason.
    fn old_vms(&mut self) -> anyhow::Result<BTreeMap<String, &'static str>> {
        let (project, mut old, mut gone) = (self.planner.project, BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        self.planner.vms(&[])?.into_iter().for_each(|(vm, service)| old.entry(vm).or_default().push(service));
        for (vm, services) in &old {
            let leaving = services.iter().find(|service| self.vm_of(service).is_some_and(|next| next.name != *vm));
            let successor = self.wanted.vms.iter().find(|next| next.name == *vm);
            let joining = successor.iter().flat_map(|next| &next.services).filter(|it| !services.contains(it));
            let is_grouped = |service: &String| services.len() > 1 || group_of(project, service).is_some();
            if leaving.into_iter().chain(joining).any(is_grouped) {
                self.check_regrouping(vm)?;
            }
            let is_replaced = services.len() > 1 && (leaving.is_some() || successor.is_some());
            for service in services.iter().filter(|service| is_replaced && self.vm_of(service).is_none()) {
                // It would be left without a VM.
                ensure!(
                    is_left_out(project, service),
                    "`{service}` no longer shares the VM `{vm}` with the same services, so `up` must name it too"
                );
            }
            let removes_orphans = self.options.removes_orphans;
            if leaving.is_some() {
                gone.insert(vm.clone(), "its services get other VMs");
            } else if successor.is_none()
                && services.iter().all(|it| self.planner.is_removed_orphan(vm, it, removes_orphans))
            {
                gone.insert(vm.clone(), "the files no longer have its services");
            }
            let is_dropped = |it: &&String| is_replaced && self.options.changes_existing() && is_left_out(project, it);
            for service in Vec::from_iter(services.iter().filter(is_dropped)) {
                let text =
                    format!("warning: `{service}` is removed from `{vm}`, because the files and profiles leave it out");
                self.planner.warn(text);
            }
        }
        Ok(gone)
    }

    /// Creates the missing containers, and with them Docker's networks, and links those. So an image that is missing
    /// stops the command before any service has changed, and every name resolves when its service runs.
    fn prepare_docker(&mut self) {
        let (services, link) = (&self.wanted.selection.in_docker, self.wanted.link.as_ref());
        if !services.is_empty() {
            let is_new = |service: &&String| self.planner.seen.containers_of(service).next().is_none();
            let new = Vec::from_iter(services.iter().filter(is_new).cloned());
            self.planner.then(InDocker::Record(services.clone()));
            let created = if link.is_some_and(|link| !link.exists_in_docker) { services.clone() } else { new.clone() };
            self.planner.then(InDocker::Create { services: created, new });
        }
        if let Some(link) = link {
            let new = self.planner.unlinked(link);
            self.planner.then(InDocker::Link { link: link.clone(), new, holds_names: !services.is_empty() });
        }
    }

    fn guard(&mut self) {
        let (wanted, options) = (self.wanted, self.options);
        // Other commands leave an update pending under the names of its VMs.
        let starts = wanted.selection.protected.iter().chain(wanted.vms.iter().map(|vm| &vm.name));
        let guard = Guard::Update {
            is_enabled: self.takes_snapshot,
            changes_several: wanted.vms.len() > 1 && !options.skips_start,
            postponed: wanted.postponed.clone(),
            starts: starts.filter(|_| !options.skips_start).cloned().collect(),
        };
        let has_new_files = wanted.files.as_ref().is_some_and(|changes| !changes.is_empty());
        let is_update = |vm: &WantedVm| {
            let Ok(old) = self.planner.spec_of(&vm.name) else { return false };
            self.has_new_image(vm)
                || (has_new_files && self.changes(vm) && old.until_boot_of(&vm.spec).next_boot.is_some())
        };
        let is_expected = self.takes_snapshot && wanted.vms.iter().any(is_update);
        self.planner.then(OnProject::Guard { guard, is_expected });
    }

    /// Fills the volumes that stand for directories, and lets those grow that no longer have a size.
    fn provide_volumes(&mut self) {
        let Wanted { renames, copies, vms, .. } = self.wanted;
        self.planner.then(OnStorage::Claim { renames: renames.clone() });
        self.provided.extend(renames.iter().map(|(_, name)| name.clone()));
        for copy in copies {
            self.planner.then(OnStorage::Copy(copy.clone()));
            self.provided.insert(copy.volume.clone());
        }
        for action in self.wanted.edits.actions() {
            self.planner.then(action);
        }
        let services = vms.iter().flat_map(|vm| &vm.services);
        let limited = needlessly_limited(self.planner.project, services, &self.planner.seen.catalogue);
        if !limited.is_empty() {
            self.planner.then(OnStorage::LiftLimits(limited));
        }
    }

    /// Removes the VMs and volumes that are to be replaced, and frees the ports that move.
    fn make_way(&mut self, old_vms: &BTreeMap<String, &'static str>) -> anyhow::Result<()> {
        let (project, options) = (self.planner.project, self.options);
        let (renewed_vms, volumes) = self.renewed_volumes()?;
        let gone = BTreeMap::from_iter(
            renewed_vms
                .iter()
                .map(|vm| (vm, "its anonymous volumes are renewed"))
                .chain(old_vms.iter().map(|(vm, why)| (vm, *why))),
        );
        let mut present = self.planner.vms(&[])?;
        present.retain(|(vm, _)| gone.contains_key(vm));
        let is_displaced = |(vm, service): &&(String, String)| self.planner.seen.is_active(vm, service);
        self.displaced = present.iter().filter(is_displaced).map(|(_, service)| service.clone()).collect();
        self.remember(self.displaced.clone());
        if options.removes_orphans {
            self.planner.remove_one_offs(&[], options.grace);
        }
        for (vm, why) in gone {
            let services = present.iter().filter(|it| it.0 == *vm);
            if let Some(grace) = services.map(|(_, service)| grace_of(project, service, options.grace)).max() {
                self.planner.begin_stage();
                self.planner.remove_vm(vm, grace, Some(why));
            }
        }
        for volume in &volumes {
            if let Some(user) = lockstep_operations::volumes::owners::named_by(&self.planner.seen.view, volume) {
                bail!("`{user}` has the volume `{volume}`: remove it first (lockstep rm)");
            }
            self.planner.delete_volume(volume);
        }
        if options.changes_existing() {
            self.wanted.vms.iter().for_each(|vm| self.release_ports(&vm.name));
        }
        Ok(())
    }

    /// Notes the services that are about to stop, if repeating the command would not start them anyway.
    fn remember(&mut self, mut stopped: BTreeSet<String>) {
        stopped.retain(|service| self.vm_of(service).is_some() && !self.wanted.selection.protected.contains(service));
        self.planner.record_interrupted(|all| all.extend(stopped));
    }

    /// The anonymous volumes that the command deletes, after the VMs that have them.
    fn renewed_volumes(&self) -> anyhow::Result<(BTreeSet<String>, BTreeSet<String>)> {
        let (mut vms, mut volumes) = (BTreeSet::new(), BTreeSet::new());
        let all = self.wanted.anonymous_volumes.iter().filter(|_| self.options.renews_anonymous_volumes);
        for (service, own) in all.filter(|(service, own)| self.options.is_named(service) && !own.is_empty()) {
            vms.extend(self.vm_of(service).map(|vm| vm.name.clone()));
            volumes.extend(own.iter().cloned());
        }
        for (vm, service) in self.planner.vms(&[])?.iter().filter(|(vm, _)| vms.contains(vm)) {
            ensure!(
                self.wanted.selection.protected.contains(service) || !self.planner.seen.is_active(vm, service),
                "new volumes need a boot of `{vm}`, so `up` must name `{service}` too"
            );
        }
        Ok((vms, volumes))
    }

    fn release_ports(&mut self, vm: &str) {
        let others = || self.wanted.vms.iter().filter(|other| other.name != vm).flat_map(|other| &other.spec.publish);
        let Some(spec) = self.planner.seen.view.vms.get_mut(vm).and_then(|state| state.spec.as_mut()) else { return };
        let moved =
            Vec::from_iter(spec.is.publish.extract_if(.., |own| others().any(|other| other.collides_with(own))));
        if !moved.is_empty() {
            self.planner.then(Action::Vm(vm.into(), OnVm::ReleasePorts(moved)));
        }
    }

    /// Tells the hosts how long each VM may take to end at a shutdown. Its services may end one after the other.
    fn record_stop_timeouts(&mut self) {
        let timeout = |vm: &WantedVm| {
            let graces = vm.services.iter().map(|service| grace_of(self.planner.project, service, None));
            let sum = graces.fold(Duration::ZERO, Duration::saturating_add);
            (vm.name.clone(), (sum != GRACE).then(|| sum.as_millis().try_into().unwrap_or(u64::MAX)))
        };
        let mut timeouts = BTreeMap::from_iter(self.wanted.vms.iter().map(timeout));
        timeouts.retain(|vm, timeout| self.planner.seen.stop_timeouts.get(vm) != timeout.as_ref());
        if !timeouts.is_empty() {
            self.planner.then(OnProject::RecordStopTimeouts(timeouts));
        }
    }

    /// Refuses what a VM cannot have. Returns the volumes that are made for it.
    fn admit(&self, vm: &WantedVm) -> anyhow::Result<Vec<String>> {
        self.planner.admit(&vm.name, &vm.spec, &self.provided).with_context(|| format!("service `{}`", vm.services[0]))
    }

    /// Creates the networks and the missing VMs. So every name resolves before any service starts.
    fn create(&mut self) -> anyhow::Result<()> {
        let joined = self.wanted.vms.iter().filter_map(|vm| vm.spec.membership()).flat_map(|it| it.networks.keys());
        for name in BTreeSet::from_iter(joined) {
            if self.planner.seen.networks.iter().all(|network| network.name != *name) {
                self.planner.then(OnProject::CreateNetwork(name.clone()));
            }
        }
        for vm @ WantedVm { name, services, spec, .. } in &self.wanted.vms {
            if !self.planner.seen.view.vms.contains_key(name) {
                let volumes = self.admit(vm)?;
                self.planner.then(Action::Vm(name.clone(), OnVm::Create { services: services.clone(), volumes }));
                self.planner.note_created(name, spec);
                self.created.insert(name.clone());
            }
        }
        if !self.created.is_empty() {
            // The storage nodes work on all new volumes at once.
            self.planner.then(OnStorage::AwaitCopies);
        }
        Ok(())
    }

    /// `--no-start`: changes wait for the next boot.
    fn defer_all(&mut self) -> anyhow::Result<()> {
        for vm in &self.wanted.vms {
            let (is_new, old) = (self.created.contains(&vm.name), self.planner.spec_of(&vm.name)?);
            if let Some(changes) = differences(&old.at_next_boot(), &vm.spec).filter(|_| !is_new && self.changes(vm)) {
                self.admit(vm)?;
                self.planner.then(Action::Vm(vm.name.clone(), OnVm::Defer { changes }));
            }
            if is_new || (self.changes(vm) && !vm.is_listed) {
                self.planner.then(Action::Vm(vm.name.clone(), OnVm::List { is_news: !is_new }));
            }
        }
        let services = &self.wanted.selection.in_docker;
        if !services.is_empty() {
            self.planner.then(self.up_in_docker(services, &BTreeSet::new()));
        }
        self.planner.begin_stage();
        self.schedule();
        Ok(())
    }

    /// Adds the change of the schedule to the last stage. Services need their backups even if another one has failed.
    fn schedule(&mut self) {
        let action = match self.wanted.schedule {
            Schedule::Store => OnProject::StoreSchedule,
            Schedule::Remove if self.planner.seen.has_schedule => OnProject::RemoveSchedule,
            Schedule::Remove | Schedule::Keep => return,
        };
        let steps = self.planner.plan.stages.last().map_or(0, Vec::len);
        self.planner.add(action, (0..steps).map(|step| super::Edge { step, is_required: false }).collect());
    }

    fn treatment(&self, vm: &WantedVm) -> anyhow::Result<Treatment> {
        let (name, seen) = (&vm.name, &self.planner.seen);
        self.planner.check_not_lost(name)?;
        let (state, old) = (self.planner.state_of(name)?, self.planner.spec_of(name)?);
        if self.created.contains(name) || !self.changes(vm) {
            return Ok(Treatment::AsRecorded);
        }
        let next = old.until_boot_of(&vm.spec);
        let is_outdated = self.planner.outdated(name, &vm.spec).is_some_and(|it| it != Replacement::default());
        let effect = if seen.is_down(state) {
            Effect::Boot
        } else if vm.defers_boot {
            return Ok(differences(&old.at_next_boot(), &vm.spec).map_or(Treatment::Keep, Treatment::Defer));
        } else if next.next_boot.is_some() || is_outdated {
            let running = state.program().containers.iter().map(|container| container.name.clone());
            let members = if state.program().containers.is_empty() {
                services_of(self.planner.project, state)
            } else {
                running.collect()
            };
            let stopped = members.into_iter().filter(|service| seen.is_active(name, service)).collect();
            match self.planner.replacement(name, &vm.spec)? {
                Ok(replacement) => Effect::InPlace(replacement),
                Err(why) => Effect::Reboot { stopped, why },
            }
        } else if next.with_gateway_label() == *old {
            return Ok(Treatment::Keep);
        } else {
            Effect::Live
        };
        Ok(Treatment::Update { changes: difference::between(old, &vm.spec), volumes: self.admit(vm)?, effect })
    }
}

/// The lines that say how two specifications differ. `None`: they do not.
fn differences(old: &VmSpec, new: &VmSpec) -> Option<Vec<String>> {
    Some(difference::between(old, new)).filter(|lines| !lines.is_empty())
}
