//! The stage of `up` in which the services get their settings and start, each as soon as its dependencies are ready.

use std::collections::{BTreeMap, BTreeSet};

use super::{Treatment, UpPlanner};
use crate::admission::Standby;
use crate::order::Started;
use crate::{
    Action, Before, Edge, Effect, Expected, InDocker, OnProject, OnService, OnVm, Selection, WantedVm, grace_of,
    listed, quoted,
};

/// What the stage has so far.
#[derive(Default)]
struct Starts {
    /// The treatments that have no step yet, by VM.
    treatments: BTreeMap<String, Treatment>,
    /// For each VM, the step that gives it its settings.
    settings: BTreeMap<String, Option<usize>>,
    /// The services that run, and that no treatment stops.
    running: BTreeSet<String>,
    /// For each VM that gets its settings in place, the services that are replaced.
    replaced: BTreeMap<String, Vec<String>>,
    started: Started,
    /// The services that start anew.
    booted: BTreeSet<String>,
    /// The services of which only Docker decides that, each with whether it is expected.
    undecided: BTreeMap<String, bool>,
}

impl UpPlanner<'_> {
    pub(super) fn start_all(&mut self) -> anyhow::Result<()> {
        let (project, wanted, mut starts) = (self.planner.project, self.wanted, Starts::default());
        for vm in &wanted.vms {
            let treatment = self.treatment(vm)?;
            let running = vm.services.iter().filter(|service| self.planner.seen.is_active(&vm.name, service));
            match &treatment {
                Treatment::Update { effect: Effect::Reboot { stopped, why }, .. } => {
                    if stopped.len() > 1 {
                        let (vm, stopped) = (&vm.name, listed(stopped));
                        self.planner.warn(format!("the change boots `{vm}`, and so all of {stopped}: {why}"));
                    }
                    self.displaced.extend(stopped.iter().cloned());
                }
                Treatment::Update { effect: Effect::InPlace(replacement), .. } => {
                    starts.running.extend(running.cloned());
                    starts.replaced.insert(vm.name.clone(), replacement.replaced.clone());
                }
                _ => starts.running.extend(running.cloned()),
            }
            starts.treatments.insert(vm.name.clone(), treatment);
        }
        self.remember(self.displaced.clone());
        self.planner.begin_stage();
        for vm in self.created.clone() {
            self.planner.add(Action::Vm(vm, OnVm::List { is_news: false }), Vec::new());
        }

        // A service that is not wanted starts only if it ran until a change stopped its VM.
        let is_started = |name: &String| {
            wanted.selection.protected.contains(name)
                || (self.planner.seen.interrupted.contains(name) && self.vm_of(name).is_some())
        };
        let order = project.whole().start_order(&[], true)?.into_iter().map(|service| service.name.clone());
        let all =
            Selection { protected: order.filter(is_started).collect(), in_docker: wanted.selection.in_docker.clone() };
        self.planner.begin_stage();
        let mut in_docker = None;
        for mut stage in all.in_stages(project)? {
            if !stage.in_docker.is_empty() {
                in_docker = Some(self.start_containers(&stage.in_docker, in_docker, &mut starts));
            }
            // A pod gets its settings for the first of its services, which should be one that waits for nothing.
            stage.protected.sort_by_key(|name| !project.whole().services[name].depends_on.is_empty());
            for service in &stage.protected {
                self.start_service(service, &mut starts)?;
            }
        }
        for vm in &wanted.vms {
            self.complete_replacement(vm, &mut starts)?;
        }
        for vm in wanted.vms.iter().filter(|vm| !self.created.contains(&vm.name) && !vm.is_listed) {
            // A VM that has gone back to its old version keeps its old labels.
            let after =
                vm.services.iter().filter_map(|service| starts.started.get(service).copied().map(Edge::required));
            if self.options.changes_existing() {
                self.planner.add(Action::Vm(vm.name.clone(), OnVm::List { is_news: true }), after.collect());
            }
        }
        self.schedule();
        self.planner.record_interrupted(|interrupted| interrupted.retain(|service| !all.protected.contains(service)));
        self.planner.then(OnProject::EndUpdate { is_whole: self.options.services.is_empty() });
        self.planner.begin_stage();
        for vm in &wanted.vms {
            self.planner.add(Action::Vm(vm.name.clone(), OnVm::CheckPorts), Vec::new());
        }
        Ok(())
    }

    /// Replaces the outdated services that the command does not start, and then lets the record say so.
    fn complete_replacement(&mut self, vm: &WantedVm, starts: &mut Starts) -> anyhow::Result<()> {
        let Some(replaced) = starts.replaced.get(&vm.name).cloned() else { return Ok(()) };
        let settings = Vec::from_iter(self.give_settings(vm, &[], starts)?.map(Edge::required));
        let mut after = settings.clone();
        for service in &replaced {
            let step = starts.started.get(service).copied().unwrap_or_else(|| {
                let action = self.replace(service, false, starts);
                self.planner.add(Action::Service(vm.name.clone(), service.clone(), action), settings.clone())
            });
            after.push(Edge { step, is_required: false });
        }
        self.planner.add(Action::Vm(vm.name.clone(), OnVm::Commit { replaces_any: !replaced.is_empty() }), after);
        Ok(())
    }

    fn replace(&self, service: &String, is_started: bool, starts: &Starts) -> OnService {
        OnService::Replace {
            grace: grace_of(self.planner.project, service, self.options.grace),
            before: if starts.running.contains(service) { Before::Running } else { Before::Down },
            starts: is_started,
        }
    }

    /// The step that gives a VM its settings, if it needs one. Only the first call adds it.
    fn give_settings(&mut self, vm: &WantedVm, after: &[Edge], starts: &mut Starts) -> anyhow::Result<Option<usize>> {
        let name = &vm.name;
        let Some(treatment) = starts.treatments.remove(name) else { return Ok(starts.settings[name]) };
        let action = match treatment {
            Treatment::AsRecorded => {
                if self.planner.seen.is_down(self.planner.state_of(name)?) {
                    let standby = if self.created.contains(name) { self.standby } else { Standby::MayComeLater };
                    self.planner.place(name, &self.planner.spec_of(name)?.at_next_boot(), standby)?;
                }
                None
            }
            Treatment::Keep => Some(OnVm::Keep),
            Treatment::Defer(changes) => Some(OnVm::Defer { changes }),
            Treatment::Update { changes, volumes, effect } => {
                match effect {
                    Effect::Live | Effect::InPlace(_) => {}
                    Effect::Boot => self.planner.place(name, &vm.spec, Standby::MayComeLater)?,
                    Effect::Reboot { .. } => {
                        self.planner.place(name, &vm.spec, self.planner.standby_for_update(name)?)?
                    }
                }
                let sole = (!vm.is_pod()).then(|| vm.services[0].clone());
                Some(OnVm::Update { sole, changes, volumes, effect })
            }
        };
        let step = action.map(|action| self.planner.add(Action::Vm(name.clone(), action), after.to_vec()));
        starts.settings.insert(name.clone(), step);
        Ok(step)
    }

    fn start_service(&mut self, service: &String, starts: &mut Starts) -> anyhow::Result<()> {
        let (project, vm) = (self.planner.project, self.vm_of(service).expect("each service has a VM"));
        let mut after = self.planner.after_dependencies(service, &starts.started, |_, _| true);
        let settings = self.give_settings(vm, &after, starts)?;
        after.extend(settings.map(Edge::required));
        let grace = grace_of(project, service, self.options.grace);
        let dependencies = project.whole().services[service].depends_on.iter();
        let leaders =
            dependencies.filter(|(_, it)| it.restarts && self.options.changes_existing()).map(|(name, _)| name);
        let (certain, undecided): (Vec<_>, Vec<_>) = leaders
            .filter(|name| starts.booted.contains(*name) || starts.undecided.contains_key(*name))
            .partition(|name| starts.booted.contains(*name));
        let action = if starts.replaced.get(&vm.name).is_some_and(|replaced| replaced.contains(service)) {
            self.replace(service, true, starts)
        } else if !starts.running.contains(service) {
            OnService::Start(if self.displaced.contains(service) { Before::Interrupted } else { Before::Down })
        } else if self.options.is_recreated(service) {
            OnService::Restart { grace, why: Some("--force-recreate".into()) }
        } else if !certain.is_empty() {
            OnService::Restart { grace, why: Some(follows(certain)) }
        } else if !undecided.is_empty() {
            let is_expected = undecided.iter().any(|name| starts.undecided[*name]);
            starts.undecided.insert(service.clone(), is_expected);
            OnService::Follow { leaders: undecided.into_iter().cloned().collect(), grace, is_expected }
        } else {
            OnService::Start(Before::Running)
        };
        if !matches!(action, OnService::Follow { .. } | OnService::Start(Before::Running)) {
            starts.booted.insert(service.clone());
        }
        let step = match (settings, action) {
            // A VM of one service runs once it has its settings.
            (Some(step), OnService::Start(_)) if !vm.is_pod() => step,
            (_, action) => self.planner.add(Action::Service(vm.name.clone(), service.clone(), action), after),
        };
        starts.started.insert(service.clone(), step);
        Ok(())
    }

    /// Docker Compose orders these services among themselves. It runs once at a time, after the step `earlier`.
    fn start_containers(&mut self, services: &[String], earlier: Option<usize>, starts: &mut Starts) -> usize {
        let mut after = Vec::from_iter(earlier.map(Edge::required));
        for service in services {
            after.extend(self.planner.after_dependencies(service, &starts.started, |_, _| true));
        }
        let action = self.up_in_docker(services, &starts.booted);
        if let InDocker::Up { services, .. } = &action {
            starts.undecided.extend(services.iter().map(|(name, it)| (name.clone(), *it != Expected::Nothing)));
        }
        let step = self.planner.add(action, after);
        starts.started.extend(services.iter().map(|service| (service.clone(), step)));
        step
    }

    /// `booted`: the protected services that have started anew by then.
    pub(super) fn up_in_docker(&self, services: &[String], booted: &BTreeSet<String>) -> InDocker {
        let (options, seen) = (self.options, &self.planner.seen);
        let expected = |service: &String| {
            let dependencies = self.planner.project.whole().services[service].depends_on.iter();
            let leaders =
                Vec::from_iter(dependencies.filter(|(name, it)| it.restarts && booted.contains(*name)).map(|it| it.0));
            let mut containers = seen.containers_of(service);
            if !containers.any(|container| container.is_running) {
                if options.skips_start { Expected::Nothing } else { Expected::Start }
            } else if options.is_recreated(service) {
                Expected::Restart("--force-recreate".into())
            } else if options.keeps_containers() {
                Expected::Nothing
            } else if seen.containers_of(service).any(|container| container.is_outdated) {
                Expected::Restart("its settings or its image have changed".into())
            } else if !leaders.is_empty() {
                Expected::Restart(follows(leaders))
            } else {
                Expected::Nothing
            }
        };
        InDocker::Up {
            services: services.iter().map(|it| (it.clone(), expected(it))).collect(),
            started: booted.clone(),
        }
    }
}

/// Why a service restarts after these.
fn follows<'a>(leaders: impl IntoIterator<Item = &'a String>) -> String {
    format!("its `depends_on` restarts it with {}", quoted(leaders))
}
