//! The plans of `start` and `restart`. Services keep their settings, and get the host's files as they are now.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_spec::VmSpec;

use super::admission::Standby;
use super::order::Started;
use super::{Action, Before, Edge, Guard, InDocker, Local, OnProject, OnService, OnVm, Planner, Scope, Warning};
use crate::{Replacement, Selection, grace_of, services_of};

/// `Some`: the services stop first, within this time or else their own.
type Restart = Option<Option<Duration>>;

impl Planner<'_> {
    /// `named` are the services that the user has named, and which must exist.
    pub(super) fn start(
        &mut self,
        named: &[String],
        scope: &Scope,
        local: &Local,
        restart: Restart,
    ) -> anyhow::Result<()> {
        let vms = scope.vms(self.project, &self.seen)?;
        let selection = self.check_existing(named, scope, &vms)?;
        let (mut booted, mut renewed) = (BTreeSet::new(), BTreeMap::new());
        for vm in BTreeSet::from_iter(vms.iter().map(|(vm, _)| vm)) {
            let services = Vec::from_iter(vms.iter().filter(|it| it.0 == *vm).map(|it| it.1.clone()));
            if restart.is_some() {
                let unsaved = |service: &String| Warning::Unsaved { vm: vm.clone(), service: service.clone() };
                // A container that restarts in its running VM keeps its files.
                if !self.spec_of(vm)?.program().is_supervised() {
                    self.plan.warnings.extend(services.iter().map(unsaved));
                }
            } else {
                self.check_not_lost(vm)?;
            }
            if let Some(replaced) = self.renew_in_place(vm, &services, local, restart)? {
                renewed.insert(vm.clone(), replaced);
                continue;
            }
            if let Some((path, _)) = local.changed_files.get(vm) {
                self.renew_files(vm, &services, path, restart)?;
            }
            let (state, spec) = (self.state_of(vm)?, self.spec_of(vm)?.at_next_boot());
            if self.seen.is_down(state) || (restart.is_some() && state.program().containers.is_empty()) {
                self.admit(vm, &spec, &BTreeSet::new())?;
                booted.insert(vm.clone());
            }
        }
        let has_new_image = |vm: &String| {
            local.changed_files.contains_key(vm)
                || self.spec_of(vm).is_ok_and(|spec| !spec.has_same_image(&spec.at_next_boot()))
        };
        let guarded = BTreeSet::from_iter(booted.iter().chain(renewed.keys().filter(|vm| has_new_image(vm))).cloned());
        let is_expected = guarded.iter().any(has_new_image);
        self.then(OnProject::Guard { guard: Guard::Boots { vms: guarded, services: vms.clone() }, is_expected });
        for action in local.edits.actions() {
            self.then(action);
        }
        self.start_in_order(&selection, &vms, (booted, &renewed), restart)?;
        for action in local.edits.actions_after_starts() {
            self.then(action);
        }
        self.record_interrupted(|all| all.retain(|service| !selection.protected.contains(service)));
        self.then(OnProject::EndUpdate { is_whole: false });
        if !selection.in_docker.is_empty() {
            self.then(InDocker::AwaitAnnounced(selection.in_docker));
        }
        self.then(InDocker::AwaitStandIns);
        Ok(())
    }

    /// The services of a scope that have a VM or a container, in the order of their starts.
    fn check_existing(
        &mut self,
        named: &[String],
        scope: &Scope,
        vms: &BTreeSet<(String, String)>,
    ) -> anyhow::Result<Selection> {
        self.settle_move()?;
        self.check_engines_are_current()?;
        let has_container = |name: &String| self.seen.containers_of(name).next().is_some();
        for name in named {
            let (exists, kind) = match scope.in_docker.contains(name) {
                true => (has_container(name), "container"),
                false => (vms.iter().any(|(_, service)| service == name), "VM"),
            };
            ensure!(exists, "`{name}` has no {kind} yet: {COMPOSE} up -d {name}");
        }
        let order = self.project.whole().start_order(&[], true)?;
        let rank = |name: &String| order.iter().position(|service| service.name == *name);
        let mut selection = Selection {
            protected: vms.iter().map(|(_, service)| service.clone()).collect(),
            in_docker: scope.in_docker.iter().filter(|name| has_container(name)).cloned().collect(),
        };
        selection.protected.sort_by_key(rank);
        selection.in_docker.sort_by_key(rank);
        let lacks = if scope.in_docker.is_empty() { "no VMs" } else { "neither VMs nor containers" };
        ensure!(
            selection.all().next().is_some(),
            "the project `{}` has {lacks} yet: {COMPOSE} up -d",
            self.project.name
        );
        Ok(selection)
    }

    /// If a VM's guest can take the host's present files while it runs, returns the services that get some.
    fn renew_in_place(
        &mut self,
        vm: &str,
        services: &[String],
        local: &Local,
        restart: Restart,
    ) -> anyhow::Result<Option<Vec<String>>> {
        let (old, next) = (self.spec_of(vm)?, self.spec_of(vm)?.at_next_boot());
        let instances = |spec: &VmSpec| Vec::from_iter(services.iter().map(|it| spec.container(it)?.program.instance));
        // Other changes that wait in the record take a boot, or an `up`.
        if self.seen.is_down(self.state_of(vm)?)
            || instances(old) != instances(&next)
            || old.versions().keys().ne(next.versions().keys())
        {
            return Ok(None);
        }
        let Ok(Replacement { mut replaced, .. }) = self.replacement(vm, &next)? else { return Ok(None) };
        if let Some((path, changed)) = local.changed_files.get(vm) {
            let kept = |name: &String| next.container(name).map(|it| it.program.kept_files).unwrap_or_default();
            let has_it = |name: &String, volume: &str| kept(name).iter().any(|theirs| theirs.volume == volume);
            let is_shared = |name: &String| {
                kept(name).iter().any(|own| next.versions().keys().any(|it| it != name && has_it(it, &own.volume)))
            };
            if changed.iter().any(is_shared) {
                return Ok(None);
            }
            self.then(Action::Vm(vm.into(), OnVm::RenewFiles { path: path.clone() }));
            replaced.extend(changed.iter().cloned());
        }
        replaced.retain(|name| services.contains(name) && (restart.is_some() || !self.seen.is_active(vm, name)));
        Ok(Some(replaced))
    }

    /// Gives a VM new copies of the host's files by a boot, so a pod in which others run keeps the old.
    fn renew_files(&mut self, vm: &str, services: &[String], path: &str, restart: Restart) -> anyhow::Result<()> {
        let state = self.state_of(vm)?;
        let (members, is_pod) = (services_of(self.project, state), !state.program().containers.is_empty());
        let stays =
            |other: &&String| self.seen.is_active(vm, other) && !(restart.is_some() && services.contains(other));
        if let Some(other) = members.iter().find(stays) {
            self.warn(format!(
                "warning: {path} has changed, but `{vm}` keeps its old copy while `{other}` runs there. To boot them all \
                 with the new one: {COMPOSE} up -d"
            ));
            return Ok(());
        }
        self.then(Action::Vm(vm.into(), OnVm::RenewFiles { path: path.into() }));
        if is_pod && !self.seen.is_down(self.state_of(vm)?) {
            let grace = services.iter().map(|service| grace_of(self.project, service, restart.flatten())).max();
            self.then(Action::Vm(vm.into(), OnVm::Stop { grace: grace.unwrap_or_default() }));
            self.note_stopped(vm);
        }
        Ok(())
    }

    /// `unplaced`: the VMs that boot. `renewed`: by VM, the services that get new files in place.
    fn start_in_order(
        &mut self,
        selection: &Selection,
        vms: &BTreeSet<(String, String)>,
        (mut unplaced, renewed): (BTreeSet<String>, &BTreeMap<String, Vec<String>>),
        restart: Restart,
    ) -> anyhow::Result<()> {
        let running = BTreeSet::from_iter(vms.iter().filter(|(vm, service)| self.seen.is_active(vm, service)));
        // As in Docker, a restart awaits only a dependency that restarts the service.
        let awaited = |_: &String, dependency: &lockstep_compose::Dependency| restart.is_none() || dependency.restarts;
        let (mut started, mut in_docker) = (Started::new(), None);
        self.begin_stage();
        for stage in selection.in_stages(self.project)? {
            if !stage.in_docker.is_empty() {
                let mut after = Vec::from_iter(in_docker.map(Edge::required));
                stage.in_docker.iter().for_each(|name| after.extend(self.after_dependencies(name, &started, awaited)));
                let action = match restart {
                    Some(grace) => InDocker::Restart { services: stage.in_docker.clone(), grace },
                    None => InDocker::Start(self.states_in_docker(&stage.in_docker)),
                };
                let step = *in_docker.insert(self.add(action, after));
                started.extend(stage.in_docker.iter().map(|name| (name.clone(), step)));
            }
            for entry @ (vm, service) in stage.protected.iter().filter_map(|name| vms.iter().find(|it| it.1 == *name)) {
                if unplaced.remove(vm) {
                    self.place(vm, &self.spec_of(vm)?.at_next_boot(), Standby::MayComeLater)?;
                }
                let grace = grace_of(self.project, service, restart.flatten());
                let before = if running.contains(entry) { Before::Running } else { Before::Down };
                let action = match restart {
                    _ if renewed.get(vm).is_some_and(|replaced| replaced.contains(service)) => {
                        OnService::Replace { grace, before, starts: true }
                    }
                    Some(_) => OnService::Restart { grace, why: None },
                    None => OnService::Start(before),
                };
                let after = self.after_dependencies(service, &started, awaited);
                let step = self.add(Action::Service(vm.clone(), service.clone(), action), after);
                let step = self.add(Action::Vm(vm.clone(), OnVm::CheckPorts), vec![Edge::required(step)]);
                started.insert(service.clone(), step);
            }
        }
        for (vm, replaced) in renewed.iter().filter(|(_, replaced)| !replaced.is_empty()) {
            let after = replaced.iter().map(|service| Edge { step: started[service], is_required: false });
            self.add(Action::Vm(vm.clone(), OnVm::Commit { replaces_any: true }), after.collect());
        }
        Ok(())
    }

    /// Each of these services in Docker, with whether one of its containers runs.
    pub(super) fn states_in_docker(&self, services: &[String]) -> Vec<(String, Before)> {
        let runs = |service: &str| self.seen.containers_of(service).any(|container| container.is_running);
        services.iter().map(|it| (it.clone(), if runs(it) { Before::Running } else { Before::Down })).collect()
    }
}
