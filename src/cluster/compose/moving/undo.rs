//! Takes back a move in which no service has run yet.

use std::time::Duration;

use super::containers;
use super::record::{Move, Phase};
use super::session::Session;
use crate::compose::{Down, Stack};

impl Stack<'_> {
    /// The services of a move that have a VM, each after its name.
    pub(super) fn vms_of_move(&self, record: &Move) -> anyhow::Result<Vec<(String, String)>> {
        Ok(self.vms(&[])?.into_iter().filter(|(_, service)| record.services.contains(service)).collect())
    }

    /// Removes the VMs and the volumes that such a move has made.
    pub(super) async fn discard_move(&self, record: &Move) -> anyhow::Result<()> {
        self.managed.renewed().await?;
        let services = Vec::from_iter(self.vms_of_move(record)?.into_iter().map(|(_, service)| service));
        if record.phase == Phase::Stopping && !services.is_empty() {
            self.take_vms_down(&Down { services, ..Down::default() }, false).await?;
        }
        self.discard_copies(record).await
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
