//! The settings with which a new VM begins, before a request changes them.

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::View;
use lockstep_spec::VmSpec;
use lockstep_spec::launch::Protection;
use lockstep_spec::protection::{MachineLog, Quorum};
use lockstep_transport::roster::{self, Kind};

use super::Request;

/// The time-out in a cluster with a roster, in ms. It tolerates busy hosts and routed networks. Less would gain little,
/// since a volume needs as long to drop a dead node.
const TIMEOUT_MS: u64 = 1000;

/// How many hosts the roster has, and how many of them run. `None`: the cluster was set up by hand.
fn hosts(view: &View, arbiter: &ArbiterUri) -> Option<(usize, usize)> {
    let roster = roster::known().filter(|_| arbiter.is_own_cluster())?;
    let hosts = || roster.members.iter().filter(|(_, member)| member.kind == Kind::Host && !member.is_leaving);
    let living = hosts().filter(|(name, _)| view.hosts.get(*name).is_some_and(|host| host.record.is_some()));
    Some((hosts().count(), living.count()))
}

/// Whether a new VM would get a log if all hosts ran.
pub(super) fn lacks_hosts_for_a_log(view: &View, arbiter: &ArbiterUri) -> bool {
    hosts(view, arbiter).is_some_and(|(all, living)| living < 3 && all >= 3)
}

/// Whether a cluster is too small for logs, so that only a restart policy brings a VM back after a power failure.
pub fn is_too_small_for_logs(view: &View, arbiter: &ArbiterUri) -> bool {
    hosts(view, arbiter).is_some_and(|(all, _)| all < 3)
}

impl Request<'_> {
    /// A cluster with a roster has a storage node on each host, so its VMs get a log if it would survive a loss.
    pub(super) fn defaults(&self, view: &View, arbiter: &ArbiterUri) -> VmSpec {
        let mut spec = VmSpec::default();
        if let Some((_, living)) = hosts(view, arbiter) {
            let disk = self.disk.and_then(|disk| disk.parse().ok());
            let log = Quorum::default_for(living, self.method.unwrap_or_default(), disk.as_ref()).map(MachineLog::new);
            Protection { timeout_ms: TIMEOUT_MS, log, ..Protection::default() }.store(&mut spec);
        }
        spec
    }
}
