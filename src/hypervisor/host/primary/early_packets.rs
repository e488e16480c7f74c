//! The primary's part in [early packets](crate::net::early): it knows whether the VM may take and send them.

use lockstep_replication::ReleaseOn;
use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;

use super::Driver;

impl Driver<'_> {
    /// Tells the vCPU and the neighbours. The answer may be late, because only the cost of a failure depends on it.
    pub(super) fn offer_early_packets(&self) {
        let (Some(port), Some(log)) = (&self.host.backends.network, &self.host.machine_log) else { return };
        let is_allowed = self.host.control.settings().allows_early_packets
            && log.release_on() == ReleaseOn::Both
            && self.allows_new_entries(|terms| terms.takes_dependencies);
        let recipient = log.recipient().filter(|_| is_allowed);
        port.set_recipient(recipient);
        // Without a backup, the loss of one host would make orphans. A sender without storage would keep holding them up.
        port.early.set_sender(recipient.filter(|_| self.protocol.phase() == Phase::Protected && !log.is_late()));
    }
}
