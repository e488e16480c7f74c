//! Runs the steps of a plan in their order.

use std::collections::BTreeMap;

use anyhow::anyhow;
use tokio::sync::watch;

use crate::{Action, Edge, Plan, Step};

/// Carries single steps out: in a cluster, or in the simulator.
pub trait Executor {
    /// An error ends the plan after this stage.
    fn execute(&self, action: &Action) -> impl Future<Output = anyhow::Result<()>>;
}

/// Ends after the first stage in which a step fails. The other steps of that stage go on unless they need that one,
/// because an update that is cut off cannot go back.
pub async fn run_stages(plan: &Plan, executor: &impl Executor) -> anyhow::Result<()> {
    for stage in &plan.stages {
        // The steps that have ended, each with whether it has succeeded.
        let ended = watch::Sender::new(BTreeMap::new());
        let steps = stage.iter().enumerate().map(async |(index, Step { action, after, advice })| {
            let mut may_begin = true;
            for Edge { step, is_required } in after {
                let has_succeeded = ended.subscribe().wait_for(|ended| ended.contains_key(step)).await?[step];
                may_begin &= has_succeeded || !is_required;
            }
            let result = if may_begin { executor.execute(action).await } else { Ok(()) };
            ended.send_modify(|ended| _ = ended.insert(index, may_begin && result.is_ok()));
            match (result, advice) {
                (Err(error), Some(advice)) => Err(anyhow!("{error:#}. {advice}")),
                (result, _) => result,
            }
        });
        together(steps).await?;
    }
    Ok(())
}

/// Does all of it at the same time, and to its end: an update that is cut off cannot go back. Returns the first error.
pub async fn together(work: impl IntoIterator<Item = impl Future<Output = anyhow::Result<()>>>) -> anyhow::Result<()> {
    let mut errors = futures_util::future::join_all(work).await.into_iter().filter_map(Result::err);
    let first = errors.next();
    errors.for_each(|error| note!("{error:#}"));
    first.map_or(Ok(()), Err)
}
