//! How far a project's move has come. The cluster keeps it, so that any later command knows who has the current data.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail, ensure};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_docker::client::RestartPolicy;
use lockstep_store::catalogue::Catalogue;
use serde::{Deserialize, Serialize};

use crate::quoted;

/// The services that `up` has left to Docker, each with the name of its engine's host.
pub type Recorded = BTreeMap<String, String>;

/// Who has the current data of the services that move.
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
    /// Docker has got the current data back.
    Left {
        /// Whether the containers that ran are to start again.
        resumes: bool,
    },
}

impl Phase {
    /// With which the next move in begins. Any phase but the first may have left the containers stopped.
    pub fn of_next_attempt(self) -> Self {
        if self == Phase::Drafting { self } else { Phase::Stopping }
    }
}

/// A container as it was before the move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parked {
    /// Docker's ID of it.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The name that Docker Compose would give its replacement at first.
    pub barred_name: String,
    /// Its service.
    pub service: String,
    /// The container starts after those of lower rounds.
    pub round: usize,
    /// When Docker has restarted it.
    pub policy: RestartPolicy,
    /// Whether it ran.
    pub was_running: bool,
    /// When it had started last.
    pub started_at: String,
    /// The container's host name, unless the files give it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
}

/// A move of some services, in or out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// How far it has come.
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
    pub fn has_arrived(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Moved)
    }

    /// The record for a project that has come to lockstep without a move.
    pub fn moved(engine: &str) -> Self {
        let (services, containers, volumes, aside, others) = Default::default();
        Move { phase: Phase::Moved, engine: engine.into(), services, containers, volumes, aside, others }
    }

    /// The record once a move out is finished, if this is one whose last steps are missing.
    pub fn after_departure(self) -> Option<Move> {
        if matches!(self.phase, Phase::Left { .. }) { self.others.map(|others| *others) } else { Some(self) }
    }

    /// What a new move in finds in the project's `record`: an attempt that it replaces, and what earlier moves have
    /// brought in. A move of which lockstep has neither VMs nor volumes left counts as such an attempt.
    pub fn before_arrival(record: Option<Move>, has_vms: bool, catalogue: &Catalogue) -> (Option<Move>, Option<Move>) {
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
    pub fn check_engine(&self, engine: &str) -> anyhow::Result<()> {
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
    pub fn check_finished(&self, project: &str) -> anyhow::Result<()> {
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
    pub fn unfinished_departure(&self, project: &str) -> anyhow::Error {
        anyhow!("the move of `{project}` to Docker is not finished: {COMPOSE} down --to-docker. {}", self.last_resort())
    }

    /// The names of the volumes that it has completed, and on which no service has run.
    pub fn complete_copies(&self, catalogue: &Catalogue) -> Vec<String> {
        let is_copy = |(name, number): &(&String, &Option<u64>)| {
            self.phase == Phase::Stopping && catalogue.volumes.get(*name).is_some_and(|it| Some(it.number) == **number)
        };
        self.volumes.iter().filter(is_copy).map(|(name, _)| name.clone()).collect()
    }

    /// The names of all volumes that it has made, and on which no service has run.
    pub fn copies(&self, catalogue: &Catalogue) -> Vec<String> {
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

/// The name of a volume until its copy is complete.
pub fn staged_name(volume: &str) -> String {
    format!("{volume}.moving")
}

/// Fails if there are services that the files leave to Docker, although lockstep has their current data.
pub fn check_none_leaves(leaving: &BTreeSet<String>) -> anyhow::Result<()> {
    ensure!(
        leaving.is_empty(),
        "lockstep still has the data of {}, which the files leave to Docker. This moves them: {COMPOSE} up -d",
        quoted(leaving)
    );
    Ok(())
}

/// The protected `services` whose current data are still Docker's, each with its engine's host.
pub fn awaiting_arrival<'n>(
    recorded: &Recorded,
    record: Option<&Move>,
    services: impl IntoIterator<Item = &'n String>,
) -> Recorded {
    let has_arrived = |service: &String| record.is_some_and(|it| it.has_arrived() && it.services.contains(service));
    let awaited = services.into_iter().filter(|service| !has_arrived(service));
    awaited.filter_map(|service| Some((service.clone(), recorded.get(service)?.clone()))).collect()
}

/// Fails if one of these services would start without the data that it had in Docker.
pub fn check_have_arrived<'n>(
    recorded: &Recorded,
    record: Option<&Move>,
    services: impl IntoIterator<Item = &'n String>,
) -> anyhow::Result<()> {
    let awaited = awaiting_arrival(recorded, record, services);
    ensure!(
        awaited.is_empty(),
        "Docker still has the data of {}. This moves them: {COMPOSE} up -d",
        quoted(awaited.keys())
    );
    Ok(())
}
