//! Stops the backup: at its operator's request, after the guest's end, or because it has diverged.

use super::{Action, Backup, Election, Goodbye, Message, State, StopReason, message};
use crate::link;

impl Backup {
    pub(super) fn finish_if_done(&mut self, out: &mut Vec<Action>) {
        match self.state {
            State::Finishing if self.common.ended => self.stop(StopReason::Ended, out),
            // Following: only the primary knows whether all outputs have left, so wait for its goodbye or its failure.
            // Live: the primary that replaces this state machine handles the end.
            State::Connecting { .. }
            | State::Loading
            | State::Receiving
            | State::Restoring
            | State::Ready
            | State::Following
            | State::Finishing
            | State::Taking(_)
            | State::Asking(_)
            | State::GoingLive
            | State::Live
            | State::Stopped(_) => {}
        }
    }

    pub(super) fn on_stop_requested(&mut self, out: &mut Vec<Action>) {
        match self.state {
            // The primary that replaces this state machine will stop the guest.
            State::GoingLive => self.common.stop_requested = true,
            State::Connecting { .. }
            | State::Loading
            | State::Receiving
            | State::Restoring
            | State::Ready
            | State::Following
            | State::Finishing
            | State::Taking(_)
            | State::Asking(_) => {
                if self.common.link.phase() == link::Phase::Greeted {
                    out.push(self.send(Message::Goodbye(Goodbye::Operator)));
                }
                self.stop(StopReason::Operator, out);
            }
            State::Live | State::Stopped(_) => {}
        }
    }

    pub(super) fn on_diverged(&mut self, now: u64, entry: u64, text: &str, out: &mut Vec<Action>) {
        let text: Box<str> = message::clip(text).into();
        if self.common.link.phase() == link::Phase::Greeted {
            out.push(self.send(Message::Diverged { entry, text: text.clone() }));
        }
        let reason = StopReason::Diverged { entry, text };
        let may_take_over = matches!(self.state, State::Following | State::Asking(_))
            || self.state == State::GoingLive && !self.handover;
        if !(self.common.is_verified() && may_take_over) {
            return self.stop(reason, out);
        }
        self.divergence = Some(reason);
        if self.state == State::Following {
            self.common.link.close();
            out.push(Action::Disconnect);
            // A living primary should win, because it loses nothing and keeps its log.
            let at = now.saturating_add(self.common.settings.timeout_ns);
            self.state = State::Asking(Election::later(self.common.generation, at));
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
