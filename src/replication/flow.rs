//! Flow control for the log: counts the log data in flight to the backup, decides when the vCPU has to wait for it, and
//! how much to slow the guest down when the backup's execution lags.

use super::Settings;
use super::in_flight::InFlight;
use super::lag::{LagControl, catch_up_per_mille};
use super::primary::Action;

/// The flow control of one primary.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Flow {
    window_bytes: u64,
    backlog_bytes: u64,
    /// Data that is not acknowledged, by entry number.
    unacked: InFlight,
    /// Data that is not executed, by `sent_at`.
    unexecuted: InFlight,
    /// The lease has expired, so outputs wait until the data in flight has arrived.
    lapsed: bool,
    stalled: bool,
    lag: LagControl,
    lag_ns: u64,
    /// The slow-down requested last.
    per_mille: u16,
}

impl Flow {
    /// Flow control with nothing in flight.
    pub fn new(settings: &Settings) -> Self {
        Flow {
            window_bytes: settings.window_bytes,
            backlog_bytes: settings.backlog_bytes,
            unacked: InFlight::default(),
            unexecuted: InFlight::default(),
            lapsed: false,
            stalled: false,
            lag: LagControl::new(settings.lag_limit_ns),
            lag_ns: 0,
            per_mille: 0,
        }
    }

    /// Allocates the memory for all frames that can be in flight.
    pub fn reserve(&mut self) {
        self.unacked.reserve();
        self.unexecuted.reserve();
    }

    /// `bytes` of entries were sent at `sent_at`; with them the log has `appended` entries.
    pub fn entries(&mut self, appended: u64, sent_at: u64, bytes: u64) {
        self.unacked.note(appended, bytes);
        self.unexecuted.note(sent_at, bytes);
    }

    /// A horizon was sent at `sent_at`.
    pub fn horizon(&mut self, sent_at: u64) {
        self.unexecuted.note(sent_at, 0);
    }

    /// The backup has received `received` entries and has executed what was sent at `executed_sent_at`.
    pub fn acknowledged(&mut self, now: u64, received: u64, executed_sent_at: u64, out: &mut Vec<Action>) {
        self.unacked.settle(received);
        self.unexecuted.settle(executed_sent_at);
        self.stall_or_resume(out);
        self.lag_ns = self.unexecuted.oldest().map_or(0, |sent_at| now.saturating_sub(sent_at));
        let per_mille = self.lag.sample(now, self.lag_ns).max(catch_up_per_mille(self.lag_ns));
        self.slow_down(per_mille, out);
    }

    /// Sets whether the primary's lease has expired.
    ///
    /// On a slow link it expires when the data in flight takes longer than a time-out to arrive. The vCPU then waits
    /// until there is less data in flight, because otherwise outputs might never leave.
    pub(crate) fn set_lapsed(&mut self, lapsed: bool) {
        self.lapsed = lapsed;
    }

    /// Stalls the vCPU if too much is in flight, and resumes it when that has fallen to half the limit.
    pub fn stall_or_resume(&mut self, out: &mut Vec<Action>) {
        let (unacked, backlog) = (self.unacked.bytes(), self.unexecuted.bytes());
        if !self.stalled && (self.lapsed || unacked >= self.window_bytes || backlog >= self.backlog_bytes) {
            self.stalled = true;
            out.push(Action::Stall);
        } else if self.stalled && !self.lapsed && unacked <= self.window_bytes / 2 && backlog <= self.backlog_bytes / 2
        {
            self.stalled = false;
            out.push(Action::Resume);
        }
    }

    /// Whether so much is in flight that the vCPU might soon have to wait for an acknowledgement.
    pub(crate) fn is_filling(&self) -> bool {
        self.unacked.bytes() >= self.window_bytes / 4 || self.unexecuted.bytes() >= self.backlog_bytes / 4
    }

    fn slow_down(&mut self, per_mille: u16, out: &mut Vec<Action>) {
        if per_mille != self.per_mille {
            self.per_mille = per_mille;
            out.push(Action::SlowDown { per_mille });
        }
    }

    /// There is no backup any more: nothing is in flight, and the guest runs at full speed.
    pub fn end(&mut self, out: &mut Vec<Action>) {
        self.unacked.clear();
        self.unexecuted.clear();
        self.lapsed = false;
        self.lag_ns = 0;
        self.lag.reset();
        self.slow_down(0, out);
        self.stall_or_resume(out);
    }

    /// Execution lag at the last acknowledgement, ns: the age of the oldest frame that was not executed.
    pub fn lag_ns(&self) -> u64 {
        self.lag_ns
    }

    /// How much the guest is slowed down, per mille of its full speed.
    pub fn slow_down_per_mille(&self) -> u16 {
        self.per_mille
    }

    /// Bytes of the log that are not acknowledged.
    #[cfg(test)]
    pub(crate) fn unacked_bytes(&self) -> u64 {
        self.unacked.bytes()
    }

    /// Whether the vCPU has to wait.
    pub fn is_stalled(&self) -> bool {
        self.stalled
    }
}
