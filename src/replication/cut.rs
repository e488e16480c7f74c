//! A cut: a host has taken the machine over without the last entries of its log (`docs/internals/machine-log.md`).
//!
//! A restore could still replay those entries. So nothing counts as durable until every restore starts after the cut.
//! [`Takeover`] finds out whether that applies to a host, and its [coordinator](crate::coordinator) ends the wait.

use std::ops::Range;

use crate::ReleaseOn;

/// What a host learns about cuts while it takes the machine over.
#[derive(Clone, Copy, Debug, Default)]
pub struct Takeover {
    skipped_to: Option<u64>,
    follows_cut: bool,
}

impl Takeover {
    /// One of the [doubtful entries](doubtful_entries) is a cut.
    pub fn distrust_snapshot(&mut self) {
        self.follows_cut = true;
    }

    /// The next batch of the recovered log ends at `end`. Returns whether to replay it. What follows a cut has no
    /// snapshot here, so none of its outputs has left.
    pub fn on_batch(&mut self, end: u64, is_cut: bool) -> bool {
        if is_cut || self.skipped_to.is_some() {
            (self.skipped_to, self.follows_cut) = (Some(end), true);
        }
        self.skipped_to.is_none()
    }

    /// The end of the log, if its last entries are not replayed.
    pub fn skipped_to(&self) -> Option<u64> {
        self.skipped_to
    }

    /// The machine has gone live. Returns whether a cut has to be appended.
    pub fn on_live(&mut self, has_diverged: bool) -> bool {
        let cuts = has_diverged || self.skipped_to.is_some();
        self.follows_cut |= cuts;
        cuts
    }

    /// Whether a restore could still continue another history than this host.
    pub fn follows_cut(&self) -> bool {
        self.follows_cut
    }
}

/// The entries that the next restore replays if it misses the snapshot `chosen`. It finds at least `newest_safe`, which
/// a write quorum has. Snapshots are named by their entries.
pub fn doubtful_entries(chosen: u64, newest_safe: Option<u64>, oldest: Option<u64>) -> Range<u64> {
    newest_safe.or(oldest).unwrap_or(chosen).min(chosen)..chosen
}

/// The value for [`OutputGate::set_durable`](crate::output_gate::OutputGate::set_durable) when a write quorum has the
/// entries below `stored`.
pub fn output_limit(machine_log: Option<ReleaseOn>, follows_cut: bool, stored: u64) -> u64 {
    match machine_log {
        Some(_) if follows_cut => 0,
        Some(ReleaseOn::Quorum | ReleaseOn::Both) => stored,
        Some(ReleaseOn::Backup) | None => u64::MAX,
    }
}
