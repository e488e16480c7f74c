//! The plans of `start` and `restart`. Services keep their settings, and get the host's files as they are now.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use lockstep_cluster::local_system::invocation::COMPOSE;

use super::admission::Standby;
use super::order::Started;
use super::{Action, Before, Edge, Guard, InDocker, Local, OnProject, OnService, OnVm, Planner, Scope, Warning};
use crate::{Selection, grace_of, services_of};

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
        let mut booted = BTreeSet::new();
        for vm in BTreeSet::from_iter(vms.iter().map(|(vm, _)| vm)) {
            let services = Vec::from_iter(vms.iter().filter(|it| it.0 == *vm).map(|it| it.1.clone()));
            if restart.is_some() {
                let unsaved = |service: &String| Warning::Unsaved { vm: vm.clone(), service: service.clone() };
                self.plan.warnings.extend(services.iter().map(unsaved));
            } else {
                self.check_not_lost(vm)?;
            }
            if let Some(path) = local.changed_files.get(vm) {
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
        let is_expected = booted.iter().any(has_new_image);
        self.then(OnProject::Guard { guard: Guard::Boots { vms: booted.clone(), services: vms.clone() }, is_expected });
        self.start_in_order(&selection, &vms, booted, restart)?;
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

    /// Gives a VM new copies of the host's files. Only a boot brings them, so a pod in which others run keeps the old.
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

    /// `unplaced`: the VMs that boot.
    fn start_in_order(
        &mut self,
        selection: &Selection,
        vms: &BTreeSet<(String, String)>,
        mut unplaced: BTreeSet<String>,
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
                let action = match restart {
                    Some(grace) => OnService::Restart { grace: grace_of(self.project, service, grace), why: None },
                    None => OnService::Start(if running.contains(entry) { Before::Running } else { Before::Down }),
                };
                let after = self.after_dependencies(service, &started, awaited);
                let step = self.add(Action::Service(vm.clone(), service.clone(), action), after);
                let step = self.add(Action::Vm(vm.clone(), OnVm::CheckPorts), vec![Edge::required(step)]);
                started.insert(service.clone(), step);
            }
        }
        Ok(())
    }

    /// Each of these services in Docker, with whether one of its containers runs.
    pub(super) fn states_in_docker(&self, services: &[String]) -> Vec<(String, Before)> {
        let runs = |service: &str| self.seen.containers_of(service).any(|container| container.is_running);
        services.iter().map(|it| (it.clone(), if runs(it) { Before::Running } else { Before::Down })).collect()
    }
}
