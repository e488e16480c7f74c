//! Reads and writes the cluster's record of a project's move.

use std::collections::BTreeMap;

use anyhow::ensure;
use lockstep_cluster::records::host_names;
use lockstep_cluster::records::table::Table;
use lockstep_plan::{Move, Phase};

use super::containers::{self};
use crate::Stack;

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
