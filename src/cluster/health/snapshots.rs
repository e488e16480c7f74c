//! Finds the VMs whose machine logs cannot be shortened.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::details::SnapshotStatus;

use super::finding::Problem;
use crate::state::View;
use crate::state::replica_status::{Figures, status_of};

/// What the replicas that write logs say about their snapshots, by VM.
pub(super) async fn ask(view: &View, figures: &Figures, patience: Duration) -> BTreeMap<String, SnapshotStatus> {
    let questions = view.vms.iter().map(async |(name, vm)| {
        let runner = vm.runner()?;
        status_of(figures, runner)?.machine_log.as_ref()?;
        Some((name.clone(), request::details(&runner.control, patience).await.ok()?.1.snapshots?))
    });
    futures_util::future::join_all(Vec::from_iter(questions)).await.into_iter().flatten().collect()
}

pub(super) fn problems(status: &SnapshotStatus) -> impl Iterator<Item = Problem> {
    let fails = status.failure.clone().map(|error| Problem::SnapshotsFail { error });
    fails.into_iter().chain(status.lacks_room.then_some(Problem::LogLacksRoom))
}
