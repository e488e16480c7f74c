//! Stops the primary, at its operator's request or after the guest's end.

use super::{Action, Message, Primary, State, StopReason};
use crate::message::Goodbye;

impl Primary {
    /// Stops after the guest's end, once all its outputs have left.
    pub(super) fn finish_if_done(&mut self, now: u64, out: &mut Vec<Action>) {
        if !self.common.ended {
            return;
        }
        match self.state {
            // Before the lease has begun, the old primary may not know yet that it is the backup.
            State::Protected if self.acked == self.common.entries && self.lease.has_begun() => {
                if self.lease.has_lapsed(now) {
                    self.patience_ends = None;
                }
                // A network that accepts nothing any more must not prevent the end.
                let patience_ends =
                    *self.patience_ends.get_or_insert(now.saturating_add(self.common.settings.timeout_ns));
                if self.released() == self.common.entries || now >= patience_ends {
                    // The goodbye comes last: a backup that has received it does not repeat any outputs. After it no
                    // other host can go live, so a slow reader may take the remaining outputs at any time.
                    out.push(Action::Lease { until_ns: u64::MAX });
                    let entries = self.common.entries;
                    out.push(self.send(Message::Goodbye(Goodbye::Ended { entries })));
                    self.stop(StopReason::Ended, out);
                }
            }
            State::Unprotected => self.stop(StopReason::Ended, out),
            State::Transferring | State::Joining { .. } => {
                let entries = self.common.entries;
                out.push(self.send(Message::Goodbye(Goodbye::Ended { entries })));
                self.end_transfer(now, out);
            }
            State::Waiting
            | State::Claiming(_)
            | State::Preparing
            | State::Protected
            | State::Asking(_)
            | State::HandingOver { .. }
            | State::HandedOver
            | State::Stopped(_) => {}
        }
    }

    pub(super) fn on_stop_requested(&mut self, out: &mut Vec<Action>) {
        match self.state {
            State::Waiting | State::Claiming(_) | State::Preparing => {
                if self.common.link.is_up() {
                    out.push(self.send(Message::Goodbye(Goodbye::Operator)));
                }
                self.stop(StopReason::Operator, out);
            }
            State::Protected | State::Unprotected | State::Transferring | State::Joining { .. } => {
                out.push(Action::StopGuest);
            }
            // The guest is paused.
            State::HandingOver { .. } | State::HandedOver => self.common.stop_requested = true,
            State::Asking(_) => out.push(Action::StopGuest),
            State::Stopped(_) => {}
        }
    }

    pub(super) fn stop(&mut self, reason: StopReason, out: &mut Vec<Action>) {
        if self.common.link.close() {
            out.push(Action::Disconnect);
        }
        out.push(Action::Stop(reason.clone()));
        self.state = State::Stopped(reason);
    }
}
