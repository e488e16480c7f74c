//! Sends one client's requests to the right nodes, and again until they are answered: a state machine without I/O.
//!
//! The chain carries out changes in the order of their numbers, each once. So a change that may have got lost is sent
//! again with all that follow it.
//!
//! A [series](Client::ask_in_order) of changes shares one flush. The client keeps all of it until that is done, so it
//! can also repeat what the nodes have lost with their power.

use std::collections::BTreeMap;

use super::config::{Config, NodeId};
use super::message::{Refusal, Reply, Request, Wish};
use super::storage::Change;

/// The longest pause between two repeats, in units of the shortest one.
const MAX_PAUSE: u64 = 16;

/// Each node answers the reads of other parts of the volume, of this size. So their caches add up.
const PART_BYTES: u64 = 1 << 20;

/// Reads and flushes have numbers from here on, and changes have lower ones.
pub const FIRST_OTHER_ID: u64 = 1 << 63;

/// What the driver must do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send a request to a node.
    Send(NodeId, Request),
    /// A change or flush is done.
    Done(u64),
    /// A disk had no space for a change. A late copy of the request may have found some, so the change may have taken
    /// effect. If it has not, it never will.
    Full(u64),
    /// This client can go on no more. What is not answered yet may or may not have taken effect.
    Failed(Refusal),
}

/// A request without an answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    wish: Wish,
    /// When it was sent last, ns.
    sent_at: u64,
    /// Whether `wish` is an empty change, because a disk had no space for the one that was asked for.
    is_full: bool,
    is_in_series: bool,
}

impl Waiting {
    /// Whether a full disk fails it.
    fn needs_space(&self) -> bool {
        !self.is_in_series && matches!(&self.wish, Wish::Change { change, .. } if change.needs_space())
    }
}

/// A client of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Client {
    me: u64,
    generation: u64,
    retry_ns: u64,
    /// The present pause before requests are repeated. Each repeat doubles it: a slow connection may still have the
    /// earlier copies.
    pause_ns: u64,
    /// The nodes that may know the chain.
    nodes: Vec<NodeId>,
    /// See [`Client::read_from`].
    near: Option<NodeId>,
    config: Config,
    newest_change: u64,
    newest_other: u64,
    /// The newest change that is done. An earlier one may still wait for its flush.
    newest_answered: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// Counts repeats: reads go to another node each time.
    attempts: usize,
    /// Counts questions for the chain: they go to another node each time.
    looks: usize,
    tried_at: u64,
    has_failed: bool,
}

impl Client {
    /// A client with the random number `me`, for this generation of a virtual machine. It asks these nodes where the
    /// chain is, and repeats what was not answered, first after `retry_ns`. Its first request claims the volume.
    pub fn new(now: u64, me: u64, generation: u64, nodes: Vec<NodeId>, retry_ns: u64, out: &mut Vec<Action>) -> Self {
        let mut client = Client {
            me,
            generation,
            retry_ns,
            pause_ns: retry_ns,
            nodes,
            near: None,
            config: Config::default(),
            newest_change: 0,
            newest_other: FIRST_OTHER_ID,
            newest_answered: 0,
            waiting: BTreeMap::new(),
            attempts: me as usize,
            looks: me as usize,
            tried_at: now,
            has_failed: false,
        };
        client.look_for_chain(out);
        client.ask(now, Wish::Change { change: Change::Claim, stable: true }, out);
        client
    }

    /// Prefers this node for reads, as long as it answers in time.
    pub fn read_from(&mut self, near: NodeId) {
        self.near = Some(near);
    }

    /// Other nodes keep the volume now.
    pub(crate) fn set_nodes(&mut self, nodes: &[NodeId]) {
        nodes.clone_into(&mut self.nodes);
    }

    /// The chain as this client knows it.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Asks for something, and returns the number of the request.
    pub fn ask(&mut self, now: u64, wish: Wish, out: &mut Vec<Action>) -> u64 {
        let counter = match wish {
            Wish::Change { .. } => &mut self.newest_change,
            Wish::Flush | Wish::Read { .. } => &mut self.newest_other,
        };
        *counter += 1;
        let id = *counter;
        self.waiting.insert(id, Waiting { wish: wish.clone(), sent_at: now, is_full: false, is_in_series: false });
        self.send(id, wish, out);
        id
    }

    /// Asks for changes that take effect in this order, and are stable together. None of them is ever left out: while a
    /// disk is full, they are repeated. Returns the number of the last one, which alone gets an [`Action::Done`].
    pub fn ask_in_order(&mut self, now: u64, changes: Vec<Change>, out: &mut Vec<Action>) -> u64 {
        let last = self.newest_change + changes.len() as u64;
        for change in changes {
            let id = self.ask(now, Wish::Change { change, stable: self.newest_change + 1 == last }, out);
            self.waiting.entry(id).and_modify(|waiting| waiting.is_in_series = true);
        }
        last
    }

    /// Whether a request without an answer belongs to a [series](Self::ask_in_order).
    pub(crate) fn is_in_series(&self, id: u64) -> bool {
        self.waiting.get(&id).is_some_and(|waiting| waiting.is_in_series)
    }

    /// The driver has received the data of a read. Returns whether the read was still waiting for it.
    pub fn on_data(&mut self, id: u64) -> bool {
        self.waiting.remove(&id).is_some()
    }

    /// A node has answered a request.
    pub fn on_reply(&mut self, now: u64, id: u64, reply: Reply, out: &mut Vec<Action>) {
        match reply {
            Reply::Done if self.is_in_series(id) => {
                if matches!(self.waiting[&id].wish, Wish::Change { stable: true, .. }) {
                    // The last one of an earlier series gets its own answer.
                    let is_last = |waiting: &Waiting| matches!(waiting.wish, Wish::Change { stable: true, .. });
                    self.waiting.retain(|other, waiting| *other > id || !waiting.is_in_series || is_last(waiting));
                    self.finish(id, out);
                }
            }
            Reply::Done => self.finish(id, out),
            Reply::Refused(Refusal::Epoch(config)) => {
                if config.epoch > self.config.epoch {
                    self.config = config;
                    self.pause_ns = self.retry_ns;
                    self.send_again(now, u64::MAX, out);
                }
            }
            // The time for the next attempt comes. Changes after a gap are refused too, while its repeat is on its way.
            Reply::Refused(Refusal::NotNow) => {
                if self.waiting.keys().next() == Some(&id) {
                    self.pause_ns = self.retry_ns;
                }
            }
            Reply::Refused(Refusal::Full) => self.on_full(now, id, out),
            // The next attempt goes to another node. The driver decides when to give up.
            Reply::Refused(Refusal::Unreadable { .. }) => {}
            Reply::Refused(
                refusal @ (Refusal::Lost { .. }
                | Refusal::Generation(_)
                | Refusal::Range
                | Refusal::TooLong
                | Refusal::Snapshot(_)),
            ) => {
                if self.waiting.contains_key(&id) && !self.has_failed {
                    self.has_failed = true;
                    out.push(Action::Failed(refusal));
                }
            }
        }
    }

    fn finish(&mut self, id: u64, out: &mut Vec<Action>) {
        let Some(waiting) = self.waiting.remove(&id) else { return };
        if id < FIRST_OTHER_ID {
            self.newest_answered = self.newest_answered.max(id);
        }
        out.push(if waiting.is_full { Action::Full(id) } else { Action::Done(id) });
    }

    /// A disk has no space for a change. The chain takes no later change before it has one with this number, so an
    /// empty one takes its place. It has no space for the later ones either, except for those that free some.
    fn on_full(&mut self, now: u64, id: u64, out: &mut Vec<Action>) {
        if !self.waiting.get(&id).is_some_and(Waiting::needs_space) {
            return;
        }
        for (_, waiting) in self.waiting.range_mut(id..FIRST_OTHER_ID) {
            if waiting.needs_space() {
                let change = Change::Clear { at: 0, length: 0, may_free: true };
                // A client whose answered changes are all stable can go on after a power failure of all nodes.
                let stable = matches!(waiting.wish, Wish::Change { stable: true, .. });
                *waiting =
                    Waiting { wish: Wish::Change { change, stable }, sent_at: 0, is_full: true, is_in_series: false };
            }
        }
        self.send_again(now, 0, out);
    }

    /// There is a new connection to a node. What an earlier one had on its way is lost.
    pub fn on_connection(&mut self) {
        self.pause_ns = self.retry_ns;
    }

    /// The change `done` was answered for the first time `at` this time. Later ones wait behind it on a slow link, and
    /// copies would only delay them. So their time-out begins anew, as in TCP.
    pub(crate) fn on_progress(&mut self, done: u64, at: u64) {
        for (id, waiting) in self.waiting.range_mut(..FIRST_OTHER_ID) {
            let awaits_flush = waiting.is_in_series && matches!(waiting.wish, Wish::Change { stable: false, .. });
            if *id > done || awaits_flush {
                waiting.sent_at = waiting.sent_at.max(at);
            }
        }
    }

    /// Time has passed.
    pub fn on_tick(&mut self, now: u64, out: &mut Vec<Action>) {
        if now < self.tried_at + self.retry_ns {
            return;
        }
        self.tried_at = now;
        let late = now - self.retry_ns;
        match self.waiting.values().map(|waiting| waiting.sent_at).min() {
            Some(oldest) if oldest <= late => {
                self.looks += 1;
                self.look_for_chain(out);
                if now >= oldest + self.pause_ns {
                    self.attempts += 1;
                    self.pause_ns = (2 * self.pause_ns).min(MAX_PAUSE * self.retry_ns);
                    self.send_again(now, late, out);
                }
            }
            // The answers come in time.
            Some(_) | None => self.pause_ns = self.retry_ns,
        }
    }

    /// Whether [`on_tick`](Self::on_tick) has anything to do, now or later.
    pub(crate) fn has_work(&self) -> bool {
        !self.waiting.is_empty() || self.pause_ns != self.retry_ns
    }

    /// Sends the requests again that were sent at `late` or before, and with a change all that follow it.
    fn send_again(&mut self, now: u64, late: u64, out: &mut Vec<Action>) {
        let mut changes_are_late = false;
        let mut again = Vec::new();
        for (id, waiting) in &mut self.waiting {
            let is_change = *id < FIRST_OTHER_ID;
            if waiting.sent_at <= late || (is_change && changes_are_late) {
                changes_are_late |= is_change;
                waiting.sent_at = now;
                again.push((*id, waiting.wish.clone()));
            }
        }
        for (id, wish) in again {
            self.send(id, wish, out);
        }
    }

    /// A request without an epoch is refused, and the refusal names the chain.
    fn look_for_chain(&self, out: &mut Vec<Action>) {
        if let Some(node) = self.nodes.get(self.looks % self.nodes.len().max(1)) {
            out.push(Action::Send(*node, self.request(0, 0, Wish::Flush)));
        }
    }

    fn request(&self, epoch: u64, id: u64, wish: Wish) -> Request {
        Request { client: self.me, epoch, generation: self.generation, id, answered: self.newest_answered, wish }
    }

    fn send(&self, id: u64, wish: Wish, out: &mut Vec<Action>) {
        let node = match wish {
            Wish::Change { .. } | Wish::Flush => self.config.head(),
            Wish::Read { at, .. } => {
                let mut complete =
                    self.config.members.iter().filter(|member| member.complete).map(|member| member.node);
                let near = self
                    .near
                    .filter(|near| self.pause_ns == self.retry_ns && complete.clone().any(|node| node == *near));
                let count = complete.clone().count().max(1);
                near.or_else(|| complete.nth(self.attempts.wrapping_add((at / PART_BYTES) as usize) % count))
            }
        };
        if let Some(node) = node {
            out.push(Action::Send(node, self.request(self.config.epoch, id, wish)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, nodes that have lost the later change with their power would confirm the flush.
    #[test]
    fn a_flush_names_a_change_that_was_answered_before_an_earlier_one() {
        let mut out = Vec::new();
        let mut client = Client::new(0, 100, 1, vec![1], 10, &mut out);
        client.on_reply(0, 0, Reply::Refused(Refusal::Epoch(Config::parse(1, "1@1").unwrap())), &mut out);
        let clear = |stable| Wish::Change { change: Change::Clear { at: 0, length: 512, may_free: true }, stable };
        let [_, plain, _] = [true, false, false].map(|stable| client.ask(0, clear(stable), &mut out));
        [plain, 1].into_iter().for_each(|id| client.on_reply(0, id, Reply::Done, &mut out));
        client.ask(0, Wish::Flush, &mut out);
        let Some(Action::Send(_, flush)) = out.pop() else { panic!("{out:?}") };
        assert_eq!((flush.wish, flush.answered), (Wish::Flush, plain));
    }
}
