//! Finds out why VMs run in safe mode, and what would end that.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::details::SafeModeCause;

use super::finding::Problem;
use crate::state::View;
use crate::state::replica_status::{Figures, status_of};

/// The causes that the replicas name, by VM.
pub(super) async fn ask(view: &View, figures: &Figures, patience: Duration) -> BTreeMap<String, SafeModeCause> {
    let questions = view.vms.iter().map(async |(name, vm)| {
        let runner = vm.runner()?;
        status_of(figures, runner)?.safe_mode()?;
        Some((name.clone(), request::details(&runner.control, patience).await.ok()?.1.safe_mode?))
    });
    futures_util::future::join_all(Vec::from_iter(questions)).await.into_iter().flatten().collect()
}

/// The problem of a VM in safe mode. A replica of release 0.4 names no cause.
pub(super) fn problem(vm: &str, cause: Option<&SafeModeCause>) -> Problem {
    let (cause, remedy) = match cause {
        Some(SafeModeCause { has_diverged: true, suspect }) => (
            format!("a backup has diverged{}", suspect.as_ref().map(|it| format!(" ({it})")).unwrap_or_default()),
            format!("A new boot ends it, until the next divergence: lockstep restart {vm}"),
        ),
        Some(SafeModeCause { has_diverged: false, suspect }) => (
            suspect.clone().unwrap_or_else(|| "a program has code that cannot be replayed".into()),
            "For a lack of memory, raise --memory (mem_limit in Compose); for other causes, use hosts with hardware \
             virtualisation"
                .into(),
        ),
        None => {
            ("its host does not name the cause".into(), format!("See lockstep events {vm}, and lockstep logs {vm}"))
        }
    };
    Problem::SafeMode { cause, remedy }
}
