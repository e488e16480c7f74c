//! The plans of `stop`, `rm` and `down`. Each service ends before its dependencies.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use lockstep_hypervisor::process::GRACE;
use lockstep_operations::networks::{ListedContainer, Network};
use lockstep_service::image_volumes;

use super::{Action, Guard, InDocker, Local, OnProject, OnService, OnStorage, OnVm, Planner, Scope, Warning};
use crate::{Down, grace_of, is_left_out, one_offs, quoted, services_of, volumes_in_docker};

/// Services, each after the name of its VM.
type InVms = BTreeSet<(String, String)>;

/// Whether the containers that Docker has in a network keep that from being removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Links {
    /// No `up` would link their network again.
    Count,
    Ignore,
}

impl Planner<'_> {
    pub(super) fn stop(&mut self, scope: &Scope, grace: Option<Duration>) -> anyhow::Result<()> {
        self.stop_services(scope.vms(self.project, &self.seen)?, &scope.in_docker, grace)?;
        self.then(InDocker::AwaitStandIns);
        Ok(())
    }

    pub(super) fn stop_services(
        &mut self,
        vms: InVms,
        in_docker: &[String],
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        self.record_interrupted(|all| all.retain(|service| vms.iter().all(|(_, stopped)| stopped != service)));
        let unsaved = |(vm, service): &(String, String)| Warning::Unsaved { vm: vm.clone(), service: service.clone() };
        self.plan.warnings.extend(vms.iter().map(unsaved));
        for round in self.stop_rounds(vms.clone(), in_docker)? {
            self.begin_stage();
            self.stop_containers(&round.in_docker, grace);
            for (vm, service) in &round.in_vms {
                self.stop_service(vm, service, &vms, grace, true)?;
            }
        }
        Ok(())
    }

    fn stop_containers(&mut self, services: &[String], grace: Option<Duration>) {
        let mut services = self.states_in_docker(services);
        services.retain(|(service, _)| self.seen.containers_of(service).next().is_some());
        if !services.is_empty() {
            self.add(InDocker::Stop { services, grace }, Vec::new());
        }
    }

    /// Stops one of `all` services that the command stops.
    fn stop_service(
        &mut self,
        vm: &str,
        service: &str,
        all: &InVms,
        grace: Option<Duration>,
        is_announced: bool,
    ) -> anyhow::Result<()> {
        let (state, with) =
            (self.state_of(vm)?, Vec::from_iter(all.iter().filter(|it| it.0 == vm).map(|it| it.1.clone())));
        let members = services_of(self.project, state);
        // A VM that waits to be booted again has not stopped.
        let is_running = self.seen.is_active(vm, service) || (state.has_ended() && !state.stays_down());
        let mut active = BTreeSet::from_iter(members.into_iter().filter(|other| self.seen.is_active(vm, other)));
        active.remove(service);
        if active.is_empty() {
            self.note_stopped(vm);
        } else {
            self.seen.active.insert(vm.into(), active);
        }
        let stop = OnService::Stop { grace: grace_of(self.project, service, grace), with, is_running, is_announced };
        self.add(Action::Service(vm.into(), service.into(), stop), Vec::new());
        Ok(())
    }

    /// Adds the removal of a VM to the last stage.
    pub(super) fn remove_vm(&mut self, vm: &str, grace: Duration, why: Option<&'static str>) {
        let services = self.seen.view.vms.remove(vm).map(|state| services_of(self.project, &state)).unwrap_or_default();
        self.note_stopped(vm);
        self.seen.stop_timeouts.remove(vm);
        self.seen.networks.iter_mut().for_each(|network| network.members.retain(|member| member.vm != vm));
        self.add(Action::Vm(vm.into(), OnVm::Remove { services, grace, why }), Vec::new());
    }

    /// Removes the VMs that `run` and `cp` have left for the `named` services, or for any.
    pub(super) fn remove_one_offs(&mut self, named: &[String], grace: Option<Duration>) {
        for vm in one_offs(self.project, &self.seen.view, named) {
            self.begin_stage();
            self.remove_vm(&vm, grace.unwrap_or(GRACE), Some("`run` or `cp` has made it"));
        }
    }

    /// Stops services of both engines, and removes the VMs that no other service needs. If the command `is_for_all`, a
    /// stopped pod does not stay for those that the files leave out.
    fn remove_services(
        &mut self,
        (gone, in_docker): (&InVms, &[String]),
        grace: Option<Duration>,
        is_for_all: bool,
    ) -> anyhow::Result<()> {
        self.record_interrupted(|all| all.retain(|service| gone.iter().all(|(_, removed)| removed != service)));
        let all = self.vms(&[])?;
        let is_shared = |vm: &String| all.iter().filter(|(other, _)| other == vm).count() > 1;
        for round in self.stop_rounds(gone.clone(), in_docker)? {
            self.begin_stage();
            self.stop_containers(&round.in_docker, grace);
            for (vm, service) in &round.in_vms {
                match is_shared(vm) {
                    true => self.stop_service(vm, service, gone, grace, false)?,
                    false => self.remove_vm(vm, grace_of(self.project, service, grace), None),
                }
            }
        }
        self.begin_stage();
        for vm in BTreeSet::from_iter(gone.iter().map(|(vm, _)| vm).filter(|vm| is_shared(vm))) {
            let may_go = |service: &str| is_for_all && self.ended.contains(vm) && is_left_out(self.project, service);
            match all.difference(gone).find(|(its, service)| its == vm && !may_go(service)) {
                Some((_, other)) => {
                    self.warn(format!("the VM `{vm}` stays with its volumes, because `{other}` is in it"))
                }
                None => self.remove_vm(vm, Duration::ZERO, None),
            }
        }
        Ok(())
    }

    /// Deletes those that no VM names. A stopped VM has given its volumes back, but still needs their data.
    fn delete_unused_volumes(&mut self, names: BTreeSet<String>) -> anyhow::Result<()> {
        for name in Vec::from_iter(names.into_iter().filter(|name| self.seen.catalogue.volumes.contains_key(name))) {
            let has_it =
                |spec: &lockstep_spec::VmSpec| (&spec.volumes() | &spec.at_next_boot().volumes()).contains(&name);
            let user = self.seen.view.vms.iter().find(|(_, vm)| vm.spec.as_ref().is_some_and(|spec| has_it(&spec.is)));
            match user {
                Some((vm, state)) if !state.stays_down() && state.program().containers.is_empty() => {
                    bail!("`{vm}` has the volume `{name}`: stop it first")
                }
                Some((vm, _)) => self.warn(format!("the volume `{name}` stays, because `{vm}` has it")),
                None => self.delete_volume(&name),
            }
        }
        Ok(())
    }

    pub(super) fn delete_volume(&mut self, name: &str) {
        if self.seen.catalogue.volumes.remove(name).is_some() {
            self.then(OnStorage::Delete(name.into()));
        }
    }

    /// `rm`.
    pub(super) fn remove(&mut self, scope: &Scope, deletes_volumes: bool) -> anyhow::Result<()> {
        let (project, gone, mut volumes) = (self.project, scope.vms(self.project, &self.seen)?, BTreeSet::new());
        for (vm, service) in gone.iter().filter(|_| deletes_volumes) {
            volumes.extend(image_volumes::of_vm(project, service, self.spec_of(vm)?));
        }
        // The files may have given an anonymous volume's name to another.
        volumes.retain(|name| !project.volumes.values().any(|it| !it.is_anonymous && it.name == *name));
        if !scope.in_docker.is_empty() {
            self.then(InDocker::Remove { services: scope.in_docker.clone(), deletes_volumes });
        }
        if !gone.is_empty() {
            self.then(OnProject::Guard { guard: Guard::Removal, is_expected: false });
            self.remove_services((&gone, &[]), None, false)?;
            self.then(OnProject::EndRemoval { deleted: None });
            self.delete_unused_volumes(volumes)?;
        }
        self.then(InDocker::AwaitStandIns);
        Ok(())
    }

    pub(super) fn down(&mut self, scope: &Scope, local: &Local, options: &Down) -> anyhow::Result<()> {
        let (project, in_docker) = (self.project, &scope.in_docker);
        ensure!(
            !options.deletes_volumes || !project.whole().services.is_empty(),
            "--volumes needs the project's files, which name its volumes (--file)"
        );
        if options.services.is_empty() {
            self.remove_orphan_containers(options.removes_orphans, options.grace);
        }
        self.take_down(scope, local, options, Links::Count)?;
        self.then(InDocker::AwaitStandIns);
        if !in_docker.is_empty() {
            self.then(InDocker::RemoveNetworks);
        }
        if options.deletes_volumes && !in_docker.is_empty() {
            // lockstep has those of a service whose engine has changed, until `up` moves it.
            self.delete_unused_volumes(volumes_in_docker(project, in_docker))?;
            self.forget_in_docker(|service| in_docker.contains(service));
        }
        Ok(())
    }

    /// Whether a service is an orphan that is to go, or is scaled to zero. Warns of an orphan that stays.
    pub(super) fn is_removed_orphan(&mut self, vm: &str, service: &str, removes_orphans: bool) -> bool {
        let is_orphan = is_left_out(self.project, service) && !self.project.disabled.contains(service);
        if is_orphan && !removes_orphans {
            self.warn(format!("warning: the files no longer have the service of `{vm}`: --remove-orphans removes it"));
        }
        is_orphan && removes_orphans || self.project.scaled_to_zero.contains(service)
    }

    /// Removes the containers of services that the files no longer have, if that `is_asked_for`. Otherwise it warns.
    pub(super) fn remove_orphan_containers(&mut self, is_asked_for: bool, grace: Option<Duration>) {
        let is_orphan =
            |service: &&String| is_left_out(self.project, service) && !self.project.disabled.contains(*service);
        let services = Vec::from_iter(self.seen.recorded.keys().filter(is_orphan).cloned());
        if services.is_empty() {
            return;
        }
        if is_asked_for {
            self.then(InDocker::RemoveOrphans { services: services.clone(), grace });
            self.forget_in_docker(|service| services.contains(service));
        } else {
            let services = quoted(&services);
            self.warn(format!("warning: the files no longer have {services} in Docker: --remove-orphans removes that"));
        }
    }

    /// Removes the services of a scope, the networks that they leave empty, and their volumes if the `options` say so.
    pub(super) fn take_down(
        &mut self,
        scope: &Scope,
        local: &Local,
        options: &Down,
        links: Links,
    ) -> anyhow::Result<()> {
        let (project, is_for_all) = (self.project, scope.named.is_empty());
        let mut gone = scope.vms(project, &self.seen)?;
        for (vm, service) in self.vms(&[])?.into_iter().filter(|(_, service)| is_left_out(project, service)) {
            if !scope.named.contains(&service) && self.is_removed_orphan(&vm, &service, options.removes_orphans) {
                gone.insert((vm, service));
            }
        }
        let networks =
            Vec::from_iter(self.seen.networks.iter().filter(|it| self.owns(it, &gone)).map(|it| it.name.clone()));
        let (volumes, directories) = self.volumes_of(scope, &gone, local)?;
        self.remove_one_offs(&scope.named, options.grace);
        self.then(OnProject::Guard { guard: Guard::Removal, is_expected: false });
        self.remove_services((&gone, &scope.in_docker), options.grace, is_for_all)?;
        self.then(OnProject::EndRemoval { deleted: (is_for_all && options.deletes_volumes).then(|| volumes.clone()) });
        if !scope.in_docker.is_empty() {
            let (services, grace) = (scope.in_docker.clone(), options.grace);
            let present = services.iter().filter(|it| self.seen.containers_of(it).next().is_some()).cloned().collect();
            let volumes =
                options.deletes_volumes.then(|| &volumes_in_docker(project, &services) & &local.docker_volumes);
            self.then(InDocker::Clear { services, present, volumes, grace });
        }
        networks.into_iter().for_each(|network| self.remove_network(network, is_for_all, links));
        if options.deletes_volumes {
            self.delete_unused_volumes(volumes)?;
            for name in &directories {
                let command = self.seen.command("volume delete", name);
                self.warn(format!("the volume `{name}` stays, as the host's files would. To delete it: {command}"));
            }
            if self.seen.is_lone && is_for_all && directories.is_empty() {
                self.then(OnProject::RecordLone(false));
            }
        }
        if self.vms(&[])?.is_empty() {
            if options.deletes_volumes {
                self.remove_schedule();
                self.forget_move();
                self.forget_files();
            }
            self.then(OnProject::Forget);
        }
        Ok(())
    }

    pub(super) fn remove_schedule(&mut self) {
        if std::mem::take(&mut self.seen.has_schedule) {
            self.then(OnProject::RemoveSchedule);
        }
    }

    pub(super) fn forget_files(&mut self) {
        if std::mem::take(&mut self.seen.has_files) {
            self.then(OnProject::ForgetFiles);
        }
    }

    /// Whether a network is the project's to remove. Earlier versions of the files may have had other networks.
    fn owns(&self, network: &Network, gone: &InVms) -> bool {
        match self.project.networks.values().find(|declared| declared.name == network.name) {
            Some(declared) => !declared.is_external,
            None => {
                network.name.starts_with(&format!("{}_", self.project.name))
                    && network.members.iter().any(|member| gone.iter().any(|(vm, _)| *vm == member.vm))
            }
        }
    }

    /// Removes a network, unless a VM or a container stays in it.
    fn remove_network(&mut self, name: String, is_for_all: bool, links: Links) {
        let Some(network) = self.seen.networks.iter().find(|network| network.name == name) else { return };
        let stays = |it: &&ListedContainer| {
            let is_own = is_for_all && it.project.as_ref() == Some(&self.project.name);
            links == Links::Count && !is_own && self.seen.containers.iter().all(|removed| removed.name != it.name)
        };
        let container = network.links.iter().flat_map(|link| &link.containers).find(stays);
        let user = container.map(|it| format!("Docker's `{}`", it.name));
        match user.or_else(|| Some(format!("`{}`", network.members.first()?.vm))) {
            Some(user) => self.warn(format!("the network {name} stays, because {user} is in it")),
            None => {
                self.seen.networks.retain(|network| network.name != name);
                self.then(OnProject::RemoveNetwork(name));
            }
        }
    }

    /// The volumes that `down --volumes` deletes, and those that it keeps because they stand for directories.
    fn volumes_of(
        &self,
        scope: &Scope,
        gone: &InVms,
        local: &Local,
    ) -> anyhow::Result<(BTreeSet<String>, BTreeSet<String>)> {
        let (project, mut volumes, mut directories) = (self.project, BTreeSet::new(), BTreeSet::new());
        for service in project.services.values().filter(|it| scope.named.is_empty() || scope.named.contains(&it.name)) {
            for volume in service.volumes.iter().map(|mount| &project.volumes[&mount.volume]) {
                if volume.host_directory.is_some() { &mut directories } else { &mut volumes }
                    .insert(volume.name.clone());
            }
            directories.extend(service.kept_files().map(|file| file.volume.to_owned()));
            volumes.extend(local.image_volumes.get(&service.name).into_iter().flatten().cloned());
        }
        for (vm, service) in gone {
            volumes.extend(image_volumes::of_vm(project, service, self.spec_of(vm)?));
        }
        // The files may have given an anonymous volume's name to an external one.
        volumes.retain(|name| !project.volumes.values().any(|it| it.is_external && it.name == *name));
        Ok((&volumes - &directories, directories))
    }
}
