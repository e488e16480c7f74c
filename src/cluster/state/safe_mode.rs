//! Tells users why a VM runs in safe mode.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use lockstep_hypervisor::status::SafeModeCause;

use super::Vm;
use super::replica_status::REPLICA_TIMEOUT;

/// The VMs that this process has warned of. One command may wait for a VM several times.
static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The cause and the remedy. `cause` is `None` if the replica names none.
pub fn explain(vm: &str, cause: Option<&SafeModeCause>) -> (String, String) {
    match cause {
        Some(SafeModeCause { has_diverged: true, suspect }) => (
            format!("a standby has diverged{}", suspect.as_ref().map(|it| format!(" ({it})")).unwrap_or_default()),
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
    }
}

/// Warns once if a VM runs in safe mode.
pub async fn warn(name: &str, vm: &Vm) {
    let warned = || WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(runner) = vm.runner().filter(|_| !warned().contains(name))
        && let Ok(status) = runner.port().status(REPLICA_TIMEOUT).await
        && status.safe_mode().is_some()
        && warned().insert(name.into())
    {
        let (cause, remedy) = explain(name, status.safe_mode_cause.as_ref());
        note!("warning: `{name}` runs in safe mode, which is slower: {cause}. {remedy}");
    }
}
