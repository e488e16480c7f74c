//! The steps of moves from and to Docker.

use anyhow::Context;
use lockstep_hypervisor::output::print;
use lockstep_plan::{InMove, Phase, quoted};

use super::Applier;
use crate::inventory::delete_volumes;
use crate::moving::{self, print_restoring_commands};

impl Applier<'_> {
    pub(super) async fn in_move(&self, action: &InMove) -> anyhow::Result<()> {
        let (stack, project) = (self.stack, self.stack.project);
        let session = || self.moving.context("this command moves nothing")?.session();
        let inbound = || self.moving.and_then(|moving| moving.inbound.as_ref()).context("nothing moves in");
        let outbound = || self.moving.and_then(|moving| moving.outbound.as_ref()).context("nothing moves out");
        match action {
            InMove::Record(record) => stack.record_move(record).await,
            InMove::Remove(record) => stack.remove_move(record).await,
            InMove::Begin { record, way_back } => {
                note!("if this command is killed, repeat it, or go back: {way_back}");
                inbound()?.write_record(stack, record.clone()).await
            }
            InMove::Enter(phase) => inbound()?.enter(stack, *phase).await,
            InMove::Link(_) => inbound()?.link(stack).await,
            InMove::Draft(_) => inbound()?.draft(stack, session()?).await,
            InMove::StopContainers(_) => inbound()?.stop(session()?, self.up()?.targets.options.grace).await,
            InMove::Complete => inbound()?.complete(project, session()?).await,
            InMove::Commit { .. } => inbound()?.commit(stack).await,
            InMove::Settle => stack.settle_move().await,
            InMove::Resume { record, grace } => moving::resume(session()?, &project.name, record, *grace).await,
            InMove::DiscardCopies(volumes) => delete_volumes(stack, volumes).await,
            InMove::Prepare(_) => outbound()?.prepare(session()?).await,
            InMove::CopyAside { record, advice } => {
                note!("if this command is killed, start nothing in Docker, but {advice}");
                outbound()?.copy_aside(stack, session()?, record).await
            }
            InMove::CopyOut { vms, .. } => outbound()?.copy(stack, session()?, vms).await,
            InMove::Release(record) => moving::release(session()?, &project.name, record).await,
            InMove::Forget => stack.forget_move().await,
            InMove::Abandon(record) => {
                print(&format!("the move of {} is abandoned\n", quoted(&record.services)))?;
                if record.phase != Phase::Drafting {
                    print_restoring_commands(&record.containers, true);
                }
                Ok(())
            }
        }
    }
}
