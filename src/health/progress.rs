//! Finds VMs that run, but whose work does not complete. One status cannot tell a busy VM from a stalled one, so a
//! replica with pending work is asked again until some of that work is done.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use lockstep_cluster::state::View;
use lockstep_cluster::state::replica_status::Figures;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::status::{GuestState, Status};
use lockstep_os::task;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// A queue in which nothing completes for this long is stalled.
const STALL_TIME: Duration = Duration::from_secs(3);

/// The time between two questions to a replica.
const PAUSE: Duration = Duration::from_millis(50);

/// What does not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Stall {
    /// The guest's disk requests.
    Disk,
    /// The guest's packets.
    Network,
    /// The guest's console output.
    Console,
    /// The guest's instructions: it is stopped until its standby catches up.
    Guest,
}

impl Stall {
    const ALL: [Stall; 4] = [Stall::Disk, Stall::Network, Stall::Console, Stall::Guest];

    /// How much this queue has completed. `None`: nothing is pending in it.
    fn completed(self, status: &Status) -> Option<u64> {
        match self {
            Stall::Disk => {
                // A paused guest takes no completions.
                let disk =
                    status.disk.as_ref().filter(|disk| disk.in_flight > 0 && status.guest != GuestState::Paused)?;
                Some(
                    [disk.reads, disk.writes, disk.flushes, disk.cleared, disk.errors]
                        .into_iter()
                        .fold(0, u64::wrapping_add),
                )
            }
            Stall::Network => {
                status.net.filter(|net| net.tx_held > 0).map(|net| net.tx_packets.wrapping_add(net.tx_dropped))
            }
            Stall::Console => (status.outputs_held > 0).then_some(status.console.released_bytes),
            Stall::Guest => (status.slowdown_per_mille >= 1000).then_some(status.instant_polls),
        }
    }

    /// Whether work was pending in this queue at both times, and none was completed between them.
    fn lasts(self, first: &Status, later: &Status) -> bool {
        self.completed(first).is_some() && self.completed(first) == self.completed(later)
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self {
            Stall::Disk => "none of its disk requests has completed",
            Stall::Network => "its packets have been held",
            Stall::Console => "its output has been held",
            Stall::Guest => "it has been stopped to let its standby catch up",
        };
        write!(f, "{what} for {} s or more", STALL_TIME.as_secs())
    }
}

/// The stalls of the VMs in `view`. `figures` has a first status of each, and `timeout` limits every later question.
pub(super) async fn watch(view: &View, figures: &Figures, timeout: Duration) -> BTreeMap<String, Stall> {
    let mut watching = JoinSet::new();
    for (name, vm) in &view.vms {
        let Some(address) = vm.runner().map(|replica| replica.control.clone()) else { continue };
        let Some(Ok(first)) = figures.get(&address).cloned() else { continue };
        let name = name.clone();
        watching.spawn(task::any(async move {
            let mut stalls: Vec<Stall> = Stall::ALL.into_iter().filter(|it| it.completed(&first).is_some()).collect();
            let began = Instant::now();
            while !stalls.is_empty() && began.elapsed() < STALL_TIME {
                sleep(PAUSE).await;
                // A replica that falls silent has shown no progress.
                if let Ok(later) = Port::of(&name, &address).status(timeout).await {
                    stalls.retain(|stall| stall.lasts(&first, &later));
                }
            }
            Some((name, *stalls.first()?))
        }));
    }
    watching.join_all().await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use lockstep_hypervisor::status::{DiskStatus, NetStatus};

    use super::*;

    #[test]
    fn a_busy_queue_is_not_stalled_and_one_queue_does_not_hide_another() {
        let status = |in_flight, writes, tx_packets| Status {
            disk: Some(DiskStatus { in_flight, writes, ..DiskStatus::default() }),
            net: Some(NetStatus { tx_held: 1, tx_packets, ..NetStatus::default() }),
            ..Status::default()
        };
        let stalls = |first, later| Stall::ALL.into_iter().filter(|it| it.lasts(&first, &later)).collect::<Vec<_>>();
        assert_eq!(stalls(status(1, 5, 5), status(1, 6, 6)), []);
        assert_eq!(stalls(status(1, 5, 5), status(2, 5, 6)), [Stall::Disk]);
        assert_eq!(stalls(status(0, 5, 5), status(0, 5, 5)), [Stall::Network]);
    }
}
