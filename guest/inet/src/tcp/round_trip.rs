//! The round-trip time, and the retransmission time-out that follows from it (RFC 6298, with Linux's minimum).

use crate::{MILLISECOND, SECOND};

/// Added to the round trip at least, because the peer may delay its acknowledgement for this long.
pub(super) const MIN_MARGIN_NS: u64 = 200 * MILLISECOND;
const FIRST_TIMEOUT_NS: u64 = SECOND;
const MAX_TIMEOUT_NS: u64 = 120 * SECOND;

#[derive(Default)]
pub(super) struct RoundTrip {
    pub smoothed: u64,
    pub variation: u64,
    /// The shortest; `None` before the first sample.
    pub least: Option<u64>,
}

impl RoundTrip {
    pub fn sample(&mut self, ns: u64) {
        if self.least.is_none() {
            (self.smoothed, self.variation) = (ns, ns / 2);
        } else {
            self.variation = (3 * self.variation + self.smoothed.abs_diff(ns)) / 4;
            self.smoothed = (7 * self.smoothed + ns) / 8;
        }
        self.least = Some(self.least.unwrap_or(ns).min(ns));
    }

    /// The time-out after this many time-outs in a row.
    pub fn timeout(&self, backoff: u8) -> u64 {
        let first = self.least.map_or(FIRST_TIMEOUT_NS, |_| self.smoothed + (4 * self.variation).max(MIN_MARGIN_NS));
        (first.min(MAX_TIMEOUT_NS) << backoff.min(16)).min(MAX_TIMEOUT_NS)
    }
}
