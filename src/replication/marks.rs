//! Replicas up to release 0.5 announce no features. They set and expect marks in fields of a [`Hello`] that the release
//! before them ignores. No further mark is needed: the last one says that the sender announces its features.

use lockstep_transport::features::{Feature, Features};

use crate::message::{Hello, Role};
use crate::{Identity, Method};

/// The mark of 0.5, in these bits of the process's number. If a random number of 0.4 has it, that backup refuses the
/// state or the entry, and loses nothing.
const EARLY_WRITES: u64 = 0x5e_a71d << 40;
const MARK_BITS: u64 = 0xff_ffff << 40;
/// The mark of 0.6, as a backup's heartbeat and time-out. Users choose whole milliseconds.
const ANNOUNCES_FEATURES: (u64, u64) = (10_000_006, 200_000_006);

impl Identity {
    /// Sets the mark by which a peer of release 0.5 sees that this process knows early writes.
    pub fn knowing_early_writes(self) -> Self {
        Identity { host: self.host & !MARK_BITS | EARLY_WRITES, ..self }
    }
}

impl Hello {
    /// The mark of 0.4, as a backup's method. No user can choose it.
    pub(crate) const NEW_CHECKPOINTS: Method = Method::Checkpoint { every_ms: 1 };

    /// Whether the sender, as a backup with checkpoints, takes the changes of pages, and can take over in a switch. One
    /// of release 0.3 does not. A primary has become the backup by such a switch.
    pub(crate) fn knows_new_checkpoints(&self) -> bool {
        self.role == Role::Primary || self.method == Self::NEW_CHECKPOINTS
    }

    /// The features of a sender that announces none.
    pub fn inferred_features(&self) -> Features {
        let checkpoints = self.knows_new_checkpoints().then_some(Feature::NEW_CHECKPOINTS);
        checkpoints
            .into_iter()
            .chain((self.host & MARK_BITS == EARLY_WRITES).then_some(Feature::EARLY_WRITES))
            .collect()
    }

    /// Lets a backup's hello ask for the exchange of features.
    pub fn ask_for_features(&mut self) {
        (self.heartbeat_ns, self.timeout_ns) = ANNOUNCES_FEATURES;
    }

    /// Whether it does.
    pub fn asks_for_features(&self) -> bool {
        self.role == Role::Backup && (self.heartbeat_ns, self.timeout_ns) == ANNOUNCES_FEATURES
    }
}
