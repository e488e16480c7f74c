//! Finds the VMs whose machine logs cannot be shortened.

use lockstep_hypervisor::status::SnapshotStatus;

use super::finding::Problem;

pub(super) fn problems(status: &SnapshotStatus) -> impl Iterator<Item = Problem> {
    let fails = status.failure.clone().map(|error| Problem::SnapshotsFail { error });
    fails.into_iter().chain(status.lacks_room.then_some(Problem::LogLacksRoom))
}
