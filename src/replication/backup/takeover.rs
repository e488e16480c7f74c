//! How a backup becomes a primary.
//!
//! After a failure it wins the next generation *alone*: the new primary has no backup. After a handover it wins the
//! generation *for a pair*: the old primary becomes the backup of the new one, even before it receives the message. If
//! the connection is lost meanwhile, the new primary has to win the generation after that before any output may leave.
//! The old primary may win it instead, because it has every log entry.

use super::{Action, Backup, Election, Message, State, Suspicion, Violation};
use crate::link;
use crate::primary::{self, Primary};

impl Backup {
    /// Makes a primary of a backup that has gone live, see [`Action::BecomePrimary`]. After a failure it has no backup,
    /// after a handover the old primary is its backup. Give it [`Input::Start`](super::Input::Start) at once.
    ///
    /// # Panics
    /// If the backup has not gone live.
    pub fn into_primary(self) -> Primary {
        assert_eq!(self.state, State::Live, "a standby that has not gone live stays one");
        let state = if self.handover { primary::State::Protected } else { primary::State::Unprotected };
        Primary::with(self.common, state)
    }

    /// The primary has paused the guest after its last entry and asks this backup to take over.
    pub(super) fn on_handover(&mut self, now: u64, entries: u64, released: u64, out: &mut Vec<Action>) {
        if !self.have_left(now, released, out) {
            return;
        }
        if entries != self.common.entries {
            let violation = Violation::Gap { expected: self.common.entries, found: entries };
            return self.lose_link(now, Suspicion::Violation(violation), out);
        }
        self.handover = true;
        let (election, question) =
            Election::after_with(self.common.generation, self.common.peer.as_ref().map(|peer| peer.host));
        self.state = State::Taking(election);
        out.push(Action::Ask(question));
    }

    pub(super) fn on_won(&mut self, generation: u64, out: &mut Vec<Action>) {
        self.common.generation = generation;
        if matches!(self.state, State::Asking(_)) && std::mem::take(&mut self.handover) {
            // The generation was won for a pair that does not exist any more.
            return self.ask_for_the_next(out);
        }
        self.state = State::GoingLive;
        out.push(Action::GoLive { generation, entries: self.common.entries, alone: !self.handover });
    }

    pub(super) fn on_went_live(&mut self, now: u64, entries: u64, out: &mut Vec<Action>) {
        if self.state != State::GoingLive {
            return;
        }
        self.state = State::Live;
        // The machine log may have had more entries than this backup.
        (self.common.entries, self.common.executed) = (entries, entries);
        // The `sent_at` values so far were those of the old primary's clock.
        self.common.sent_at = 0;
        if self.handover && self.common.link.phase() == link::Phase::Greeted {
            self.common.sent_at = now.max(1);
            self.common.link.fence.on_handed_over(self.common.generation);
            out.push(self.send(Message::Took { sent_at: self.common.sent_at }));
        }
        out.push(Action::BecomePrimary);
    }
}
