//! Holds back the retries of writes that are only slow.
//!
//! The client's state machine retries whatever is late. On a slow link those copies would delay the next writes, which
//! would then be retried more often still. But TCP loses nothing while a connection lasts.

use crate::chain::client::{Action, FIRST_OTHER_ID};
use crate::chain::config::NodeId;
use crate::chain::message::{Reply, Request, Wish};
use crate::chain::storage::Change;

/// After this time, writes are retried without a sign of loss, ns. A node that gives up a volume answers no more.
const TIMEOUT_NS: u64 = 10_000_000_000;

/// See the module.
#[derive(Default)]
pub(super) struct Retries {
    /// When the last write was sent, ns.
    sent_at: u64,
    /// Since the last retry, a change was refused, or a connection was made.
    suspects_loss: bool,
}

fn is_write(request: &Request) -> bool {
    matches!(request.wish, Wish::Change { change: Change::Write { .. }, .. })
}

impl Retries {
    pub fn on_send(&mut self, now: u64, request: &Request) {
        if is_write(request) {
            self.sent_at = now;
        }
    }

    pub fn on_reply(&mut self, id: u64, reply: &Reply) {
        self.suspects_loss |= *reply != Reply::Done && (1..FIRST_OTHER_ID).contains(&id);
    }

    pub fn on_connection(&mut self) {
        self.suspects_loss = true;
    }

    /// Removes the needless ones from the actions of a tick. `has_backlog`: whether earlier requests to a node are unsent.
    pub fn filter(&mut self, now: u64, actions: &mut Vec<Action>, has_backlog: impl Fn(NodeId) -> bool) {
        let head_of = |action: &Action| match action {
            Action::Send(head, request) => is_write(request).then_some(*head),
            Action::Done(_) | Action::Full(_) | Action::Failed(_) => None,
        };
        let Some(head) = actions.iter().find_map(head_of) else { return };
        if (self.suspects_loss || now >= self.sent_at + TIMEOUT_NS) && !has_backlog(head) {
            self.suspects_loss = false;
        } else {
            actions.retain(|action| head_of(action).is_none());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::message::Refusal;

    #[test]
    fn a_write_is_retried_only_if_it_may_be_lost_and_never_behind_a_backlog() {
        let request = |wish| Request { client: 1, epoch: 1, generation: 1, id: 2, answered: 1, wish };
        let write = request(Wish::Change { change: Change::Write { at: 0, data: vec![0].into() }, stable: true });
        let passes = |retries: &mut Retries, now, has_backlog| {
            let question = Action::Send(1, request(Wish::Flush));
            let mut actions = vec![question.clone(), Action::Send(1, write.clone())];
            retries.filter(now, &mut actions, |_| has_backlog);
            assert_eq!(actions[0], question);
            actions.len() == 2
        };
        let (mut retries, refusal) = (Retries::default(), Reply::Refused(Refusal::NotNow));
        retries.on_send(1, &write);
        // Questions for the chain are always refused.
        retries.on_reply(0, &refusal);
        assert_eq!([TIMEOUT_NS, TIMEOUT_NS + 1].map(|now| passes(&mut retries, now, false)), [false, true]);
        retries.on_reply(2, &refusal);
        assert_eq!([true, false, false].map(|has_backlog| passes(&mut retries, 2, has_backlog)), [false, true, false]);
        retries.on_connection();
        assert!(passes(&mut retries, 2, false));
    }
}
