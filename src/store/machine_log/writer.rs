//! The writer of a log: it runs in the primary, sends the machine's log to the nodes, and says how much of it is
//! durable.
//!
//! It does not wait for a slow or lost node. Such a node gets what it has missed from another one. So the writer keeps
//! few entries that are durable, and stalls the machine when too many are not.
//!
//! Each message costs a node a flush. So only the nodes that formed the last write quorum get new entries at once. The
//! others are *spares*: they get them after a pause, or when the quorum is late, and take the place of a node that they
//! overtake. The node on the writer's own host (`own_node`) stays a spare while the others are about as fast.

mod follower;
mod kept;
pub(super) mod own_node;

use super::configuration::{Configuration, Replicas};
use super::message::{Extent, Reply, ReplyBody, Request, RequestBody};
use super::{Batch, MESSAGE_BYTES, NodeId, Token};
use follower::Follower;
use kept::KeptBatches;
use std::sync::Arc;

/// A spare waits for its next entries this part of [`Settings::retry_ns`].
const SPARE_PAUSE_DIVISOR: u64 = 2;
/// The spares get their entries when nothing became durable for this part of it. So that is how long a node of the last
/// quorum can delay an output, once, when it fails.
const LATE_DIVISOR: u64 = 20;

/// The writer's parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Settings {
    /// Bytes of log that may be appended and not durable before the machine is stalled.
    pub window_bytes: u64,
    /// Bytes of durable log that are kept for nodes that are a little behind.
    pub kept_bytes: u64,
    /// Time without progress after which a node is asked what it has, ns.
    pub retry_ns: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Settings { window_bytes: 4 << 20, kept_bytes: 16 << 20, retry_ns: 200_000_000 }
    }
}

/// An event for a writer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// The first event.
    Start,
    /// Time has passed.
    Tick,
    /// The machine has appended entries. They follow those before.
    Appended(Batch),
    /// A node has replied.
    Received {
        /// The node.
        from: NodeId,
        /// Its reply.
        reply: Reply,
    },
    /// There is a new connection to this node. What was sent before may be lost.
    Connected(NodeId),
    /// A write quorum has a snapshot of the machine before entry `start`, so the entries below it may go. More than is
    /// durable is ignored.
    Snapshot {
        /// Number of the first entry that is still needed.
        start: u64,
    },
    /// An operator or agent wants these nodes to keep the log. The present ones take back a change under way. Ignored
    /// while the arbiter has not answered, so whoever wants it looks at the configuration and repeats it.
    Change(Replicas),
    /// During a change of the nodes: a write quorum of the new ones has the newest snapshot. `epoch` is that in which
    /// this was found.
    Prepared {
        /// The epoch.
        epoch: u64,
    },
    /// The configuration that the arbiter holds.
    Configuration(Arc<Configuration>),
}

/// How far a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeProgress {
    /// The node.
    pub node: NodeId,
    /// It has the entries below this number, stable. `None`: it has not answered in this epoch.
    pub stored: Option<u64>,
    /// Its disk is full.
    pub is_full: bool,
    /// It does not answer.
    pub is_unreachable: bool,
}

/// What the driver of a writer has to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send a request to a node.
    Send {
        /// The node.
        to: NodeId,
        /// The request.
        request: Request,
    },
    /// Entries below this number are durable: no recovery will miss them. Before the first of these actions, nothing
    /// that was recovered may be repeated to anybody either.
    Durable {
        /// Number of the first entry that is not durable.
        entries: u64,
    },
    /// Stall the machine: too much is not durable.
    Stall,
    /// Resume the machine.
    Resume,
    /// Set this configuration at the arbiter, if it holds the epoch before. Then answer with what it holds, as
    /// [`Input::Configuration`].
    SetConfiguration(Configuration),
    /// Read the configuration from the arbiter, and answer with [`Input::Configuration`].
    ReadConfiguration,
    /// Another host has won a later generation. This writer has stopped, and the machine must stop here.
    Fenced {
        /// That generation.
        newer: u64,
    },
}

/// The state machine of a writer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Writer {
    settings: Settings,
    configuration: Arc<Configuration>,
    /// The log so far: `end` is the number of the next entry.
    log: Extent,
    /// Number of this generation's first entry.
    base: u64,
    durable: Option<u64>,
    kept: KeptBatches,
    followers: Vec<Follower>,
    /// It stays a spare until the others are late.
    fixed_spare: Option<NodeId>,
    /// When the write quorum is late, ns. `None`: it has nothing to do, or the spares have got their entries.
    late_at: Option<u64>,
    /// The arbiter was asked, and has not answered.
    awaits_configuration: bool,
    /// The nodes of a change under way have the newest snapshot, so the machine can be restored from them.
    is_prepared: bool,
    is_stalled: bool,
    is_fenced: bool,
}

impl Writer {
    /// The writer of the generation that has claimed `configuration`. `log` is what its [`recovery`](super::recovery)
    /// has found.
    pub fn new(configuration: Arc<Configuration>, log: Extent, settings: Settings) -> Self {
        Writer {
            settings,
            followers: configuration.members().map(|member| Follower::new(member.clone())).collect(),
            configuration,
            base: log.end,
            durable: None,
            kept: KeptBatches::default(),
            fixed_spare: None,
            late_at: None,
            log,
            awaits_configuration: false,
            is_prepared: false,
            is_stalled: false,
            is_fenced: false,
        }
    }

    /// The epoch and generation in which it writes.
    pub fn token(&self) -> Token {
        self.configuration.token()
    }

    /// The newest configuration that is known.
    pub fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }

    /// The log so far.
    pub fn log(&self) -> &Extent {
        &self.log
    }

    /// Entries below this number are durable. `None`: not even the recovered log is that of this generation yet.
    pub fn durable(&self) -> Option<u64> {
        self.durable
    }

    /// How far each node is.
    pub fn nodes(&self) -> impl Iterator<Item = NodeProgress> {
        self.followers.iter().map(|follower| NodeProgress {
            node: follower.member.node,
            stored: follower.stored,
            is_full: follower.is_full,
            is_unreachable: follower.is_unreachable(),
        })
    }

    /// When to call [`on`](Self::on) with [`Input::Tick`] at the latest, ns.
    pub fn next_deadline(&self) -> Option<u64> {
        let deadline = |follower: &Follower| follower.deadline().min(follower.pause_ends(self.log.end));
        self.followers.iter().map(deadline).chain(self.late_at).min().filter(|_| !self.is_fenced)
    }

    /// Handles an event at `now`, and appends the resulting actions in order.
    pub fn on(&mut self, now: u64, input: Input, out: &mut Vec<Action>) {
        if self.is_fenced {
            return;
        }
        match input {
            Input::Start => self.send_to_all(now, out),
            Input::Tick => self.on_tick(now, out),
            Input::Appended(batch) => {
                self.log.end = batch.end();
                self.kept.push(batch);
                self.late_at.get_or_insert(now.saturating_add(self.settings.retry_ns / LATE_DIVISOR));
                self.send_to_all(now, out);
            }
            Input::Received { from, reply } => self.on_reply(now, from, reply, out),
            Input::Connected(node) => {
                if let Some(which) = self.position(node) {
                    self.followers[which].on_connected();
                    self.send_to(now, which, out);
                }
            }
            Input::Snapshot { start } => {
                if self.durable.is_some_and(|durable| start <= durable) {
                    self.start_at(start);
                }
            }
            Input::Change(replicas) => self.on_change(replicas, out),
            Input::Prepared { epoch } => {
                self.is_prepared |= epoch == self.configuration.epoch;
                self.advance(out);
            }
            Input::Configuration(configuration) => {
                self.awaits_configuration = false;
                if configuration.generation > self.configuration.generation {
                    self.fence(configuration.generation, out);
                } else if configuration.epoch > self.configuration.epoch {
                    self.is_prepared = false;
                    // Each node has to confirm that it knows this epoch.
                    self.followers = configuration.members().map(|member| Follower::new(member.clone())).collect();
                    self.configuration = configuration;
                    self.send_to_all(now, out);
                } else {
                    // A change may have waited for this answer.
                    self.advance(out);
                }
            }
        }
        self.stall_or_resume(out);
    }

    /// The driver has not sent the last Begin for this node, which therefore owes no answer to it.
    pub(super) fn on_question_withheld(&mut self, node: NodeId) {
        if let Some(which) = self.position(node) {
            self.followers[which].on_question_withheld();
        }
    }

    fn on_tick(&mut self, now: u64, out: &mut Vec<Action>) {
        let mut has_failed = false;
        let is_late = self.late_at.take_if(|late_at| *late_at <= now).is_some();
        self.fixed_spare.take_if(|_| is_late);
        for which in 0..self.followers.len() {
            let is_needed = is_late && self.followers[which].is_spare;
            if self.followers[which].deadline() <= now {
                has_failed |= self.followers[which].ask_again();
                self.send_to(now, which, out);
            } else if is_needed || self.followers[which].pause_ends(self.log.end) <= now {
                self.followers[which].end_pause();
                self.send_to(now, which, out);
            }
        }
        let answering = |node| {
            let mut followers = self.followers.iter();
            followers.any(|follower| follower.member.node == node && !follower.is_silent()).then_some(0)
        };
        if has_failed && self.configuration.durable(answering).is_none() {
            // A later host may have replaced the nodes, so that none of them can say that there is one.
            self.ask_arbiter(Action::ReadConfiguration, out);
        }
    }

    fn position(&self, node: NodeId) -> Option<usize> {
        self.followers.iter().position(|follower| follower.member.node == node)
    }

    fn start_at(&mut self, start: u64) {
        if start > self.log.start {
            self.log.start = start;
            self.log.history.forget_below(start);
        }
    }

    fn on_reply(&mut self, now: u64, from: NodeId, Reply { token, body }: Reply, out: &mut Vec<Action>) {
        if token.generation > self.configuration.generation {
            return self.fence(token.generation, out);
        }
        let Some(which) = self.position(from) else { return };
        match body {
            ReplyBody::Stored { start, end, full, damaged } if token == self.token() => {
                self.start_at(start);
                self.followers[which].on_stored(now, end, full, self.settings.retry_ns);
                if let Some(entry) = damaged {
                    self.repair(now, which, entry, out);
                }
                let before = self.durable;
                self.advance(out);
                if self.durable != before {
                    let late_at = now.saturating_add(self.settings.retry_ns / LATE_DIVISOR);
                    self.late_at = (self.durable < Some(self.log.end)).then_some(late_at);
                }
                // Others may get what they lack from this node.
                self.send_to_all(now, out);
            }
            ReplyBody::Stored { .. }
            | ReplyBody::Refused
            | ReplyBody::Sealed(_)
            | ReplyBody::SealedWithGap(_)
            | ReplyBody::Entries { .. } => {}
        }
    }

    fn fence(&mut self, newer: u64, out: &mut Vec<Action>) {
        self.is_fenced = true;
        out.push(Action::Fenced { newer });
    }

    /// A node has stored more.
    fn advance(&mut self, out: &mut Vec<Action>) {
        let stored = |node| self.followers.iter().find(|follower| follower.member.node == node)?.stored;
        // Before a write quorum has all that was recovered, another recovery could still find another end.
        let Some(durable) = self.configuration.durable(stored).filter(|entries| *entries >= self.base) else { return };
        if self.durable.is_none_or(|before| before < durable) {
            self.durable = Some(durable);
            out.push(Action::Durable { entries: durable });
            let others = self.configuration.durable(|node| stored(node).filter(|_| Some(node) != self.fixed_spare));
            self.fixed_spare.take_if(|_| others.is_none());
            for follower in &mut self.followers {
                let is_fixed = Some(follower.member.node) == self.fixed_spare;
                follower.is_spare = is_fixed || follower.stored < others.or(Some(durable));
            }
        }
        let everywhere = self.followers.iter().map(|follower| follower.stored.unwrap_or(0)).min().unwrap_or(0);
        self.kept.settle(self.durable.unwrap_or(0), everywhere, self.settings.kept_bytes);
        // The nodes of both sets know this epoch, and have everything that was durable before it.
        if let Some(next) = &self.configuration.next
            && self.is_prepared
            && self.durable == Some(durable)
        {
            self.ask_arbiter(Action::SetConfiguration(self.configuration.only(next.clone())), out);
        }
    }

    fn ask_arbiter(&mut self, question: Action, out: &mut Vec<Action>) {
        if !std::mem::replace(&mut self.awaits_configuration, true) {
            out.push(question);
        }
    }

    fn on_change(&mut self, replicas: Replicas, out: &mut Vec<Action>) {
        let configuration = &self.configuration;
        let changed = match &configuration.next {
            Some(next) if *next == replicas => return,
            Some(_) if configuration.replicas == replicas => configuration.only(replicas),
            None if configuration.replicas == replicas => return,
            Some(_) | None => configuration.joint(replicas),
        };
        self.ask_arbiter(Action::SetConfiguration(changed), out);
    }

    fn stall_or_resume(&mut self, out: &mut Vec<Action>) {
        let bytes = self.kept.bytes_from(self.durable.unwrap_or(0));
        if !self.is_stalled && bytes >= self.settings.window_bytes {
            self.is_stalled = true;
            out.push(Action::Stall);
        } else if self.is_stalled && bytes <= self.settings.window_bytes / 2 {
            self.is_stalled = false;
            out.push(Action::Resume);
        }
    }

    fn send_to_all(&mut self, now: u64, out: &mut Vec<Action>) {
        (0..self.followers.len()).for_each(|which| self.send_to(now, which, out));
    }

    /// Sends a node what it lacks, as far as it may be sent now.
    fn send_to(&mut self, now: u64, which: usize, out: &mut Vec<Action>) {
        let until = now.saturating_add(self.settings.retry_ns);
        loop {
            let follower = &self.followers[which];
            let to = follower.member.node;
            let (to, body) = match follower.may_be_sent() {
                follower::MayBeSent::Nothing => return,
                follower::MayBeSent::Question => (to, self.beginning()),
                follower::MayBeSent::From(next) if next >= self.log.end => return,
                // Only with a new beginning does a node leave out what nobody has any more.
                follower::MayBeSent::From(next) if next < self.log.start => (to, self.beginning()),
                follower::MayBeSent::From(next) if follower.pauses(now) && self.is_little_behind(next) => return,
                follower::MayBeSent::From(next) => match self.kept.starting_at(next, MESSAGE_BYTES) {
                    Some(batches) => {
                        let durable = self.durable.unwrap_or(0);
                        (to, RequestBody::Append { start: self.log.start, durable, batches })
                    }
                    // Another node has to send it, one request at a time.
                    None => match self.source_for(follower, next, follower.failures()) {
                        Some(source) if !follower.has_in_flight() => (source, RequestBody::Copy { to, first: next }),
                        Some(_) | None => return,
                    },
                },
            };
            self.followers[which].on_sent(&body, until);
            if matches!(body, RequestBody::Append { .. }) {
                self.followers[which].pause_until(now.saturating_add(self.settings.retry_ns / SPARE_PAUSE_DIVISOR));
            }
            out.push(Action::Send { to, request: Request { token: self.token(), body } });
        }
    }

    /// Whether the entries from this number on would not fill a message.
    fn is_little_behind(&self, entry: u64) -> bool {
        self.kept.bytes_from(entry) < MESSAGE_BYTES as u64
    }

    /// Has another node send an entry that this one cannot read any more.
    fn repair(&mut self, now: u64, which: usize, entry: u64, out: &mut Vec<Action>) {
        let Some(attempts) = self.followers[which].on_damaged(now, self.settings.retry_ns) else { return };
        let follower = &self.followers[which];
        if let Some(source) = self.source_for(follower, entry, attempts) {
            let body = RequestBody::Copy { to: follower.member.node, first: entry };
            out.push(Action::Send { to: source, request: Request { token: self.token(), body } });
        }
    }

    fn beginning(&self) -> RequestBody {
        let mut history = self.log.history.clone();
        history.forget_below(self.log.start);
        RequestBody::Begin { start: self.log.start, durable: self.durable.unwrap_or(0), history }
    }

    /// Another node that has this entry and answers, if possible at the same site. After each failure it is another one.
    fn source_for(&self, follower: &Follower, entry: u64, failures: usize) -> Option<NodeId> {
        let is_near = |other: &&Follower| other.member.site == follower.member.site;
        let has_it = |other: &&Follower| {
            other.member.node != follower.member.node
                && !other.is_unreachable()
                && other.stored.is_some_and(|stored| stored > entry)
        };
        let sources = || self.followers.iter().filter(has_it);
        let count = sources().count();
        let near = sources().filter(is_near);
        let far = sources().filter(|other| !is_near(other));
        near.chain(far).nth(failures % count.max(1)).map(|source| source.member.node)
    }
}

#[cfg(test)]
mod tests;
