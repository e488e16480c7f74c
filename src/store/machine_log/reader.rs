//! Reads a log in order, from whichever node answers.
//!
//! The host that has won a generation reads to the end that its recovery has found. Others, such as one that makes
//! snapshots, read what is durable and wait for more.

use super::configuration::Configuration;
use super::message::{Reply, ReplyBody, Request, RequestBody};
use super::{Batch, NodeId, Token};
use std::sync::Arc;

/// An event for a reader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// The first event.
    Start,
    /// Time has passed.
    Tick,
    /// A node has replied.
    Received {
        /// The node.
        from: NodeId,
        /// Its reply.
        reply: Reply,
    },
    /// The configuration that the arbiter holds.
    Configuration(Arc<Configuration>),
}

/// What the driver of a reader has to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send a request to a node.
    Send {
        /// The node.
        to: NodeId,
        /// The request.
        request: Request,
    },
    /// Read the configuration from the arbiter, and answer with [`Input::Configuration`]: the nodes may have been
    /// replaced.
    ReadConfiguration,
    /// The next entries. Only the first batch may begin before the entry that was asked for.
    Entries(Batch),
    /// The entries up to this number are gone, since a snapshot covers them. The reader has stopped.
    Gone {
        /// Number of the first entry that there is.
        start: u64,
    },
}

/// The state machine of a reader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Reader {
    token: Token,
    nodes: Vec<NodeId>,
    /// The node that is asked, as an index.
    asked: usize,
    /// So many nodes, one after the other, had nothing more or did not answer.
    fruitless: usize,
    is_gone: bool,
    next: u64,
    end: u64,
    retry_ns: u64,
    again_at: u64,
}

impl Reader {
    /// Reads the entries from `first` to below `end`. `token` is that of the writer, if the reader belongs to it, and
    /// otherwise [`Token::default`]. A node that does not answer, or has nothing, is left after `retry_ns` nanoseconds.
    pub fn new(token: Token, configuration: &Configuration, first: u64, end: u64, retry_ns: u64) -> Self {
        let nodes = nodes(configuration);
        Reader { token, nodes, asked: 0, fruitless: 0, is_gone: false, next: first, end, retry_ns, again_at: 0 }
    }

    /// Number of the next entry that is missing.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Whether everything was read.
    pub fn is_done(&self) -> bool {
        self.next >= self.end
    }

    /// Whether no node had more when it was asked last.
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.fruitless >= self.nodes.len()
    }

    /// When to call [`on`](Self::on) with [`Input::Tick`] at the latest, ns.
    pub fn next_deadline(&self) -> Option<u64> {
        (!self.is_done() && !self.is_gone).then_some(self.again_at)
    }

    /// Handles an event at `now`, and appends the resulting actions in order.
    pub fn on(&mut self, now: u64, input: Input, out: &mut Vec<Action>) {
        if self.is_gone || self.is_done() {
            return;
        }
        match input {
            Input::Start => self.ask(now, out),
            Input::Tick if now >= self.again_at => self.ask_another(now, out),
            Input::Tick => {}
            Input::Received { from, reply: Reply { body: ReplyBody::Entries { start, batches }, .. } } => {
                // A late answer counts too, or nothing would be read while all nodes take longer than `retry_ns`.
                let has_next = batches.iter().any(|batch| (batch.first..batch.end()).contains(&self.next));
                let node = self.nodes.iter().position(|node| *node == from);
                if let Some(node) = node.filter(|node| *node == self.asked || has_next && start <= self.next) {
                    self.asked = node;
                    self.on_entries(now, start, batches, out);
                }
            }
            Input::Received { .. } => {}
            Input::Configuration(configuration) => {
                let nodes = nodes(&configuration);
                if nodes != self.nodes {
                    (self.nodes, self.asked) = (nodes, 0);
                    self.ask(now, out);
                }
            }
        }
    }

    fn ask_another(&mut self, now: u64, out: &mut Vec<Action>) {
        self.fruitless += 1;
        self.asked = (self.asked + 1) % self.nodes.len().max(1);
        if self.asked == 0 {
            out.push(Action::ReadConfiguration);
        }
        self.ask(now, out);
    }

    fn ask(&mut self, now: u64, out: &mut Vec<Action>) {
        self.again_at = now.saturating_add(self.retry_ns);
        if let Some(to) = self.nodes.get(self.asked).copied().filter(|_| !self.is_done()) {
            let body = RequestBody::Read { first: self.next };
            out.push(Action::Send { to, request: Request { token: self.token, body } });
        }
    }

    fn on_entries(&mut self, now: u64, start: u64, batches: Vec<Batch>, out: &mut Vec<Action>) {
        if start > self.next {
            self.is_gone = true;
            return out.push(Action::Gone { start });
        }
        let before = self.next;
        for batch in batches {
            if (batch.first..batch.end()).contains(&self.next) && !self.is_done() {
                self.next = batch.end();
                out.push(Action::Entries(batch));
            }
        }
        if self.next > before {
            self.fruitless = 0;
            self.ask(now, out);
        } else if self.fruitless + 1 < self.nodes.len() {
            self.ask_another(now, out);
        } else {
            // Another question follows after a pause.
            self.fruitless = self.nodes.len();
        }
    }
}

fn nodes(configuration: &Configuration) -> Vec<NodeId> {
    configuration.members().map(|member| member.node).collect()
}
