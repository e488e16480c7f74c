//! Asks all replicas of a cluster for their status. The records only contain each replica's host and role; its console
//! port gives the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::Status;
use lockstep_os::task;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::{View, Vm};
use crate::records::Replica;

/// How many replicas are asked at the same time. Each needs a connection.
const AT_ONCE: usize = 64;

/// The answers of the replicas, by the address of their console port; or why there is none.
pub type Figures = BTreeMap<String, Result<Box<Status>, String>>;

/// Asks every replica of a cluster. Those that do not answer within `timeout` count as unreachable.
pub async fn ask(view: &View, timeout: Duration) -> Figures {
    let places = Arc::new(Semaphore::new(AT_ONCE));
    let mut asking = JoinSet::new();
    for replica in view.vms.values().flat_map(|vm| &vm.replicas) {
        let (address, vm, places) = (replica.control.clone(), replica.vm.clone(), places.clone());
        asking.spawn(task::any(async move {
            let _place = places.acquire().await;
            let status = request::status(&address, timeout).await;
            let status = match status {
                // Another process now uses the port.
                Ok(status) if status.vm != vm => Err(format!("{address} is of another VM, {}", status.vm)),
                Ok(status) => Ok(Box::new(status)),
                Err(error) => Err(error.to_string()),
            };
            (address, status)
        }));
    }
    let mut answers = asking.join_all().await;
    // If two records name one port, the error stays: the status would also count for the replica that has ended.
    answers.sort_by_key(|(_, answer)| answer.is_err());
    answers.into_iter().collect()
}

/// How long a host may take to answer a status request.
pub const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// The status of a replica, if its host has answered.
pub fn status_of<'a>(figures: &'a Figures, replica: &Replica) -> Option<&'a Status> {
    figures.get(&replica.control)?.as_deref().ok()
}

/// How far its standby is behind, in nanoseconds.
pub fn lag(vm: &Vm, figures: &Figures) -> Option<u64> {
    status_of(figures, vm.runner()?)?.execution_lag_ns
}
