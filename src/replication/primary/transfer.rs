//! Gives a running guest a new backup: transfers the state while the guest runs, then the log or checkpoints.
//!
//! Until the primary's welcome the new backup cannot take over. If it fails before, the primary continues alone without
//! asking the arbiter. If the primary fails before, the backup looks for another primary. After the welcome either of
//! them may continue the guest alone.

use super::switch::Switch;
use super::{Action, Lease, Message, Primary, State};
use bytes::Bytes;

impl Primary {
    pub(super) fn begin_transfer(&mut self, out: &mut Vec<Action>) {
        self.transfer += 1;
        self.state = State::Transferring;
        self.send_hello(out);
        out.push(Action::BeginTransfer { transfer: self.transfer });
    }

    /// The state before entry `entries` has been captured, and later outputs are held.
    pub(super) fn on_captured(&mut self, transfer: u64, entries: u64, rest: Bytes, out: &mut Vec<Action>) {
        match self.state {
            State::Transferring if transfer == self.transfer => {
                assert_eq!(entries, self.common.entries, "the state was taken where the log stands");
                (self.base, self.acked, self.common.executed) = (entries, entries, entries);
                // Count again which of the earlier outputs have left, now that no new ones are added to them.
                self.common.left = 0;
                self.lease = Lease::default();
                self.state = State::Joining { patience_ends: None };
                out.push(self.send(Message::State { entries, rest }));
            }
            // A checkpoint. The entries of a guest that has ended or is parked are on their way instead.
            State::Protected if transfer == self.transfer && !self.common.ended && self.switch != Switch::Parked => {
                self.since_checkpoint.include(entries);
                out.push(self.send(Message::State { entries, rest }));
            }
            // Captured for a backup that is gone.
            State::Unprotected | State::Transferring => self.let_all_out(out),
            State::Waiting
            | State::Claiming(_)
            | State::Preparing
            | State::Protected
            | State::Asking(_)
            | State::Joining { .. }
            | State::HandingOver { .. }
            | State::HandedOver
            | State::Stopped(_) => {}
        }
    }

    /// Protects the guest when the backup is ready and all outputs from before the captured state have left. The backup
    /// does not have those outputs, so it could not repeat them.
    pub(super) fn admit_if_left(&mut self, now: u64, out: &mut Vec<Action>) {
        if let State::Joining { patience_ends: Some(patience_ends) } = self.state
            // A network that accepts nothing must not keep the guest unprotected.
            && (self.common.left >= self.base || now >= patience_ends)
        {
            out.push(Action::Release { below: self.acked });
            self.protect(now, out);
        }
    }

    /// The joining backup is gone. It could not take over yet.
    pub(super) fn end_transfer(&mut self, now: u64, out: &mut Vec<Action>) {
        out.push(Action::EndTransfer);
        match self.state {
            State::Joining { .. } => self.go_on_alone(now, out),
            _ => {
                self.state = State::Unprotected;
                self.finish_if_done(now, out);
            }
        }
    }
}
