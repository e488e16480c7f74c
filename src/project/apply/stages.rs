//! Runs the steps of a plan in their order.

use std::collections::BTreeMap;

use anyhow::anyhow;
use tokio::sync::watch;

use crate::plan::{Action, Edge, Plan, Step};
use crate::together;

/// Carries single steps out: in a cluster, or in the simulator.
pub(crate) trait Executor {
    async fn execute(&self, action: &Action) -> anyhow::Result<()>;
}

/// Ends after the first stage in which a step fails. The other steps of that stage go on unless they need that one,
/// because an update that is cut off cannot go back.
pub(crate) async fn run(plan: &Plan, executor: &impl Executor) -> anyhow::Result<()> {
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
