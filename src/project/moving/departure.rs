//! Finds the places in Docker for the services that move out, and copies their data there.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_compose::Project;
use lockstep_docker::client::Engine;
use lockstep_plan::{Move, Phase, is_for_file_of};
use lockstep_service::images::Images;
use lockstep_service::images::handover::Handover;

use super::outflow::Outflow;
use super::session::Session;
use super::{containers, files, images};
use crate::Stack;
use crate::inventory::Inventory;
use crate::origin::is_blank;

/// Fails if Docker runs a service of this part of a project.
fn check_stopped(engine: &Engine, part: &Project) -> anyhow::Result<()> {
    containers::check_stopped(part, &containers::of_services(part, &engine.containers()?)?)
}

/// What the names of the copies of Docker's older data end with.
fn aside_suffix() -> String {
    chrono::Local::now().format(".old-%Y%m%d-%H%M%S").to_string()
}

/// A move out.
pub(crate) struct Outbound {
    /// The part of the project whose data are copied.
    pub part: Project,
    /// The names of the images that Docker gets.
    pub images: Vec<String>,
    /// Each volume that has data, with its place in Docker.
    pub volumes: BTreeMap<String, String>,
    /// Each step takes it, and puts it back.
    outflow: RefCell<Option<Outflow>>,
}

impl Outbound {
    /// Finds places for those of the `volumes` that have data. Fails if Docker cannot take them, or runs the services.
    pub async fn survey(
        stack: &Stack<'_>,
        session: &Session,
        (part, volumes): (Project, BTreeSet<String>),
        mut images: Images,
    ) -> anyhow::Result<Self> {
        let (inventory, mut written) = (Inventory::take(stack).await?, BTreeSet::new());
        files::check_present(&part, &volumes)?;
        for volume in volumes.into_iter().filter(|volume| !is_for_file_of(&part, volume)) {
            written.extend((!is_blank(&inventory.known, &volume).await?).then_some(volume));
        }
        let (own, ran) = (part.clone(), images::ran(&part, &*stack.view()?, images.store()).await?);
        let outflow = session.ask(move |engine, couriers| {
            check_stopped(engine, &own)?;
            Outflow::survey(engine, couriers, &own, Handover::observe(engine, &own, ran, &mut images)?, &written)
        });
        let outflow = outflow.await?;
        outflow.check(&stack.for_project(&part)).await?;
        if session.info.is_rootless() {
            outflow.warn_of_unmapped_owners();
        }
        let images = outflow.images.new_names().map(ToString::to_string).collect();
        let mut volumes = outflow.places();
        volumes
            .extend(files::leaving(stack, &part).await?.into_iter().map(|(name, it)| (name, it.display().to_string())));
        Ok(Outbound { part, images, volumes, outflow: Some(outflow).into() })
    }

    fn take(&self) -> anyhow::Result<Outflow> {
        self.outflow.take().context("an earlier step of the move has failed")
    }

    /// Gives Docker the images, and makes the places that it lacks.
    pub async fn prepare(&self, session: &Session) -> anyhow::Result<()> {
        let (outflow, part) = (self.take()?, self.part.clone());
        let prepared = session.ask(move |engine, couriers| outflow.prepare(engine, couriers, &part)).await?;
        self.outflow.replace(Some(prepared));
        Ok(())
    }

    /// Copies Docker's older data aside. A complete copy is never written again: after it, those may be a mixture.
    pub async fn copy_aside(&self, stack: &Stack<'_>, session: &Session, record: &Move) -> anyhow::Result<()> {
        let (outflow, suffix) = (self.take()?, record.aside.clone().unwrap_or_else(aside_suffix));
        stack.record_move(&Move { aside: Some(suffix.clone()), ..record.clone() }).await?;
        outflow.copy_aside(session, suffix).await?;
        self.outflow.replace(Some(outflow));
        stack.record_move(&Move { aside: None, ..record.clone() }).await
    }

    /// Copies the volumes of these stopped `vms`. Fails if a service starts meanwhile, in either engine.
    pub async fn copy(&self, stack: &Stack<'_>, session: &Session, vms: &BTreeSet<String>) -> anyhow::Result<()> {
        let boots = async || {
            stack.managed.renewed().await?;
            let generation = |vm: &String| {
                let state = Some(stack.state_of(vm)?).filter(|state| state.stays_down());
                Ok(state.with_context(|| format!("something has started `{vm}`"))?.register.map(|it| it.generation))
            };
            vms.iter().map(generation).collect::<anyhow::Result<Vec<_>>>()
        };
        let before = boots().await?;
        self.take()?.copy(&stack.for_project(&self.part), session).await?;
        files::copy_out(&stack.for_project(&self.part), session, &aside_suffix()).await?;
        ensure!(boots().await? == before, "something has started a service meanwhile");
        let part = self.part.clone();
        session.ask(move |engine, _| check_stopped(engine, &part)).await
    }
}

/// Lets Docker start the containers of a move out again. Those that ran before an unfinished move in do start.
pub(crate) async fn release(session: &Session, project: &str, record: &Move) -> anyhow::Result<()> {
    let (project, record) = (project.to_owned(), record.clone());
    let restore = move |engine: &Engine, _: &_| {
        engine.remove_notices(&project, &record.services)?;
        containers::release_names(engine, &project, &record.services)?;
        match record.phase == (Phase::Left { resumes: true }) {
            true => containers::resume(engine, &record.containers, None),
            false => containers::release(engine, &record.containers),
        }
    };
    session.ask(restore).await
}

/// Lets the containers of a move in run as they did before it.
pub(crate) async fn resume(
    session: &Session,
    project: &str,
    record: &Move,
    grace: Option<Duration>,
) -> anyhow::Result<()> {
    let (project, record) = (project.to_owned(), record.clone());
    let resume = move |engine: &Engine, _: &_| {
        containers::release_names(engine, &project, &record.services)?;
        containers::resume(engine, &record.containers, grace)
    };
    session.ask(resume).await
}
