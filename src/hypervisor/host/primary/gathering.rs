//! The primary's part in the [gathering](crate::host::gathering) of outputs: it knows whether a batch is under way, and
//! whether a [horizon](super::horizon) will take along what has gathered.

use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;

use super::Driver;
use crate::host::gathering::Gathering;

impl Driver<'_> {
    /// Sets when awaited entries gather.
    pub(super) fn gather(&self) {
        let has_horizons = self.protocol.phase() == Phase::Protected && !self.host.takes_checkpoints();
        let gathering = match has_horizons {
            false => Gathering::Never,
            true if self.released() < self.role.awaited_end => Gathering::Always,
            true => Gathering::IfFrequent,
        };
        self.role.recording.outgoing.set_gathering(gathering);
    }

    /// Outputs of entries below this number wait neither for the backup nor for the nodes.
    fn released(&self) -> u64 {
        let coordinator = &self.role.coordinator;
        coordinator.release_limit(self.protocol.acked()).min(coordinator.output_limit(self.host.stored()))
    }
}
