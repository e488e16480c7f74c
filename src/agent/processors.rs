//! Gathers the facts from which [`processors`](lockstep_cluster::scheduling::processors) decides which hosts can share a VM.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use lockstep_cluster::records::Host;
use lockstep_cluster::scheduling::processors::are_mixed;
use lockstep_cluster::state::View;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::status::PairStatus;

use super::driver::Driver;
use super::reconciler::Origin;
use super::state_machine::Start;

/// How long a replica may take to say what it can do.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

impl Driver {
    /// What guests need of other hosts, as far as the replicas at these console ports answer. Both are by VM.
    pub(super) async fn needs(consoles: BTreeMap<String, String>) -> BTreeMap<String, PairStatus> {
        let ask = async |(vm, control): (String, String)| {
            let status = Port::of(&vm, &control).status(ANSWER_TIMEOUT).await.ok()?;
            Some((vm, status.pair))
        };
        join_all(consoles.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// This host as the other agents see it.
    pub(super) fn own_record<'a>(&'a self, view: &'a View) -> &'a Host {
        view.hosts.get(self.me()).and_then(|host| host.record.as_ref()).unwrap_or(&self.settings.host)
    }

    /// Whether an unequal host may run the VM later, or may have written the log that this one restores.
    pub(super) fn may_meet_other_cpu(&self, view: &View, start: &Start) -> bool {
        let host = self.own_record(view);
        // No agent has recorded the processor of such a host.
        let is_any_down = || {
            let up = view.hosts.values().filter(|it| it.record.is_some()).count();
            self.roster_host_count().is_some_and(|all| all > up)
        };
        are_mixed(view, &start.spec, host)
            || matches!(start.origin, Origin::Log { .. }) && start.follows_other_cpu.unwrap_or_else(is_any_down)
    }
}
