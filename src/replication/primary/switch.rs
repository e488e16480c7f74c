//! The planned switch of roles. The guest is paused after an entry that both replicas have, no outputs leave either
//! host, and the backup wins the next generation at the arbiter.
//!
//! The two remain a pair the whole time. The backup wins the generation *for the pair* (see `backup/takeover.rs`). From
//! that moment this replica is its backup, even before it receives the message. If the connection is lost before that,
//! this replica becomes a backup all the same. Like any other one, it asks the arbiter and then goes on at the end of
//! the log, which a new primary that is lost may have continued.
//!
//! A backup with checkpoints gets the entries since the last one, as at the guest's end. The new primary's checkpoints
//! count as its transfer 0.

use super::{Action, Primary, ReplicaCommon, State};
use crate::backup::{self, Backup};
use crate::claim::{Answer, Election, Question};
use crate::message::Message;
use crate::primary::NoSwitch;

/// The progress of a switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Switch {
    /// No switch is in progress.
    No,
    /// The arbiter is asked for the register, to see whether it can be reached.
    Reading,
    /// The vCPU is asked to pause.
    Parking,
    /// The vCPU is asked to pause, but the backup has been lost, so the guest will continue here.
    Returning,
    /// The vCPU is paused, and the backup receives the rest of the log.
    Parked,
}

impl Switch {
    /// The guest has ended, so its vCPU will not pause any more.
    pub(super) fn end(&mut self) {
        if matches!(self, Switch::Reading | Switch::Parking | Switch::Returning) {
            *self = Switch::No;
        }
    }
}

impl Primary {
    /// Makes a backup of a primary that has handed over, see [`Action::BecomeBackup`]. It follows the new primary from
    /// the end of its own log, or asks the arbiter if the connection was lost. Give it
    /// [`Input::Start`](super::Input::Start) at once.
    ///
    /// # Panics
    /// If the peer was not asked to take over.
    pub fn into_backup(self) -> Backup {
        assert_eq!(self.state, State::HandedOver, "a primary that has not handed over stays one");
        let left = self.released();
        let state = if self.common.link.is_up() {
            backup::State::Following
        } else {
            backup::State::Asking(Election::after(self.common.generation).0)
        };
        Backup::with(ReplicaCommon { left, ..self.common }, state)
    }

    pub(super) fn on_switch_requested(&mut self, out: &mut Vec<Action>) {
        let why_not = match (&self.state, self.switch) {
            _ if self.common.ended => NoSwitch::Ended,
            (State::Protected, Switch::No) => {
                // Check first whether the arbiter can be reached, so that the guest is not paused in vain.
                self.switch = Switch::Reading;
                return out.push(Action::Ask(Question::Read));
            }
            (State::Protected | State::HandingOver { .. }, _) => NoSwitch::UnderWay,
            (_, _) => NoSwitch::Unprotected,
        };
        out.push(Action::NoSwitch(why_not));
    }

    /// The arbiter has answered a question that was not a claim.
    pub(super) fn on_register_read(&mut self, answer: &Answer, out: &mut Vec<Action>) {
        if self.switch != Switch::Reading {
            return;
        }
        let why_not = match answer {
            Answer::Holds(Some(generation)) if *generation == self.common.generation => {
                self.switch = Switch::Parking;
                return out.push(Action::SwitchGuest);
            }
            Answer::Holds(Some(generation)) if *generation > self.common.generation => NoSwitch::Renamed,
            Answer::Holds(_) => NoSwitch::RegisterGone,
            Answer::Unreachable => NoSwitch::Unreachable,
            // The answer to an earlier question.
            Answer::Won | Answer::Lost(_) => return,
        };
        self.switch = Switch::No;
        out.push(Action::NoSwitch(why_not));
    }

    pub(super) fn on_parked(&mut self, now: u64, out: &mut Vec<Action>) {
        match self.switch {
            Switch::Parking => {
                self.switch = Switch::Parked;
                self.send_last_entries(now, out);
                self.hand_over_if_acked(now, out);
            }
            Switch::Returning => {
                self.switch = Switch::No;
                out.push(Action::TakeBack);
            }
            Switch::No | Switch::Reading | Switch::Parked => {}
        }
    }

    /// Asks the backup to take over once it has every entry.
    pub(super) fn hand_over_if_acked(&mut self, now: u64, out: &mut Vec<Action>) {
        if self.switch != Switch::Parked || self.state != State::Protected || self.acked < self.common.entries {
            return;
        }
        self.switch = Switch::No;
        self.state = State::HandingOver { until: now.saturating_add(self.common.settings.patience_ns()) };
        self.common.link.fence.expect(self.common.generation.saturating_add(1));
        // Hold first: a backup that is asked to take over may be live a moment later.
        out.push(Action::Hold);
        out.push(self.send(Message::Handover { entries: self.common.entries, released: self.released() }));
    }

    /// The backup is lost, and was not asked to take over.
    pub(super) fn give_up_switch(&mut self, out: &mut Vec<Action>) {
        if matches!(self.switch, Switch::Reading | Switch::Parking | Switch::Parked) {
            out.push(Action::NoSwitch(NoSwitch::BackupLost));
        }
        match self.switch {
            Switch::Reading => self.switch = Switch::No,
            Switch::Parking => self.switch = Switch::Returning,
            Switch::Parked => {
                self.switch = Switch::No;
                out.push(Action::TakeBack);
            }
            Switch::No | Switch::Returning => {}
        }
    }

    /// The connection is lost, and the peer may or may not have taken over.
    pub(super) fn give_up_successor(&mut self, out: &mut Vec<Action>) {
        self.state = State::HandedOver;
        out.extend([Action::NoSwitch(NoSwitch::Undecided), Action::BecomeBackup]);
    }

    /// The peer has won the next generation; `Took` carries it as its token.
    pub(super) fn on_took(&mut self, sent_at: u64, out: &mut Vec<Action>) {
        self.common.generation = self.common.generation.saturating_add(1);
        self.common.sent_at = sent_at;
        self.state = State::HandedOver;
        out.push(Action::BecomeBackup);
    }
}
