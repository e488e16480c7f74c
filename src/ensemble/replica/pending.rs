//! Holds the proposals of this member that were not carried out yet.
//!
//! Proposals are numbered, and are kept until the state machine has applied them. They are sent to the leader in order.
//! When the leader changes or the connection to it is lost, all remaining ones are sent again. The numbers prevent that
//! one is carried out twice.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::mailbox::Mailbox;
use crate::log::proposal::{Group, Proposal};
use crate::log::store::Identity;
use crate::tree::batch::Applied;

/// The most bytes of proposals in one group.
const MAX_GROUP_BYTES: usize = 1 << 20;
/// With this many bytes of proposals, a member is [busy](Pending::is_busy).
const BUSY_BYTES: usize = 8 << 20;
/// What a proposal costs besides its own bytes, with the mailbox that it may keep.
const OVERHEAD_BYTES: usize = 512;
/// A member is [overloaded](Pending::is_overloaded) if a proposal has waited this long.
pub(crate) const LATE: Duration = Duration::from_secs(2);

/// Who waits for the result of a proposal.
#[derive(Clone, Debug)]
pub enum Waiter {
    /// A connection that waits for the answer to a request.
    Request(Arc<Mailbox>),
    /// A connection that is being attached to a session: the given one, or `None` for a new one.
    Session(Arc<Mailbox>, Option<i64>),
    /// Nobody.
    Nobody,
}

#[derive(Debug)]
struct Waiting {
    bytes: Bytes,
    waiter: Waiter,
    since: Instant,
}

/// Proposals that were not carried out yet.
#[derive(Debug)]
pub struct Pending {
    me: Identity,
    /// Number of the first proposal in `waiting`.
    first: u64,
    waiting: VecDeque<Waiting>,
    /// How many proposals in `waiting` have been sent.
    sent: usize,
    /// How many of them were in the last group.
    last_group: usize,
    /// The memory that `waiting` takes.
    bytes: usize,
    scratch: BytesMut,
}

impl Pending {
    /// Creates an empty queue.
    pub fn new(me: Identity) -> Self {
        Pending { me, first: 1, waiting: VecDeque::new(), sent: 0, last_group: 0, bytes: 0, scratch: BytesMut::new() }
    }

    /// Adds a proposal. It is sent with the next group.
    pub fn push(&mut self, proposal: &Proposal<'_>, waiter: Waiter) {
        proposal.write(&mut self.scratch);
        self.bytes += self.scratch.len() + OVERHEAD_BYTES;
        self.waiting.push_back(Waiting { bytes: self.scratch.split().freeze(), waiter, since: Instant::now() });
    }

    /// Whether each connection may have only one proposal at a time.
    pub(crate) fn is_busy(&self) -> bool {
        self.bytes >= BUSY_BYTES
    }

    /// Whether new connections are refused. Proposals outlive their connections, so clients that give up and connect
    /// anew would add to them without end.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.bytes >= 2 * BUSY_BYTES || self.waiting.front().is_some_and(|oldest| oldest.since.elapsed() >= LATE)
    }

    /// The number of proposals.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether there are no proposals.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Number of the oldest proposal.
    pub fn oldest(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(self.first)
    }

    /// Marks all proposals to be sent again.
    pub fn send_again(&mut self) {
        self.sent = 0;
    }

    /// Marks the last group as not sent.
    pub(crate) fn take_back(&mut self) {
        self.sent = self.sent.saturating_sub(std::mem::take(&mut self.last_group));
    }

    /// The next group to send, if there is one.
    pub(crate) fn next_group(&mut self) -> Option<Bytes> {
        let mut proposals = BytesMut::new();
        let mut count = 0;
        for waiting in self.waiting.range(self.sent..) {
            if count > 0 && proposals.len() + waiting.bytes.len() > MAX_GROUP_BYTES {
                break;
            }
            proposals.extend_from_slice(&waiting.bytes);
            count += 1;
        }
        if count == 0 {
            return None;
        }
        let first = self.first + self.sent as u64;
        (self.sent, self.last_group) = (self.sent + count, count);
        let Identity { member: origin, start } = self.me;
        let mut out = BytesMut::new();
        Group { origin, start, first, count: count as u32, proposals: &proposals }.write(&mut out);
        Some(out.freeze())
    }

    /// Removes proposal `number`, which was carried out, and returns who waits for it. Proposals are carried out in
    /// order, so it is the oldest one, or is not here.
    pub(crate) fn applied(&mut self, number: u64) -> Option<Waiter> {
        if number != self.first || self.waiting.is_empty() {
            return None;
        }
        self.first += 1;
        self.sent = self.sent.saturating_sub(1);
        let Waiting { bytes, waiter, .. } = self.waiting.pop_front()?;
        self.bytes -= bytes.len() + OVERHEAD_BYTES;
        Some(waiter)
    }

    /// Removes all proposals up to `number`, which were carried out with unknown results. Returns who waits for them.
    pub fn lost(&mut self, number: u64) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        while self.first <= number {
            match self.applied(self.first) {
                Some(waiter) => waiters.push(waiter),
                None => break,
            }
        }
        waiters
    }
}

impl Waiter {
    /// The mailbox of the connection that waits.
    pub fn mailbox(&self) -> Option<&Arc<Mailbox>> {
        match self {
            Waiter::Request(mailbox) | Waiter::Session(mailbox, _) => Some(mailbox),
            Waiter::Nobody => None,
        }
    }

    /// The session that the connection gets by this result, if any.
    pub fn session(&self, zxid: i64, applied: &Applied) -> Option<i64> {
        match (self, applied) {
            (Waiter::Session(_, None), Applied::Opened) => Some(zxid),
            (Waiter::Session(_, Some(session)), Applied::Attached(Ok(()))) => Some(*session),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MemberId;
    use crate::wire::jute::Reader;

    fn numbers(group: &Bytes) -> Vec<u64> {
        let group = Group::read(&mut Reader::new(group)).unwrap();
        group.iter().map(|(number, _)| number).collect()
    }

    #[test]
    fn what_was_not_carried_out_is_sent_again_in_order() {
        let mut pending = Pending::new(Identity { member: MemberId::default(), start: 1 });
        assert!(pending.next_group().is_none());
        for _ in 0..3 {
            pending.push(&Proposal::RemoveContainer { path: "/c" }, Waiter::Nobody);
        }
        assert_eq!(numbers(&pending.next_group().unwrap()), [1, 2, 3]);
        assert!(pending.applied(2).is_none(), "never out of order");
        assert!(pending.applied(1).is_some() && pending.applied(1).is_none());
        pending.push(&Proposal::RemoveContainer { path: "/c" }, Waiter::Nobody);
        assert_eq!(numbers(&pending.next_group().unwrap()), [4]);
        pending.send_again();
        assert_eq!(numbers(&pending.next_group().unwrap()), [2, 3, 4]);
        assert_eq!((pending.lost(3).len(), pending.oldest()), (2, Some(4)));
        assert_eq!((pending.lost(9).len(), pending.oldest()), (1, None));
    }
}
