//! Decides whether writes may complete early. A backup without that feature would refuse the state and the log.

use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;
use lockstep_transport::features::{Feature, Lack};

use super::Driver;

impl Driver<'_> {
    fn may_complete_early(&self) -> bool {
        let peer_knows = self.protocol.common().peer.is_some() && self.host.peer_features.has(Feature::EARLY_WRITES);
        // A backup with checkpoints sees no entries.
        !self.host.takes_checkpoints() && (peer_knows || self.protocol.phase() == Phase::Unprotected)
    }

    /// Tells the disk whether writes may complete early.
    pub(super) fn allow_early_writes(&self) {
        if let Some(disk) = &self.host.backends.disk {
            disk.allow_early_writes(self.may_complete_early());
        }
    }

    /// Fails if the backup lacks the feature.
    pub(super) fn check_early_writes(&self) -> Result<(), Lack> {
        let Some(peer) = &self.protocol.common().peer else { return Ok(()) };
        self.host.peer_features.check(&[Feature::EARLY_WRITES], "replica", &peer.host_name)
    }

    /// Whether a new backup has to wait until the early writes so far are stable.
    pub(super) fn join_waits_for_disk(&self) -> bool {
        !self.may_complete_early() && self.host.backends.has_early_writes()
    }
}
