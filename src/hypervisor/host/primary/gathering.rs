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
        let released = self.role.coordinator.release_limit(self.protocol.acked());
        let stored = self.role.coordinator.output_limit(self.host.stored());
        let gathering = match has_horizons {
            false => Gathering::Never,
            true if released < self.role.awaited_end.max(self.role.early_end) => Gathering::Always,
            true if stored < self.role.awaited_end => Gathering::UnlessEarly,
            true => Gathering::IfFrequent,
        };
        self.role.recording.outgoing.set_gathering(gathering);
    }
}
