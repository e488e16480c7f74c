//! Lets outputs share their way to the backup and the storage nodes.
//!
//! Each batch of entries wakes several threads on each host, and costs the nodes a flush. So while one batch with
//! outputs is under way, the next ones gather, and leave together when it is released. A guest that answers many clients
//! also gets the time to answer all of them. The next [horizon](super::horizon) takes along what has gathered, so
//! nothing waits for longer, and a lone output waits for nothing.

use lockstep_replication::ReleaseOn;
use lockstep_replication::common::Replica;
use lockstep_replication::phase::Phase;

use super::Driver;
use crate::host::outgoing::Gathering;

impl Driver<'_> {
    /// Sets when awaited entries gather.
    pub(super) fn gather(&self) {
        let has_horizons = self.protocol.phase() == Phase::Protected && !self.host.takes_checkpoints();
        self.role.recording.outgoing.set_gathering(match has_horizons {
            false => Gathering::Never,
            true if self.released() < self.role.awaited_end => Gathering::Always,
            true => Gathering::IfFrequent,
        });
    }

    /// Outputs of entries below this number wait neither for the backup nor for the nodes.
    fn released(&self) -> u64 {
        let log = self.host.machine_log.as_ref().filter(|log| log.release_on() != ReleaseOn::Backup);
        self.host.released(self.protocol.acked()).min(log.map_or(u64::MAX, |log| log.durable()))
    }
}
