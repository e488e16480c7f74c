//! The values that a primary reports to its driver, to `status` and to tests.

use super::{Primary, State};

impl Primary {
    /// The current state.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Entries acknowledged by the backup.
    pub fn acked(&self) -> u64 {
        self.acked
    }

    /// Execution lag of the backup at its last acknowledgement, ns: the age of the oldest frame that it has not
    /// executed.
    pub fn lag_ns(&self) -> u64 {
        self.flow.lag_ns()
    }

    /// How much the guest is slowed down, per mille of its full speed.
    pub fn slow_down_per_mille(&self) -> u16 {
        self.flow.slow_down_per_mille()
    }

    /// Bytes of the log that are not acknowledged.
    #[cfg(test)]
    pub(crate) fn unacked_bytes(&self) -> u64 {
        self.flow.unacked_bytes()
    }

    /// Whether the vCPU may append to the log; `false` between [`Action::Stall`](super::Action::Stall) and
    /// [`Action::Resume`](super::Action::Resume).
    pub(crate) fn may_append(&self) -> bool {
        !self.flow.is_stalled()
    }
}
