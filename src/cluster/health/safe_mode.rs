//! Finds out why VMs run in safe mode, and what would end that.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::details::SafeModeCause;

use super::finding::Problem;
use crate::state::replica_status::{Figures, status_of};
use crate::state::{View, safe_mode};

/// The causes that the replicas name, by VM.
pub(super) async fn ask(view: &View, figures: &Figures, patience: Duration) -> BTreeMap<String, SafeModeCause> {
    let questions = view.vms.iter().map(async |(name, vm)| {
        let runner = vm.runner()?;
        status_of(figures, runner)?.safe_mode()?;
        Some((name.clone(), request::details(&runner.control, patience).await.ok()?.1.safe_mode?))
    });
    futures_util::future::join_all(Vec::from_iter(questions)).await.into_iter().flatten().collect()
}

/// The problem of a VM in safe mode.
pub(super) fn problem(vm: &str, cause: Option<&SafeModeCause>) -> Problem {
    let (cause, remedy) = safe_mode::explain(vm, cause);
    Problem::SafeMode { cause, remedy }
}
