//! The steps of moves from and to Docker. At any time, the move's record says which of the two has the current data.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::local_system::invocation::{COMPOSE, docker_compose};
use lockstep_compose::Project;

use super::down::Links;
use super::{
    Arrival, Departure, InDocker, InMove, Link, Local, Observed, OnProject, OnStorage, Plan, Planner, Scope, WantedVm,
};
use crate::{Down, Move, Phase, check_have_arrived, check_none_leaves, is_left_out, is_of, is_only_of, quoted, vms_in};

/// Which services move out.
#[derive(Clone, Copy)]
pub enum Leaving<'a> {
    /// With `down`.
    All(&'a Down),
    /// With `up`, which then gives the other services of their VMs new ones. They have so much time to end.
    Some(Option<Duration>),
}

impl Leaving<'_> {
    fn grace(self) -> Option<Duration> {
        match self {
            Leaving::All(options) => options.grace,
            Leaving::Some(grace) => grace,
        }
    }
}

/// The plan of `down --to-docker`.
pub fn to_docker(seen: &Observed, departure: &Departure<'_>, options: &Down) -> anyhow::Result<Plan> {
    let mut planner = Planner::new(departure.part, seen);
    planner.depart(departure, Leaving::All(options))?;
    Ok(planner.finish())
}

/// The plan that removes what a move in has made, after Docker's containers run again.
pub fn undo_arrival(project: &Project, seen: &Observed, record: &Move) -> anyhow::Result<Plan> {
    let mut planner = Planner::new(project, seen);
    planner.take_back(record, true)?;
    Ok(planner.finish())
}

/// The plan that ends an unfinished move without its engine. Of all data, only its own incomplete copies are deleted.
/// `engine`: the name of this computer's, if that answers.
pub fn abandon_move(project: &Project, seen: &Observed, engine: Option<&str>) -> anyhow::Result<Plan> {
    let record = seen.record.clone().filter(|record| !record.has_arrived());
    let record = record.with_context(|| format!("no move of `{}` waits for a Docker Engine", project.name))?;
    ensure!(
        engine != Some(&record.engine),
        "Docker on `{}` answers, so this ends the move in order: {COMPOSE} down --to-docker",
        record.engine
    );
    let mut planner = Planner::new(project, seen);
    planner.remove_vms_of(&record)?;
    // A complete copy may be all that is left of the data, but Docker may also have gone on after it.
    planner.set_aside(record.complete_copies(&seen.catalogue));
    planner.discard_copies(&record);
    planner.remove_move(record.clone());
    planner.then(InMove::Abandon(record));
    Ok(planner.finish())
}

/// The part of the project whose data a move out copies, after it has dealt with an unfinished move. `None`: there is
/// none.
pub fn rest_of_departure(part: &Project, record: Option<&Move>, leaving: Leaving<'_>) -> Option<Project> {
    let Some(unfinished) = record.filter(|record| !record.has_arrived()) else { return Some(part.clone()) };
    let only_undoes = matches!(leaving, Leaving::All(_)) && !matches!(unfinished.phase, Phase::Left { .. });
    let rest = BTreeSet::from_iter(part.services.keys().filter(|it| !unfinished.services.contains(*it)).cloned());
    (!only_undoes && !rest.is_empty()).then(|| part.only(&rest))
}

/// The VMs and the volumes that leave with this part of a project.
pub fn scope_of_departure(
    part: &Project,
    seen: &Observed,
    leaving: Leaving<'_>,
) -> anyhow::Result<(BTreeSet<String>, BTreeSet<String>)> {
    let is_all = matches!(leaving, Leaving::All(_));
    let (own, staying): (Vec<_>, Vec<_>) =
        vms_in(part, &seen.view, &[])?.into_iter().partition(|it| !is_left_out(part, &it.1));
    let vms = BTreeSet::from_iter(own.into_iter().map(|(vm, _)| vm));
    if let Some((vm, service)) = staying.iter().find(|(vm, _)| is_all && vms.contains(vm)) {
        bail!("`{service}` shares the VM `{vm}`, so it must move too (--profile)");
    }
    let is_leaving =
        |volume: &String| seen.catalogue.volumes.contains_key(volume) && (is_all || is_only_of(part, volume));
    let mut volumes =
        BTreeSet::from_iter(seen.catalogue.volumes.keys().filter(|it| is_of(part, it) && is_leaving(it)).cloned());
    let has_moved_in = seen.record.as_ref().is_some_and(|record| record.has_arrived() || record.others.is_some());
    ensure!(
        has_moved_in || !vms.is_empty() || !volumes.is_empty(),
        "lockstep has neither VMs nor volumes of `{}`, so there is nothing to move",
        part.name
    );
    for (vm, state) in &seen.view.vms {
        let used = BTreeSet::from_iter(state.spec.iter().flat_map(|spec| spec.is.volumes()));
        if vms.contains(vm) {
            volumes.extend(used.into_iter().filter(is_leaving));
        } else if let Some(volume) = used.iter().find(|volume| part.volumes.values().any(|it| it.name == **volume)) {
            bail!("the VM `{vm}` has the volume `{volume}` too, and would not move: remove it first");
        }
    }
    Ok((vms, volumes))
}

impl<'a> Planner<'a> {
    fn remove_move(&mut self, record: Move) {
        self.seen.record = record.others.as_deref().cloned();
        self.then(InMove::Remove(record));
    }

    /// Notes that Docker does not have the current data of the services that are meant.
    pub(super) fn forget_in_docker(&mut self, is_meant: impl Fn(&String) -> bool) {
        let services =
            Vec::from_iter(self.seen.recorded.extract_if(.., |it, _| is_meant(it)).map(|(service, _)| service));
        if !services.is_empty() {
            self.then(InDocker::Forget(services));
        }
    }

    /// Before any boot: fails while Docker has the current data of an unfinished move, and else ends the move.
    pub(super) fn settle_move(&mut self) -> anyhow::Result<()> {
        let Some(record) = self.seen.record.clone() else { return Ok(()) };
        record.check_finished(&self.project.name)?;
        if record.phase == Phase::Starting {
            self.seen.recorded.retain(|service, _| !record.services.contains(service));
            self.seen.record = Some(Move { phase: Phase::Moved, ..record.joined() });
            self.then(InMove::Settle);
        }
        Ok(())
    }

    /// Fails if Docker would start a service on data that are older than lockstep's.
    pub(super) fn check_engines_are_current(&self) -> anyhow::Result<()> {
        check_none_leaves(&self.seen.leaving)
    }

    /// Fails if one of these services would start without the data that it had in Docker.
    pub(super) fn check_have_arrived<'n>(&self, services: impl IntoIterator<Item = &'n String>) -> anyhow::Result<()> {
        check_have_arrived(&self.seen.recorded, self.seen.record.as_ref(), services)
    }

    /// The networks of a link that are not linked yet.
    pub(super) fn unlinked(&self, link: &Link) -> Vec<String> {
        let is_linked = |name: &String| {
            let mut networks = self.seen.networks.iter().filter(|network| network.name == *name);
            networks.any(|network| network.links.iter().any(|known| known.host == link.host))
        };
        link.networks.iter().filter(|name| !is_linked(name)).cloned().collect()
    }

    fn set_aside(&mut self, mut volumes: Vec<String>) {
        volumes.retain(|volume| self.seen.catalogue.volumes.remove(volume).is_some());
        if !volumes.is_empty() {
            self.then(OnStorage::SetAside(volumes));
        }
    }

    /// Removes the VMs of a move in, in which no service has run.
    fn remove_vms_of(&mut self, record: &Move) -> anyhow::Result<()> {
        let named = Vec::from_iter(self.vms(&[])?.into_iter().map(|it| it.1).filter(|it| record.services.contains(it)));
        if record.phase != Phase::Stopping || named.is_empty() {
            return Ok(());
        }
        self.take_down(&Scope { named, in_docker: Vec::new() }, &Local::default(), &Down::default(), Links::Ignore)
    }

    fn discard_copies(&mut self, record: &Move) {
        let copies = record.copies(&self.seen.catalogue);
        self.seen.catalogue.volumes.retain(|name, _| !copies.contains(name));
        if !copies.is_empty() {
            self.then(InMove::DiscardCopies(copies));
        }
    }

    /// Removes the VMs and the volumes that an unfinished move in has made.
    fn discard(&mut self, record: &Move) -> anyhow::Result<()> {
        self.remove_vms_of(record)?;
        self.discard_copies(record);
        Ok(())
    }

    /// After the project's volumes were deleted.
    pub(super) fn forget_move(&mut self) {
        if let Some(record) = self.seen.record.take() {
            self.discard_copies(&record);
        }
        self.then(InMove::Forget);
    }

    /// Copies Docker's data while its containers run, stops them, and copies the rest. `vms`: all that `up` wants.
    pub(super) fn arrive(&mut self, arrival: &Arrival, vms: &[WantedVm]) -> anyhow::Result<()> {
        let has_vms = !self.vms(&[])?.is_empty();
        let (earlier, others) = Move::before_arrival(self.seen.record.clone(), has_vms, &self.seen.catalogue);
        if let Some(earlier) = &earlier {
            self.discard(earlier)?;
        }
        for WantedVm { services, spec, .. } in vms.iter().filter(|vm| !self.seen.view.vms.contains_key(&vm.name)) {
            let used_mib = services.iter().filter_map(|it| arrival.memory.get(it)).sum::<u64>().div_ceil(1 << 20);
            ensure!(
                used_mib <= spec.memory_mib,
                "`{}` uses {used_mib} MiB of memory in Docker, and its VM would have {}: raise `mem_limit`",
                services.join("` with `"),
                spec.memory_mib
            );
        }
        let replaced =
            Vec::from_iter(arrival.volumes.keys().filter(|it| self.seen.catalogue.volumes.contains_key(*it)).cloned());
        for volume in &replaced {
            crate::check_unnamed(&self.seen.view, volume)?;
            self.warn(format!(
                "warning: lockstep has a volume `{volume}` already. Docker's replaces it, and it gets another name"
            ));
        }
        let record = Move {
            phase: earlier.map_or(Phase::Drafting, |earlier| earlier.phase),
            engine: arrival.engine.clone(),
            services: arrival.services.iter().chain(arrival.containers.iter().map(|it| &it.service)).cloned().collect(),
            containers: arrival.containers.clone(),
            volumes: arrival.volumes.keys().map(|volume| (volume.clone(), None)).collect(),
            aside: None,
            others: others.map(Box::new),
        };
        self.then(InMove::Begin { record: record.clone(), way_back: arrival.way_back.clone() });
        self.then(InMove::Link(self.unlinked(&arrival.link)));
        self.then(InMove::Draft(arrival.volumes.clone()));
        self.then(InMove::Enter(Phase::Stopping));
        self.then(InMove::StopContainers(record.containers.iter().map(|it| it.service.clone()).collect()));
        self.then(InMove::Complete);
        self.then(InMove::Commit { replaced });
        self.then(InMove::Enter(Phase::Starting));
        self.seen.record = Some(Move { phase: Phase::Starting, ..record });
        Ok(())
    }

    /// Deals with an unfinished move, and gives Docker the other services of the part.
    pub(super) fn depart(&mut self, departure: &Departure<'a>, leaving: Leaving<'_>) -> anyhow::Result<()> {
        let (whole, part) = (self.project, departure.part);
        if departure.rest.is_some() {
            self.then(InMove::Prepare(departure.images.clone()));
        }
        self.project = part;
        if let Some(record) = self.seen.record.clone().filter(|record| !record.has_arrived()) {
            record.check_engine(&departure.engine)?;
            let is_meant = record.services.iter().any(|service| part.services.contains_key(service));
            match (record.phase, leaving) {
                (Phase::Left { .. }, Leaving::All(_)) => self.finish_departure(record, departure.rest.is_none()),
                (Phase::Left { .. }, Leaving::Some(_)) => self.finish_departure(record, false),
                (_, Leaving::Some(_)) if !is_meant => record.check_finished(&part.name)?,
                (_, Leaving::Some(_)) => self.undo(&record, leaving)?,
                (_, Leaving::All(_)) => {
                    self.undo(&record, leaving)?;
                    self.plan.conclusion.push(match record.others {
                        None => format!("`{}` had not moved yet, and is in Docker as before", part.name),
                        Some(_) => {
                            format!("{} had not moved yet, and Docker goes on as before", quoted(&record.services))
                        }
                    });
                }
            }
        }
        if let Some(rest) = departure.rest {
            self.project = rest;
            self.hand_over(departure, leaving)?;
        }
        self.seen.leaving.retain(|service| !part.services.contains_key(service));
        self.project = whole;
        Ok(())
    }

    /// Lets the services of a move in run in Docker as before. That comes first, because the cluster may be what fails.
    fn undo(&mut self, record: &Move, leaving: Leaving<'_>) -> anyhow::Result<()> {
        if record.phase == Phase::Stopping {
            self.then(InMove::Resume { record: record.clone(), grace: leaving.grace() });
        }
        self.take_back(record, matches!(leaving, Leaving::All(_)))
    }

    /// Leaves nothing of an unfinished move in. If that `is_final`, and lockstep has nothing else of the project, its files
    /// go too.
    fn take_back(&mut self, record: &Move, is_final: bool) -> anyhow::Result<()> {
        self.discard(record)?;
        let has_volumes = self.seen.catalogue.volumes.keys().any(|volume| is_of(self.project, volume));
        if is_final && !has_volumes && self.vms(&[])?.is_empty() {
            self.forget_files();
        }
        self.remove_move(record.clone());
        Ok(())
    }

    /// Until the record says otherwise, lockstep keeps the current data under their names. So the command can be repeated
    /// or given up at any point.
    fn hand_over(&mut self, departure: &Departure<'_>, leaving: Leaving<'_>) -> anyhow::Result<()> {
        let (vms, _) = scope_of_departure(self.project, &self.seen, leaving)?;
        let record = self.seen.record.clone().map_or_else(|| Move::moved(&departure.engine), Move::joined);
        let advice = match leaving {
            Leaving::All(_) => format!("go on: {COMPOSE} down --to-docker; or stay: {COMPOSE} up -d"),
            Leaving::Some(_) => format!("run `{COMPOSE} up -d` again: to go on, or with the former `engine` to stay"),
        };
        self.advice = Some(format!("lockstep still has the current data, so start nothing in Docker, but {advice}"));
        self.then(InMove::CopyAside { record: record.clone(), advice });
        let mut stopped = self.vms(&[])?;
        stopped.retain(|(vm, _)| vms.contains(vm));
        self.stop_services(stopped, &[], leaving.grace())?;
        self.then(InMove::CopyOut { volumes: departure.volumes.clone(), vms: vms.clone() });
        self.advice = None;
        match leaving {
            Leaving::All(options) => self.take_down(&Scope::default(), &Local::default(), options, Links::Ignore)?,
            Leaving::Some(_) => {
                self.begin_stage();
                vms.iter().for_each(|vm| self.remove_vm(vm, Duration::ZERO, Some("a service of it moves to Docker")));
            }
        }
        self.then(InDocker::AwaitStandIns);
        let (services, volumes) = (self.project.services.keys().cloned(), departure.volumes.keys().cloned());
        let phase = Phase::Left { resumes: record.phase == Phase::Starting };
        let record =
            Move { engine: departure.engine.clone(), ..record }.split(services.collect(), volumes.collect(), phase);
        self.then(InMove::Record(record.clone()));
        self.finish_departure(record, matches!(leaving, Leaving::All(_)));
        Ok(())
    }

    /// After Docker has got the data. The record goes last, so that the same command completes this.
    fn finish_departure(&mut self, record: Move, ends_project: bool) {
        // No `up` may take them for current.
        self.set_aside(record.volumes.keys().cloned().collect());
        self.then(InMove::Release(record.clone()));
        if ends_project {
            self.forget_in_docker(|_| true);
            self.remove_schedule();
            self.forget_files();
            if self.seen.is_lone {
                self.then(OnProject::RecordLone(false));
            }
            let (name, command) = (&self.project.name, docker_compose());
            self.plan
                .conclusion
                .push(format!("Docker has `{name}` with its current data. To go on there: {command} up -d"));
        } else {
            self.then(InDocker::Record(record.services.iter().cloned().collect()));
            self.seen.recorded.extend(record.services.iter().map(|service| (service.clone(), record.engine.clone())));
        }
        self.remove_move(record);
    }
}
