//! Holds back the retries of writes that are only slow.
//!
//! The client's state machine retries whatever is late. On a slow link those copies would delay the next writes, which
//! would then be retried more often still. But TCP loses nothing while a connection lasts.

use crate::chain::client::{Action, FIRST_OTHER_ID};
use crate::chain::config::NodeId;
use crate::chain::message::{Reply, Request, Wish};
use crate::chain::storage::Change;

/// After this time, ns, a retry passes without a sign of loss. A node that gives up a volume drops the waiting requests
/// without a refusal.
const MAX_HOLD_NS: u64 = 10_000_000_000;

/// See the module. Writes are known by the numbers of their requests.
#[derive(Default)]
pub(super) struct Retries {
    newest_sent: u64,
    /// The writes up to this one may be lost.
    newest_suspect: u64,
    /// The oldest write whose retry is held back, and since when, ns.
    held: Option<(u64, u64)>,
}

fn is_write(request: &Request) -> bool {
    matches!(request.wish, Wish::Change { change: Change::Write { .. }, .. })
}

impl Retries {
    pub fn on_send(&mut self, request: &Request) {
        if is_write(request) {
            self.newest_sent = self.newest_sent.max(request.id);
        }
    }

    pub fn on_reply(&mut self, id: u64, reply: &Reply) {
        if *reply != Reply::Done && (1..FIRST_OTHER_ID).contains(&id) {
            self.suspect_loss();
        }
    }

    /// The head has refused a change, or has a new connection.
    pub fn suspect_loss(&mut self) {
        self.newest_suspect = self.newest_sent;
    }

    /// Removes needless retries from the actions of a tick. `has_backlog`: whether earlier requests to a node are unsent.
    pub fn filter(&mut self, now: u64, actions: &mut Vec<Action>, has_backlog: impl Fn(NodeId) -> bool) {
        let write_in = |action: &Action| match action {
            Action::Send(head, request) => is_write(request).then_some((*head, request.id)),
            Action::Done(_) | Action::Full(_) | Action::Failed(_) => None,
        };
        let Some((head, oldest)) = actions.iter().find_map(write_in) else { return };
        let since = self.held.take().filter(|(id, _)| *id == oldest).map_or(now, |(_, since)| since);
        if (oldest <= self.newest_suspect || now >= since + MAX_HOLD_NS) && !has_backlog(head) {
            self.newest_suspect = 0;
        } else {
            self.held = Some((oldest, since));
            actions.retain(|action| write_in(action).is_none());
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
        retries.suspect_loss();
        retries.on_send(&write);
        // Questions for the chain are always refused.
        retries.on_reply(0, &refusal);
        assert!(!passes(&mut retries, 1, false));
        retries.on_send(&Request { id: 3, ..write.clone() });
        assert_eq!([MAX_HOLD_NS, MAX_HOLD_NS + 1].map(|now| passes(&mut retries, now, false)), [false, true]);
        retries.on_reply(2, &refusal);
        assert_eq!([true, false, false].map(|has_backlog| passes(&mut retries, 2, has_backlog)), [false, true, false]);
        retries.suspect_loss();
        assert!(passes(&mut retries, 2, false));
    }
}
