//! Takes back a move in which no service has run yet, and abandons one whose engine is lost.

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_docker::client::Engine;
use lockstep_hypervisor::output::print;

use super::containers;
use super::record::{Move, Phase};
use super::session::Session;
use crate::engines::quoted;
use crate::inventory::Inventory;
use crate::{Down, Stack};

impl Stack<'_> {
    /// The services of a move that have a VM, each after its name.
    pub(super) fn vms_of_move(&self, record: &Move) -> anyhow::Result<Vec<(String, String)>> {
        Ok(self.vms(&[])?.into_iter().filter(|(_, service)| record.services.contains(service)).collect())
    }

    /// Removes the VMs that such a move has made.
    async fn remove_vms_of_move(&self, record: &Move) -> anyhow::Result<()> {
        self.managed.renewed().await?;
        let services = Vec::from_iter(self.vms_of_move(record)?.into_iter().map(|(_, service)| service));
        if record.phase == Phase::Stopping && !services.is_empty() {
            self.take_vms_down(&Down { services, ..Down::default() }, false).await?;
        }
        Ok(())
    }

    /// Removes the VMs and the volumes that such a move has made.
    pub(super) async fn discard_move(&self, record: &Move) -> anyhow::Result<()> {
        self.remove_vms_of_move(record).await?;
        self.discard_copies(record).await
    }

    /// Ends an unfinished move without its engine. Of all data, only the move's own incomplete copies are deleted.
    pub async fn abandon_move(&self) -> anyhow::Result<()> {
        let (name, record) = (&self.project.name, self.own_move().await?.filter(|record| !record.has_arrived()));
        let record = record.with_context(|| format!("no move of `{name}` waits for a Docker Engine"))?;
        ensure!(
            !self.ask_docker(Engine::info).await.is_ok_and(|info| info.name == record.engine),
            "Docker on `{}` answers, so this ends the move in order: {COMPOSE} down --to-docker",
            record.engine
        );
        self.remove_vms_of_move(&record).await?;
        // A complete copy may be all that is left of the data, but Docker may also have gone on after it.
        let inventory = Inventory::take(self).await?;
        let complete = record.complete_copies(&inventory.catalogue);
        inventory.replace(complete.into_iter().map(|volume| (None, volume)).collect()).await?;
        self.discard_copies(&record).await?;
        self.remove_move(&record).await?;
        print(&format!("the move of {} is abandoned\n", quoted(&record.services)))?;
        if record.phase != Phase::Drafting {
            containers::print_restoring_commands(&record.containers, true);
        }
        Ok(())
    }

    /// Lets the project run in Docker as before. That comes first, because the cluster may be what has failed.
    pub(super) async fn undo_move(
        &self,
        session: &Session,
        record: &Move,
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        if record.phase == Phase::Stopping {
            let (project, record) = (self.project.name.clone(), record.clone());
            let resume = move |engine: &_, _: &_| {
                containers::release_names(engine, &project, &record.services)?;
                containers::resume(engine, &record.containers, grace)
            };
            session.ask(resume).await?;
        }
        self.discard_move(record).await?;
        self.remove_move(record).await
    }

    /// Whether a service may have answered a client. If not, none will any more.
    pub(super) async fn may_have_answered(&self, record: &Move) -> anyhow::Result<bool> {
        let has_run = async || {
            self.managed.renewed().await?;
            let states = self.vms_of_move(record)?.into_iter().map(|(vm, _)| self.state_of(&vm));
            anyhow::Ok(states.collect::<anyhow::Result<Vec<_>>>()?.iter().any(|state| state.last_winner().is_some()))
        };
        if has_run().await? {
            return Ok(true);
        }
        for (vm, service) in self.vms_of_move(record)? {
            self.keep_down(&vm, self.grace(&service, None)).await?;
        }
        has_run().await
    }
}
