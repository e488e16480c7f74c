//! The marks in a [`Hello`]. A replica of release 0.8 looks for them in fields that it otherwise ignores, and treats a
//! peer without them as one of an earlier release.

use crate::message::{Hello, Role};
use crate::{Identity, Method};

/// In these bits of the process's number: it knows early writes.
const EARLY_WRITES: u64 = 0x5e_a71d << 40;
const MARK_BITS: u64 = 0xff_ffff << 40;
/// As a backup's heartbeat and time-out: it announces its features. Users choose whole milliseconds.
const ANNOUNCES_FEATURES: (u64, u64) = (10_000_006, 200_000_006);

impl Identity {
    /// Sets the mark of a process that knows early writes.
    pub fn knowing_early_writes(self) -> Self {
        Identity { host: self.host & !MARK_BITS | EARLY_WRITES, ..self }
    }
}

impl Hello {
    /// As a backup's method: it can take over from checkpoints in a switch. No user can choose it.
    pub(crate) const NEW_CHECKPOINTS: Method = Method::Checkpoint { every_ms: 1 };

    /// Lets a backup's hello ask for the exchange of features.
    pub fn ask_for_features(&mut self) {
        (self.heartbeat_ns, self.timeout_ns) = ANNOUNCES_FEATURES;
    }

    /// Whether this is a backup's hello that asks for the exchange of features.
    pub fn asks_for_features(&self) -> bool {
        self.role == Role::Backup && (self.heartbeat_ns, self.timeout_ns) == ANNOUNCES_FEATURES
    }
}
