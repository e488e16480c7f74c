//! Moves a project from lockstep to Docker. Until the last step, lockstep keeps the current data under their names, so
//! the command can be repeated or given up at any point.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_cluster::local_system::invocation::{COMPOSE, docker_compose};
use lockstep_compose::Project;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::lone;
use lockstep_service::images::Images;
use lockstep_service::images::handover::Handover;

use super::containers;
use super::images;
use super::outflow::Outflow;
use super::record::{Move, Phase};
use super::session::Session;
use crate::backup::is_of;
use crate::engines::quoted;
use crate::inventory::Inventory;
use crate::origin::is_blank;
use crate::{Down, Stack, together};

/// Carries out `down --to-docker`.
pub fn to_docker(
    project: &Project,
    arbiter: Option<&ArbiterUri>,
    options: &Down,
    images: Images,
) -> anyhow::Result<()> {
    let session = Session::open(project.whole())?;
    runtime()?.block_on(async {
        let in_docker = Vec::from_iter(project.in_docker.services.keys().cloned());
        let mut services = Stack::open(project, arbiter).await?.leaving(&in_docker).await?;
        let staying = Vec::from_iter(in_docker.iter().filter(|name| !services.contains(*name)));
        if !staying.is_empty() {
            note!("Docker has these services already, and they stay as they are: {}", quoted(staying));
        }
        // Unless an engine has changed, the protected services are read as they were for their VMs.
        let source = if services.is_empty() { project } else { project.whole() };
        services.extend(project.services.keys().cloned());
        let part = if in_docker.is_empty() { project.clone() } else { source.only(&services) };
        let stack = Stack::open(&part, arbiter).await?;
        if until_signal(Box::pin(stack.depart(&session, Leaving::All(options), images))).await? {
            stack.forget_in_docker(|_| true).await?;
            lockstep_backup::schedules::remove(&stack.managed.writer.sessions, &stack.owner()).await?;
            lockstep_backup::files::forget(&stack.managed.writer.sessions, &project.name).await?;
            if stack.lone.is_some() {
                lone::forget(&project.name)?;
            }
            note!("Docker has `{}` with its current data. To go on there: {} up -d", project.name, docker_compose());
        }
        Ok(())
    })
}

/// Gives Docker the services of `part`, whose engine has changed. The others of its project stay.
pub(super) async fn depart_in_part(
    part: &Project,
    arbiter: Option<&ArbiterUri>,
    session: &Session,
    grace: Option<Duration>,
    images: Images,
) -> anyhow::Result<()> {
    let stack = Stack::open(part, arbiter).await?;
    note!("moving {} to Docker, as the files ask", quoted(part.services.keys()));
    until_signal(Box::pin(stack.depart(session, Leaving::Some(grace), images))).await.map(drop)
}

/// Whether a volume is of the services of this part of a project.
pub(super) fn is_only_of(part: &Project, volume: &str) -> bool {
    match Project::split_directory_volume(volume) {
        Some(_) => part.volumes.values().any(|own| own.name == volume),
        None => is_of(part, volume),
    }
}

/// Which services leave.
#[derive(Clone, Copy)]
enum Leaving<'a> {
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

impl Stack<'_> {
    /// Returns whether Docker has all services of the project now.
    async fn depart(&self, session: &Session, leaving: Leaving<'_>, images: Images) -> anyhow::Result<bool> {
        let (name, mut earlier) = (&self.project.name, self.own_move().await?);
        if let Some(record) = earlier.take_if(|record| !record.has_arrived()) {
            session.check_engine(&record)?;
            let is_meant = |service: &String| self.project.services.contains_key(service);
            if matches!(record.phase, Phase::Left { .. }) {
                self.finish_departure(session, &record).await?;
            } else if matches!(leaving, Leaving::Some(_)) && !record.services.iter().any(is_meant) {
                self.settle_move().await?;
            } else {
                self.undo_move(session, &record, leaving.grace()).await?;
                if let Leaving::All(_) = leaving {
                    match record.others {
                        None => note!("`{name}` had not moved yet, and is in Docker as before"),
                        Some(_) => {
                            note!("{} had not moved yet, and Docker goes on as before", quoted(&record.services))
                        }
                    }
                    return Ok(false);
                }
            }
            let rest =
                BTreeSet::from_iter(self.project.services.keys().filter(|it| !record.services.contains(*it)).cloned());
            if rest.is_empty() {
                return Ok(true);
            }
            let rest = self.project.only(&rest);
            let stack = Stack::open(&rest, Some(self.arbiter())).await?;
            return Box::pin(stack.depart(session, leaving, images)).await;
        }
        let record = self.hand_over(session, earlier, leaving, images).await?;
        self.finish_departure(session, &record).await.map(|()| true)
    }

    /// After Docker has got the data.
    async fn finish_departure(&self, session: &Session, record: &Move) -> anyhow::Result<()> {
        // No `up` may take them for current.
        let inventory = Inventory::take(self).await?;
        let stale = record.volumes.keys().filter(|volume| inventory.has(volume));
        inventory.replace(stale.map(|volume| (None, volume.clone())).collect()).await?;
        let (project, own) = (self.project.name.clone(), record.clone());
        let restore = move |engine: &lockstep_docker::client::Engine, _: &_| {
            engine.remove_notices(&project, &own.services)?;
            containers::release_names(engine, &project, &own.services)?;
            match own.phase == (Phase::Left { resumes: true }) {
                true => containers::resume(engine, &own.containers, None),
                false => containers::release(engine, &own.containers),
            }
        };
        session.ask(restore).await?;
        self.record_in_docker(&Vec::from_iter(record.services.iter().cloned())).await?;
        self.remove_move(record).await
    }

    /// The VMs of the enabled services.
    fn leaving_vms(&self, kind: Leaving<'_>) -> anyhow::Result<BTreeSet<String>> {
        let (leaving, staying): (Vec<_>, Vec<_>) = self.vms(&[])?.into_iter().partition(|it| !self.is_left_out(&it.1));
        let shared = staying.iter().find(|(vm, _)| leaving.iter().any(|it| it.0 == *vm));
        if let (Some((vm, service)), Leaving::All(_)) = (shared, kind) {
            bail!("`{service}` shares the VM `{vm}`, so it must move too (--profile)");
        }
        Ok(leaving.into_iter().map(|(vm, _)| vm).collect())
    }

    /// Gives Docker the images and the data, and removes the VMs. Returns the record that says so.
    async fn hand_over(
        &self,
        session: &Session,
        earlier: Option<Move>,
        leaving: Leaving<'_>,
        mut images: Images,
    ) -> anyhow::Result<Move> {
        let (project, vms, inventory) = (self.project, self.leaving_vms(leaving)?, Inventory::take(self).await?);
        let mut volumes =
            BTreeSet::from_iter(inventory.catalogue.volumes.keys().filter(|it| is_of(project, it)).cloned());
        if let Leaving::Some(_) = leaving {
            volumes.retain(|volume| is_only_of(project, volume));
        }
        ensure!(
            earlier.is_some() || !vms.is_empty() || !volumes.is_empty(),
            "lockstep has neither VMs nor volumes of `{}`, so there is nothing to move",
            project.name
        );
        for (vm, state) in &self.managed.view()?.vms {
            let used = BTreeSet::from_iter(state.spec.iter().flat_map(|spec| spec.is.volumes()));
            let is_shared = |volume: &&String| project.volumes.values().any(|it| it.name == **volume);
            if let Some(volume) = used.iter().find(is_shared).filter(|_| !vms.contains(vm)) {
                bail!("the VM `{vm}` has the volume `{volume}` too, and would not move: remove it first");
            }
            let is_leaving = |volume: &String| matches!(leaving, Leaving::All(_)) || is_only_of(project, volume);
            volumes.extend(used.into_iter().filter(|it| vms.contains(vm) && inventory.has(it) && is_leaving(it)));
        }
        let mut written = BTreeSet::new();
        for volume in volumes {
            written.extend((!is_blank(&inventory.known, &volume).await?).then_some(volume));
        }

        let (own, ran) = (project.clone(), images::ran(project, &*self.view()?, images.store()).await?);
        let outflow = session.ask(move |engine, couriers| {
            containers::check_stopped(&own, &containers::of_services(&own, &engine.containers()?)?)?;
            Outflow::survey(engine, couriers, &own, Handover::observe(engine, &own, ran, &mut images)?, &written)
        });
        let outflow = outflow.await?;
        outflow.check(self).await?;
        if session.info.is_rootless() {
            outflow.warn_of_unmapped_owners();
        }
        let own = project.clone();
        let outflow = session.ask(move |engine, couriers| outflow.prepare(engine, couriers, &own)).await?;

        let new = || {
            let (services, containers, volumes, aside, others) = Default::default();
            Move {
                phase: Phase::Moved,
                engine: session.info.name.clone(),
                services,
                containers,
                volumes,
                aside,
                others,
            }
        };
        let mut record = earlier.map_or_else(new, Move::joined);
        let advice = match leaving {
            Leaving::All(_) => format!("go on: {COMPOSE} down --to-docker; or stay: {COMPOSE} up -d"),
            Leaving::Some(_) => format!("run `{COMPOSE} up -d` again: to go on, or with the former `engine` to stay"),
        };
        note!("if this command is killed, start nothing in Docker, but {advice}");
        let copied = self.stop_and_copy(session, &outflow, &vms, &mut record, leaving.grace()).await;
        copied.map_err(|error| {
            anyhow!("{error:#}. lockstep still has the current data, so start nothing in Docker, but {advice}")
        })?;
        let names = self.stand_in_names().await?;
        match leaving {
            Leaving::All(options) => self.take_vms_down(options, false).await?,
            Leaving::Some(_) => together(vms.iter().map(|vm| self.remove(vm, Duration::ZERO))).await?,
        }
        self.await_stand_ins(&names).await?;
        record.engine.clone_from(&session.info.name);
        let phase = Phase::Left { resumes: record.phase == Phase::Starting };
        let record =
            record.split(project.services.keys().cloned().collect(), outflow.volumes().cloned().collect(), phase);
        self.record_move(&record).await.map(|()| record)
    }

    async fn stop_and_copy(
        &self,
        session: &Session,
        outflow: &Outflow,
        vms: &BTreeSet<String>,
        record: &mut Move,
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        // A complete copy is never written again: after it, Docker's data may be a mixture.
        let now = || chrono::Local::now().format(".old-%Y%m%d-%H%M%S").to_string();
        let suffix = record.aside.get_or_insert_with(now).clone();
        self.record_move(record).await?;
        outflow.copy_aside(session, suffix).await?;
        record.aside = None;
        self.record_move(record).await?;

        let services = Vec::from_iter(self.vms(&[])?.into_iter().filter(|it| vms.contains(&it.0)).map(|it| it.1));
        if !services.is_empty() {
            self.stop_vms(&services, grace).await?;
        }
        let boots = async || {
            self.managed.renewed().await?;
            let generation = |vm: &String| {
                let state = Some(self.state_of(vm)?).filter(|state| state.stays_down());
                Ok(state.with_context(|| format!("something has started `{vm}`"))?.register.map(|it| it.generation))
            };
            vms.iter().map(generation).collect::<anyhow::Result<Vec<_>>>()
        };
        let before = boots().await?;
        outflow.copy(self, session).await?;
        ensure!(boots().await? == before, "something has started a service meanwhile");
        let own = self.project.clone();
        let check = move |engine: &lockstep_docker::client::Engine, _: &_| {
            containers::check_stopped(&own, &containers::of_services(&own, &engine.containers()?)?)
        };
        session.ask(check).await
    }
}
