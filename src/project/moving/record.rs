//! How far a project's move has come. The cluster keeps it, so that any later command knows who has the current data.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail, ensure};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::host_names;
use lockstep_cluster::records::table::Table;
use lockstep_store::catalogue::Catalogue;
use serde::{Deserialize, Serialize};

use super::containers::{self, Parked};
use crate::Stack;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Docker has the current data, and its containers are as they were.
    Drafting,
    /// Docker has the current data, and its containers may be stopped.
    Stopping,
    /// lockstep has the current data, and has not finished starting the services.
    Starting,
    /// lockstep has the current data.
    Moved,
    /// Docker has got the current data back. If it `resumes`, the containers that ran are to start again.
    Left { resumes: bool },
}

impl Phase {
    /// With which the next move in begins. Any phase but the first may have left the containers stopped.
    pub(crate) fn of_next_attempt(self) -> Self {
        if self == Phase::Drafting { self } else { Phase::Stopping }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub phase: Phase,
    /// The name of the engine's host.
    pub engine: String,
    /// The services that move.
    pub services: BTreeSet<String>,
    /// In the order of their starts.
    pub containers: Vec<Parked>,
    /// The volumes that move, each with its number once it has been made.
    pub volumes: BTreeMap<String, Option<u64>>,
    /// What the names of copies of Docker's older data end with, while those are incomplete.
    pub aside: Option<String>,
    /// What other moves have brought in, and what stays in lockstep whatever becomes of this one.
    pub others: Option<Box<Move>>,
}

impl Move {
    /// Whether lockstep has the current data of its services.
    pub(crate) fn has_arrived(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Moved)
    }

    /// The record for a project that has come to lockstep without a move.
    pub(crate) fn moved(engine: &str) -> Self {
        let (services, containers, volumes, aside, others) = Default::default();
        Move { phase: Phase::Moved, engine: engine.into(), services, containers, volumes, aside, others }
    }

    /// The record once a move out is finished, if this is one whose last steps are missing.
    pub(crate) fn after_departure(self) -> Option<Move> {
        if matches!(self.phase, Phase::Left { .. }) { self.others.map(|others| *others) } else { Some(self) }
    }

    /// What a new move in finds in the project's `record`: an attempt that it replaces, and what earlier moves have
    /// brought in. A move of which lockstep has neither VMs nor volumes left counts as such an attempt.
    pub(crate) fn before_arrival(
        record: Option<Move>,
        has_vms: bool,
        catalogue: &Catalogue,
    ) -> (Option<Move>, Option<Move>) {
        let Some(record) = record else { return (None, None) };
        let phase = record.phase.of_next_attempt();
        if !record.has_arrived() {
            let others = record.others.as_deref().cloned();
            return (Some(Move { phase, ..record }), others);
        }
        let record = record.joined();
        match has_vms || record.volumes.keys().any(|volume| catalogue.volumes.contains_key(volume)) {
            true => (None, Some(Move { phase: Phase::Moved, ..record })),
            false => (Some(Move { phase, ..record }), None),
        }
    }

    /// Fails unless the move has begun with the engine of this name.
    pub(crate) fn check_engine(&self, engine: &str) -> anyhow::Result<()> {
        ensure!(
            self.engine == engine,
            "a move of this project with the Docker Engine of `{}` is not finished, and this is that of `{engine}`. Go on \
             there. {}",
            self.engine,
            self.last_resort()
        );
        Ok(())
    }

    /// Fails while Docker has the current data of an unfinished move.
    pub(crate) fn check_finished(&self, project: &str) -> anyhow::Result<()> {
        match self.phase {
            Phase::Drafting | Phase::Stopping => bail!(
                "the move of `{project}` from Docker is not finished, so Docker has its data. To go on: {COMPOSE} up -d \
                 --from-docker. To go back: {COMPOSE} down --to-docker. {}",
                self.last_resort()
            ),
            Phase::Left { .. } => Err(self.unfinished_departure(project)),
            Phase::Starting | Phase::Moved => Ok(()),
        }
    }

    /// The advice for an unfinished move that can go neither on nor back.
    pub fn last_resort(&self) -> String {
        format!("Only if Docker on `{}` is lost: {COMPOSE} abandon-move", self.engine)
    }

    /// The error for a move out whose last steps are missing.
    pub(crate) fn unfinished_departure(&self, project: &str) -> anyhow::Error {
        anyhow!("the move of `{project}` to Docker is not finished: {COMPOSE} down --to-docker. {}", self.last_resort())
    }

    /// The names of the volumes that it has completed, and on which no service has run.
    pub(crate) fn complete_copies(&self, catalogue: &Catalogue) -> Vec<String> {
        let is_copy = |(name, number): &(&String, &Option<u64>)| {
            self.phase == Phase::Stopping && catalogue.volumes.get(*name).is_some_and(|it| Some(it.number) == **number)
        };
        self.volumes.iter().filter(is_copy).map(|(name, _)| name.clone()).collect()
    }

    /// The names of all volumes that it has made, and on which no service has run.
    pub(crate) fn copies(&self, catalogue: &Catalogue) -> Vec<String> {
        let staged =
            self.volumes.keys().map(|name| staged_name(name)).filter(|name| catalogue.volumes.contains_key(name));
        staged.chain(self.complete_copies(catalogue)).collect()
    }

    /// Merges the completed moves into this one.
    pub fn joined(mut self) -> Move {
        if let Some(others) = self.others.take() {
            self.services.extend(others.services);
            self.containers = [others.containers, self.containers].concat();
            self.volumes.extend(others.volumes);
        }
        self
    }

    /// The move of these services out of it, which takes these volumes.
    pub fn split(mut self, services: BTreeSet<String>, volumes: BTreeSet<String>, phase: Phase) -> Move {
        let containers = self.containers.extract_if(.., |it| services.contains(&it.service)).collect();
        self.services.retain(|service| !services.contains(service));
        self.volumes.retain(|volume, _| !volumes.contains(volume));
        let (engine, volumes) = (self.engine.clone(), volumes.into_iter().map(|volume| (volume, None)).collect());
        let others = (!self.services.is_empty()).then(|| Move { phase: Phase::Moved, ..self }.into());
        Move { phase, engine, services, containers, volumes, aside: None, others }
    }
}

impl Stack<'_> {
    fn moves(&self) -> Table<String, Move> {
        Table::open(&self.managed.writer.sessions, "moves")
    }

    /// The moves of all projects.
    pub(crate) async fn all_moves(&self) -> anyhow::Result<BTreeMap<String, Move>> {
        self.moves().read().await
    }

    pub(crate) async fn own_move(&self) -> anyhow::Result<Option<Move>> {
        Ok(self.all_moves().await?.remove(&self.project.name))
    }

    pub(crate) async fn record_move(&self, record: &Move) -> anyhow::Result<()> {
        // The services start under the host names of their containers.
        if record.phase == Phase::Starting {
            let names = || record.containers.iter().filter_map(|it| Some((it.service.clone(), it.host_name.clone()?)));
            host_names::change(&self.managed.writer.sessions, &self.project.name, |all| all.extend(names())).await?;
        }
        self.moves().change(|all| _ = all.insert(self.project.name.clone(), record.clone())).await
    }

    /// When Docker has the services of this move again.
    pub(crate) async fn remove_move(&self, record: &Move) -> anyhow::Result<()> {
        let forget = |all: &mut host_names::HostNames| all.retain(|service, _| !record.services.contains(service));
        host_names::change(&self.managed.writer.sessions, &self.project.name, forget).await?;
        match &record.others {
            Some(others) => self.record_move(others).await,
            None => self.moves().change(|all| _ = all.remove(&self.project.name)).await,
        }
    }

    /// Ends a move in whose services have started.
    pub(crate) async fn settle_move(&self) -> anyhow::Result<()> {
        let Some(record) = self.own_move().await? else { return Ok(()) };
        match record.phase {
            Phase::Starting => {
                self.post_notices(&record).await;
                self.forget_in_docker(|service| record.services.contains(service)).await?;
                self.record_move(&Move { phase: Phase::Moved, ..record.joined() }).await
            }
            Phase::Drafting | Phase::Stopping | Phase::Moved | Phase::Left { .. } => Ok(()),
        }
    }

    /// Has `docker compose run` warn of the services of a move. They run already, so a failure is no reason to go back.
    async fn post_notices(&self, record: &Move) {
        let (project, own) = (self.project.name.clone(), record.clone());
        let posted = self.ask_docker(move |engine| {
            ensure!(engine.info()?.name == own.engine, "this is not the Docker Engine of `{}`", own.engine);
            engine.post_notices(&project, &own.services)
        });
        if let Err(error) = posted.await {
            note!("warning: `docker compose run` will not say that its data are old: {error:#}");
        }
    }

    /// After the project's volumes were deleted.
    pub(crate) async fn forget_move(&self) -> anyhow::Result<()> {
        host_names::change(&self.managed.writer.sessions, &self.project.name, BTreeMap::clear).await?;
        let Some(record) = self.own_move().await? else { return Ok(()) };
        let record = record.joined();
        let (project, own) = (self.project.name.clone(), record.clone());
        let unbarred = self.ask_docker(move |engine| {
            engine.remove_notices(&project, &own.services)?;
            containers::release_names(engine, &project, &own.services)?;
            containers::unbar(engine, &own.containers)
        });
        let is_barred = !unbarred.await.is_ok_and(|count| count > 0);
        containers::print_restoring_commands(&record.containers, is_barred);
        self.remove_move(&record).await
    }
}

/// The name of a volume until its copy is complete.
pub(crate) fn staged_name(volume: &str) -> String {
    format!("{volume}.moving")
}
