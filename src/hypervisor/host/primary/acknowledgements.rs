//! [Defers](lockstep_transport::deferral) the backup's acknowledgements while outputs also wait for the storage nodes,
//! which have to flush and so answer later. Each [horizon](super::horizon) ends that, so no message waits for longer.

use lockstep_replication::ReleaseOn;
use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;

use super::Driver;
use crate::host::machine_log::HostLog;

impl Driver<'_> {
    /// Demands an acknowledgement if outputs wait only for that.
    pub(super) fn defer_acknowledgements(&mut self) {
        let has_horizons = self.protocol.phase() == Phase::Protected
            && self.has_follower()
            && !self.host.takes_checkpoints()
            && !self.role.recording.outgoing.is_resting();
        if !has_horizons || self.host.machine_log.as_ref().map(HostLog::release_on) != Some(ReleaseOn::Both) {
            return self.read_acknowledgements_at_once();
        }
        let Some(connection) = &self.host.connection else { return };
        let durable_end = self.host.stored().min(self.role.awaited_end);
        let is_acknowledged = self.protocol.acked() >= durable_end.max(self.role.early_end);
        if std::mem::replace(&mut self.role.durable_end, durable_end) < durable_end {
            connection.deferral.note(is_acknowledged);
        }
        if !is_acknowledged {
            connection.deferral.demand();
        }
    }

    pub(super) fn read_acknowledgements_at_once(&self) {
        self.host.connection.iter().for_each(|connection| connection.deferral.stop());
    }
}
