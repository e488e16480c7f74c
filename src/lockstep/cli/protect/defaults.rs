//! The settings with which a new VM begins, before the options of `lockstep protect` change them.

use lockstep_cluster::spec::{Log, Spec, protection};
use lockstep_cluster::view::View;
use lockstep_replication::{Method, ReleaseOn};
use lockstep_transport::roster::{self, Kind};

use super::ProtectArgs;

/// The time-out in a cluster with a roster, in ms. It tolerates busy hosts and routed networks. Less would gain little,
/// since a volume needs as long to drop a dead node.
const TIMEOUT_MS: u64 = 1000;

impl ProtectArgs {
    /// A cluster with a roster has a storage node on each host, so its VMs get a log if it would survive a loss.
    pub(super) fn defaults(&self, view: &View) -> Spec {
        let Some(roster) = roster::known().filter(|_| self.cluster.arbiter.is_own_cluster()) else {
            return Spec::default();
        };
        let hosts = || roster.members.iter().filter(|(_, member)| member.kind == Kind::Host && !member.is_leaving);
        let living = hosts().filter(|(name, _)| view.hosts.get(*name).is_some_and(|host| host.record.is_some()));
        let living = living.count();
        if living < 3 && hosts().count() >= 3 && self.log_quorum.is_none() {
            note!("fewer than three hosts run, so `{}` gets no log: it ends if both its hosts are lost", self.vm);
        }
        let quorum = protection::default_quorum(living, self.protect.unwrap_or(Method::Replay), self.disk.as_deref());
        let log = quorum.map(|quorum| Log { quorum: quorum.into(), release_on: ReleaseOn::Both });
        Spec { timeout_ms: TIMEOUT_MS, log, ..Spec::default() }
    }
}
