//! Finds out why VMs run in safe mode, and what would end that.

use lockstep_cluster::state::safe_mode;
use lockstep_hypervisor::status::SafeModeCause;

use super::finding::Problem;

/// The problem of a VM in safe mode.
pub(super) fn problem(vm: &str, cause: Option<&SafeModeCause>) -> Problem {
    let (cause, remedy) = safe_mode::explain(vm, cause);
    Problem::SafeMode { cause, remedy }
}
