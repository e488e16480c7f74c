//! A storage node's part of the protocol. It answers requests, and never acts by itself.
//!
//! Its log has no holes. Entries that do not follow the last one are dropped, and the writer has the missing ones sent.

use super::history::Generations;
use super::message::{Extent, Reply, ReplyBody, Request, RequestBody};
use super::{Batch, NodeId, Token};
use crate::chain::storage::Version;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// What a node's disk holds, besides the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeState {
    /// The newest token that the node has seen.
    pub fence: Token,
    /// The generation of the newest beginning. Nothing depends on it any more, but the files have it.
    pub generation: u64,
    /// The log.
    pub log: Extent,
}

/// A record of a node's log. The state after a crash follows from the records that were stable, in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Record {
    /// The state from now on. Entries from its end on are cut off, and those below its start may be removed.
    State(NodeState),
    /// The next entries.
    Entries(Batch),
}

impl NodeState {
    /// Applies a record.
    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::State(state) => self.clone_from(state),
            Record::Entries(batch) => self.log.end = batch.end(),
        }
    }
}

/// Who has sent a request: the number of a connection. Numbers are not used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer(pub u64);

/// An event for a node. Requests have passed [`Request::check`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A request has arrived.
    Received {
        /// Where it came from.
        from: Peer,
        /// The request.
        request: Request,
    },
    /// The first `records` records that were written since the start survive a power failure.
    Stable {
        /// How many.
        records: u64,
    },
    /// The disk is full: the last [`Action::Write`] of entries and those after it have failed. This must be the next
    /// input after them.
    Full {
        /// How many records have been written since the start.
        records: u64,
        /// The number after that of the last entry that was written.
        end: u64,
    },
    /// The disk does not hold this entry any more.
    Damaged {
        /// Its number.
        entry: u64,
    },
}

/// What the driver of a node has to do, in this order and before the next input. (It reads and writes at once, but does
/// not wait for the disk's cache.)
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Write this record, and make it stable soon.
    Write(Record),
    /// Write this batch again: it has the damaged entry.
    Repair(Batch),
    /// Send a reply.
    Reply {
        /// To whom.
        to: Peer,
        /// The reply.
        reply: Reply,
    },
    /// Read entries, and send them to another node.
    Copy {
        /// To whom.
        to: NodeId,
        /// Number of the first entry.
        first: u64,
        /// The request, an [`RequestBody::Append`]. Its batches are missing.
        request: Request,
    },
    /// Read entries, and send them in a [`ReplyBody::Entries`].
    Serve {
        /// To whom.
        to: Peer,
        /// Number of the first entry.
        first: u64,
        /// Send no batch that goes on beyond this number.
        below: u64,
        /// The reply. Its batches are missing.
        reply: Reply,
    },
}

/// A reply that is sent when the first `records` records are stable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    records: u64,
    to: Peer,
    reply: Reply,
}

/// What a node whose disk has gone back must make up for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Gap {
    /// It may have promised to refuse the tokens before this one.
    fence: Token,
    /// It has caught up when it has the entries below this number. `None`: no writer has said how many are durable.
    until: Option<u64>,
    /// The number of records with which the node reached `until`.
    records: Option<u64>,
}

/// The state machine of a storage node, for one log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    state: NodeState,
    /// Entries below this number are known to be durable.
    durable: u64,
    /// The token of the newest beginning since the start, and its connection.
    begun: Option<(Token, Peer)>,
    written: u64,
    stable: u64,
    waiting: VecDeque<Waiting>,
    full: bool,
    damaged: Option<u64>,
    gap: Option<Gap>,
}

impl Node {
    /// A node that has just started. `state` is what its disk holds, all of it stable.
    pub fn new(state: NodeState) -> Self {
        let waiting = VecDeque::new();
        Node { state, durable: 0, begun: None, written: 0, stable: 0, waiting, full: false, damaged: None, gap: None }
    }

    /// The disk is an earlier image, so the node has forgotten entries and promises. `fence` is the token of the
    /// configuration at the arbiter, above which it can have promised nothing. It answers a seal with
    /// [`ReplyBody::SealedWithGap`] until a writer has sent it all that is durable.
    pub fn go_back(&mut self, fence: Token) {
        self.gap.get_or_insert(Gap { fence, until: None, records: None });
    }

    /// Whether it has [gone back](Self::go_back), and not caught up.
    pub fn has_gap(&self) -> bool {
        self.gap.is_some()
    }

    /// The newest state, which may not be stable yet.
    pub fn state(&self) -> &NodeState {
        &self.state
    }

    /// The log's [mark](crate::marks), as far as this process has heard.
    pub fn mark(&self) -> Option<Version> {
        let epoch = self.state.log.history.generation_at(self.durable.checked_sub(1)?)?;
        Some(Version { epoch, number: self.durable })
    }

    /// Whether the disk was full when entries were last written.
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Handles an event, and appends the resulting actions in order.
    pub fn on(&mut self, input: Input, out: &mut Vec<Action>) {
        match input {
            Input::Received { from, request } => self.on_request(from, request, out),
            Input::Stable { records } => {
                self.stable = self.stable.max(records);
                self.reply_to_stable(out);
            }
            Input::Full { records, end } => {
                self.written = records;
                self.state.log.end = end;
                self.full = true;
                // The acknowledgement of what was not written.
                self.waiting.retain(|waiting| waiting.records <= records);
                self.acknowledge(out);
            }
            Input::Damaged { entry } => {
                self.damaged = Some(entry).filter(|entry| self.state.log.has(*entry));
                self.acknowledge(out);
            }
        }
        self.close_gap();
    }

    /// Ends the gap once the entries that fill it are stable. Later records do not count: a busy node always has some
    /// that are not stable.
    fn close_gap(&mut self) {
        let Some(gap) = &mut self.gap else { return };
        let is_filled = gap.until.is_some_and(|until| self.state.log.end >= until);
        // A full disk takes records back.
        gap.records = is_filled.then(|| gap.records.map_or(self.written, |records| records.min(self.written)));
        self.gap.take_if(|gap| gap.records.is_some_and(|records| records <= self.stable));
    }

    /// Learns from a request how far a node with a gap must get.
    fn measure_gap(&mut self, from: Peer, token: Token, body: &RequestBody) {
        // Until the writer has had an answer, it may count acknowledgements that this node has forgotten. So its first
        // request does not tell, and neither do the copies of other nodes.
        if let Some(gap) = &mut self.gap
            && self.begun == Some((token, from))
            && let RequestBody::Begin { durable: durable @ 1.., .. }
            | RequestBody::Append { durable: durable @ 1.., .. } = body
        {
            gap.until.get_or_insert(*durable);
        }
    }

    fn on_request(&mut self, from: Peer, Request { token, body }: Request, out: &mut Vec<Action>) {
        if let RequestBody::Read { first } = body {
            return self.on_read(from, token, first, out);
        }
        let fence = self.gap.map_or(self.state.fence, |gap| gap.fence.max(self.state.fence));
        if token < fence {
            return out.push(Action::Reply { to: from, reply: Reply { token: fence, body: ReplyBody::Refused } });
        }
        self.measure_gap(from, token, &body);
        match body {
            RequestBody::Seal => {
                self.change(NodeState { fence: token, ..self.state.clone() }, out);
                // The reply waits for the flush that closes a filled gap, and nobody asks twice.
                let stays_open = self.gap.is_some_and(|gap| gap.records.is_none());
                let sealed = if stays_open { ReplyBody::SealedWithGap } else { ReplyBody::Sealed };
                self.reply(from, sealed(self.state.log.clone()), out);
            }
            RequestBody::Begin { start, durable, history } => {
                self.on_begin(from, token, start, history, out);
                self.durable = self.durable.max(durable);
            }
            // The writer begins before it appends. If that request was lost, it repeats it.
            RequestBody::Append { .. } | RequestBody::Copy { .. } if !self.has_begun(token) => {}
            RequestBody::Append { start, durable, batches } => self.on_append(start, durable, batches, out),
            RequestBody::Copy { to, first } => {
                let append =
                    RequestBody::Append { start: self.state.log.start, durable: self.durable, batches: vec![] };
                out.push(Action::Copy { to, first, request: Request { token, body: append } });
            }
            RequestBody::Read { .. } => {}
        }
    }

    /// Whether the log is that of this token, so that everything in it belongs to the token's history. The same
    /// generation may have had another log in an earlier epoch.
    fn has_begun(&self, token: Token) -> bool {
        self.begun.is_some_and(|(begun, _)| begun == token)
    }

    fn on_begin(&mut self, from: Peer, token: Token, start: u64, history: Generations, out: &mut Vec<Action>) {
        let log = &self.state.log;
        let start = start.max(log.start);
        let end = match log.end < start {
            // All that this node has is covered by a snapshot, and nobody has what follows it.
            true => start,
            false => log.history.agrees_until(&history, start, log.end),
        };
        self.begun = Some((token, from));
        // There may be space again.
        self.full = false;
        let log = Extent { start, end, history };
        self.change(NodeState { fence: token, generation: token.generation, log }, out);
        self.acknowledge(out);
    }

    fn on_append(&mut self, start: u64, durable: u64, batches: Vec<Batch>, out: &mut Vec<Action>) {
        self.durable = self.durable.max(durable);
        if start > self.state.log.start && start <= self.state.log.end {
            let mut state = self.state.clone();
            state.log.start = start;
            state.log.history.forget_below(start);
            self.change(state, out);
        }
        for batch in batches {
            let entries = batch.first..batch.end();
            if self.damaged.take_if(|damaged| entries.contains(damaged)).is_some() {
                out.push(Action::Repair(batch));
            } else if entries.contains(&self.state.log.end) && !self.full {
                // After a start in the middle of a batch, the whole batch is stored.
                self.write(Record::Entries(batch), out);
            }
        }
        self.acknowledge(out);
    }

    fn on_read(&self, from: Peer, token: Token, first: u64, out: &mut Vec<Action>) {
        let is_writers =
            self.begun.is_some_and(|(begun, _)| begun.generation == token.generation && begun.epoch >= token.epoch);
        let below = if is_writers { self.state.log.end } else { self.durable.min(self.state.log.end) };
        let body = ReplyBody::Entries { start: self.state.log.start, batches: vec![] };
        out.push(Action::Serve { to: from, first, below, reply: Reply { token: self.state.fence, body } });
    }

    /// Writes the new state, if it is one.
    fn change(&mut self, state: NodeState, out: &mut Vec<Action>) {
        if state != self.state {
            self.write(Record::State(state), out);
            self.damaged = self.damaged.filter(|entry| self.state.log.has(*entry));
        }
    }

    fn write(&mut self, record: Record, out: &mut Vec<Action>) {
        self.state.apply(&record);
        self.written += 1;
        out.push(Action::Write(record));
    }

    /// Tells the writer how much is stored, as soon as that is stable.
    fn acknowledge(&mut self, out: &mut Vec<Action>) {
        if let Some((_, writer)) = self.begun.filter(|(begun, _)| *begun == self.state.fence) {
            let Extent { start, end, .. } = self.state.log;
            self.reply(writer, ReplyBody::Stored { start, end, full: self.full, damaged: self.damaged }, out);
        }
    }

    fn reply(&mut self, to: Peer, body: ReplyBody, out: &mut Vec<Action>) {
        let reply = Reply { token: self.state.fence, body };
        self.waiting.push_back(Waiting { records: self.written, to, reply });
        self.reply_to_stable(out);
    }

    fn reply_to_stable(&mut self, out: &mut Vec<Action>) {
        while let Some(Waiting { to, reply, .. }) = self.waiting.pop_front_if(|first| first.records <= self.stable) {
            let is_superseded = self.waiting.front().is_some_and(|next| {
                next.records <= self.stable && next.to == to && matches!(next.reply.body, ReplyBody::Stored { .. })
            });
            // One acknowledgement says it for all entries that became stable at once.
            if !(is_superseded && matches!(reply.body, ReplyBody::Stored { .. })) {
                out.push(Action::Reply { to, reply });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(node: &mut Node, epoch: u64, body: RequestBody) -> Vec<Action> {
        let mut out = vec![];
        let request = Request { token: Token { epoch, generation: 2 }, body };
        node.on(Input::Received { from: Peer(7), request }, &mut out);
        out
    }

    #[test]
    fn a_seal_reports_no_gap_that_its_own_flush_closes() {
        for (durable, has_gap) in [(9, false), (10, true)] {
            let log = Extent { start: 0, end: 9, history: Generations::default().continued(0, 0, 1) };
            let begin = RequestBody::Begin { start: 0, durable, history: log.history.clone() };
            let fence = Token { epoch: 1, generation: 1 };
            let mut node = Node::new(NodeState { fence, generation: 1, log });
            node.go_back(fence);
            on(&mut node, 2, begin.clone());
            on(&mut node, 2, begin);
            assert_eq!((on(&mut node, 3, RequestBody::Seal).len(), node.has_gap()), (1, true), "it only writes");
            let mut out = vec![];
            node.on(Input::Stable { records: 9 }, &mut out);
            let Some(Action::Reply { reply, .. }) = out.last() else { panic!("{out:?}") };
            assert_eq!([matches!(reply.body, ReplyBody::SealedWithGap(_)), node.has_gap()], [has_gap; 2]);
        }
    }

    #[test]
    fn the_log_of_an_earlier_epoch_is_not_that_of_the_next_one() {
        let log = Extent { start: 0, end: 9, history: Generations::default().continued(0, 0, 1) };
        let begin = RequestBody::Begin { start: 0, durable: 4, history: log.history.clone() };
        let mut node = Node::new(NodeState { fence: Token { epoch: 1, generation: 1 }, generation: 1, log });
        // The recovery of generation 2 has this log copied. It goes on in another epoch, perhaps with another log.
        on(&mut node, 2, begin);
        on(&mut node, 3, RequestBody::Seal);
        node.on(Input::Stable { records: 9 }, &mut vec![]);
        let mut out = vec![];
        node.on(Input::Damaged { entry: 5 }, &mut out);
        assert_eq!(out, [], "nobody is told that the log of epoch 3 has these entries");
        let served = on(&mut node, 3, RequestBody::Read { first: 0 });
        assert!(matches!(served[..], [Action::Serve { below: 4, .. }]), "only what is durable: {served:?}");
        assert_eq!(on(&mut node, 3, RequestBody::Copy { to: NodeId(1), first: 0 }), []);
    }
}
