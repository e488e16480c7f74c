//! Lets the heartbeats of an idle guest be further apart.
//!
//! A heartbeat shows that the primary lives, and renews its lease. Five in a time-out are enough for that. It also fetches
//! a sample of the execution lag, and tells the backup which outputs have left. Only a busy guest needs those often.

use super::switch::Switch;
use super::{Method, Primary, State};

/// A guest is busy if it causes so many frames between two heartbeats. A tick of an idle one causes one or two.
const BUSY_FRAMES: u8 = 6;
/// It stays so for this many heartbeats.
const BUSY_HEARTBEATS: u8 = 3;

/// What the guest has done lately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Pace {
    /// Frames since the last heartbeat.
    frames: u8,
    /// Heartbeats until the guest counts as idle.
    busy_for: u8,
}

impl Pace {
    /// A heartbeat is sent.
    pub fn on_heartbeat(&mut self) {
        *self = Pace { frames: 0, busy_for: self.busy_for.saturating_sub(1) };
    }
}

impl Primary {
    /// Entries or a horizon are sent.
    pub(super) fn note_frame(&mut self, is_awaited: bool) {
        // If the pace makes no difference, states must not differ in it.
        if self.common.settings.idle_slack_ns() > 0 {
            self.pace.frames = self.pace.frames.saturating_add(1);
            if is_awaited || self.pace.frames >= BUSY_FRAMES {
                self.pace.busy_for = BUSY_HEARTBEATS;
            } else if self.flow.slow_down_per_mille() > 0 {
                // A slowed guest causes few frames, and only a sample ends its slow-down. More than one for each frame
                // would take the processor from a backup that lags because its host is busy.
                self.pace.busy_for = self.pace.busy_for.max(1);
            }
        }
    }

    /// Sets how far apart the heartbeats are.
    pub(super) fn set_pace(&mut self) {
        let replays = self.state == State::Protected && self.common.settings.method == Method::Replay;
        let is_settled = self.lease.has_begun() && self.switch == Switch::No && !self.common.ended;
        let is_idle = replays && is_settled && !self.flow.is_stalled() && self.pace.busy_for == 0;
        self.common.link.set_slack(if is_idle { self.common.settings.idle_slack_ns() } else { 0 });
    }
}
