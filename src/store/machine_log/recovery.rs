//! Finds the end of a log, for the host that has won the next generation at the arbiter.
//!
//! It claims the log's configuration, so the earlier writer cannot replace nodes any more. Then it seals a read quorum:
//! these nodes refuse the earlier writer from then on, and say what they have. Of their logs it takes the one with the
//! newest generation, and of several the longest. Every write quorum has a node in common with this read quorum, so
//! everything that was ever durable is in that log. The [`writer`] then begins the new generation at its
//! end, which cuts off all others.
//!
//! Perhaps only one node has the last entries of that log. Without them the new generation could never begin, so they
//! are copied to a write quorum first. If that node is lost before, they were never durable, and the search begins
//! anew. Both go on in another epoch: nodes then refuse copies that are still under way. If the copy takes long, the
//! search begins anew without that node, whose link may carry only short messages. If the others are too few for that,
//! the new generation begins, and depends on that node until the copy is done.
//!
//! A node whose disk was restored from an earlier image has forgotten durable entries. If it knows that, it counts in no
//! read quorum. In case it does not, a log that ends before the [`Floor`] is not enough either. The recovery waits for
//! more nodes then.

use super::NodeId;
use super::configuration::Configuration;
use super::message::{Extent, Reply, ReplyBody, Request, RequestBody};
use super::writer::{self, NodeProgress, Settings, Writer};
use crate::chain::storage::Version;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How many times `retry_ns` a recovery waits for copies.
const COPYING_PAUSES: u64 = 10;

/// What is known to have been durable, for a host that depends on the nodes' entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Floor {
    /// The log's [mark](crate::marks) at the arbiter.
    pub mark: Version,
    /// The entries on which the VM's [volumes depend](crate::chain::lineage::LogMark).
    pub entries: u64,
}

impl Floor {
    fn is_reached_by(&self, log: &Extent) -> bool {
        let end = Version { epoch: log.history.generation_at(log.end).unwrap_or(0), number: log.end };
        end >= self.mark && log.end >= self.entries
    }
}

/// An event for a recovery.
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

/// What the driver of a recovery has to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send a request to a node.
    Send {
        /// The node.
        to: NodeId,
        /// The request.
        request: Request,
    },
    /// Read the configuration from the arbiter, and answer with [`Input::Configuration`].
    ReadConfiguration,
    /// Set this configuration at the arbiter, if it holds the epoch before. Then answer with what it holds, as
    /// [`Input::Configuration`].
    SetConfiguration(Configuration),
    /// The log was found. The [`writer`] goes on from here.
    Recovered {
        /// The configuration, claimed by this generation.
        configuration: Arc<Configuration>,
        /// The log. Its history includes the new generation.
        log: Extent,
    },
    /// Another host has won a later generation.
    Lost {
        /// That generation.
        newer: u64,
    },
}

/// The state machine of a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Recovery {
    generation: u64,
    /// What this generation has claimed.
    configuration: Option<Arc<Configuration>>,
    /// The epoch in which entries were copied. The next one is needed.
    copied_epoch: u64,
    retry_ns: u64,
    /// The arbiter was asked, and has not answered.
    awaits_configuration: bool,
    sealed: BTreeMap<NodeId, Extent>,
    /// The sealed nodes whose disks have gone back in time.
    with_gaps: BTreeSet<NodeId>,
    /// Copies the log that was found, as it is, to a write quorum.
    copying: Option<Box<Writer>>,
    /// When it stops waiting for the copies, or for a read quorum without the `shunned` nodes, ns.
    copying_ends: u64,
    /// The nodes whose entries could not be copied in time.
    shunned: Vec<NodeId>,
    has_shunned: bool,
    /// The log that was copied.
    copied: Option<Extent>,
    again_at: u64,
    is_over: bool,
    /// See [`Recovery::up_to`].
    floor: Option<Floor>,
}

impl Recovery {
    /// For the host that has won `generation`. Requests are repeated every `retry_ns` nanoseconds.
    pub fn new(generation: u64, retry_ns: u64) -> Self {
        Recovery {
            generation,
            configuration: None,
            copied_epoch: 0,
            retry_ns,
            awaits_configuration: false,
            sealed: BTreeMap::new(),
            with_gaps: BTreeSet::new(),
            copying: None,
            copying_ends: 0,
            shunned: Vec::new(),
            has_shunned: false,
            copied: None,
            again_at: 0,
            is_over: false,
            floor: None,
        }
    }

    /// The same recovery for a host that depends on the nodes' entries. It counts no node that has gone back in time,
    /// and accepts no log that ends before `floor`.
    pub fn up_to(self, floor: Floor) -> Self {
        Recovery { floor: Some(floor), ..self }
    }

    /// The log with all durable entries, if the sealed nodes prove that they have it.
    fn found(&self, configuration: &Configuration) -> Option<Extent> {
        let counts =
            |node| self.sealed.contains_key(&node) && (self.floor.is_none() || !self.with_gaps.contains(&node));
        let found = longest(self.sealed.values()).filter(|_| configuration.is_read_quorum(counts))?;
        self.floor.is_none_or(|floor| floor.is_reached_by(&found)).then_some(found)
    }

    /// Whether all nodes have answered, and may all lack durable entries. The log can never be continued then.
    pub(crate) fn is_hopeless(&self) -> bool {
        self.configuration.as_deref().is_some_and(|configuration| {
            configuration.members().all(|member| self.sealed.contains_key(&member.node))
                && self.found(configuration).is_none()
        })
    }

    /// When to call [`on`](Self::on) with [`Input::Tick`] at the latest, ns.
    pub fn next_deadline(&self) -> Option<u64> {
        let copying = self.copying.as_ref().and_then(|writer| writer.next_deadline());
        (!self.is_over).then(|| copying.unwrap_or(u64::MAX).min(self.again_at))
    }

    /// Handles an event at `now`, and appends the resulting actions in order.
    pub fn on(&mut self, now: u64, input: Input, out: &mut Vec<Action>) {
        if self.is_over {
            return;
        }
        match input {
            Input::Tick if now < self.again_at => self.copy(now, writer::Input::Tick, out),
            // If a later host has replaced the nodes, only the arbiter can say so.
            Input::Start | Input::Tick => {
                if !std::mem::replace(&mut self.awaits_configuration, true) {
                    out.push(Action::ReadConfiguration);
                }
                self.seal(now, out);
                self.copy(now, writer::Input::Tick, out);
                // The others depend on those that have everything. A writer rarely asks these.
                let nodes = self.copying.iter().flat_map(|writer| {
                    writer.nodes().filter(|node| node.stored >= Some(writer.log().end)).map(|node| node.node)
                });
                for node in nodes.collect::<Vec<_>>() {
                    self.copy(now, writer::Input::Connected(node), out);
                }
            }
            Input::Received { from, reply } => self.on_reply(now, from, reply, out),
            Input::Configuration(held) => self.on_configuration(now, held, out),
        }
    }

    fn on_configuration(&mut self, now: u64, held: Arc<Configuration>, out: &mut Vec<Action>) {
        self.awaits_configuration = held.generation < self.generation;
        match held.generation.cmp(&self.generation) {
            Ordering::Greater => self.lose(held.generation, out),
            Ordering::Less => out.push(Action::SetConfiguration(held.claimed_by(self.generation))),
            Ordering::Equal if held.epoch <= self.copied_epoch => self.claim(&held, out),
            Ordering::Equal if self.configuration.is_none() => match self.copied.take() {
                Some(log) => self.finish(held, log, out),
                None => {
                    self.configuration = Some(held);
                    self.seal(now, out);
                }
            },
            // A storage node has begun a repair, and the nodes refuse the epoch of this search.
            Ordering::Equal if self.configuration.as_ref().is_some_and(|own| own.epoch < held.epoch) => {
                (self.configuration, self.copying) = (Some(held), None);
                self.sealed.clear();
                self.seal(now, out);
            }
            Ordering::Equal => {}
        }
    }

    fn lose(&mut self, newer: u64, out: &mut Vec<Action>) {
        self.is_over = true;
        out.push(Action::Lost { newer });
    }

    /// Claims the configuration once more, to get another epoch.
    fn claim(&mut self, held: &Configuration, out: &mut Vec<Action>) {
        self.awaits_configuration = true;
        out.push(Action::SetConfiguration(held.claimed_by(self.generation)));
    }

    fn seal(&mut self, now: u64, out: &mut Vec<Action>) {
        self.again_at = now.saturating_add(self.retry_ns);
        let Some(configuration) = self.configuration.as_ref().filter(|_| self.copying.is_none()) else { return };
        if now >= self.copying_ends {
            self.shunned.clear();
        }
        let is_wanted = |node| !self.sealed.contains_key(&node) && !self.shunned.contains(&node);
        let silent = configuration.members().filter(|member| is_wanted(member.node));
        let request = Request { token: configuration.token(), body: RequestBody::Seal };
        out.extend(silent.map(|member| Action::Send { to: member.node, request: request.clone() }));
    }

    fn on_reply(&mut self, now: u64, from: NodeId, reply: Reply, out: &mut Vec<Action>) {
        if reply.token.generation > self.generation {
            return self.lose(reply.token.generation, out);
        }
        if self.copying.is_some() {
            return self.copy(now, writer::Input::Received { from, reply }, out);
        }
        let Some(configuration) = self.configuration.clone().filter(|own| own.token() == reply.token) else { return };
        let log = match reply.body {
            ReplyBody::Sealed(log) => {
                self.with_gaps.remove(&from);
                log
            }
            ReplyBody::SealedWithGap(log) => {
                self.with_gaps.insert(from);
                log
            }
            ReplyBody::Stored { .. } | ReplyBody::Refused | ReplyBody::Entries { .. } => return,
        };
        self.sealed.insert(from, log);
        let Some(found) = self.found(&configuration) else { return };
        let stored = |node| {
            let log = self.sealed.get(&node)?;
            Some(log.history.agrees_until(&found.history, found.start, log.end))
        };
        if found.start == found.end || configuration.durable(stored) >= Some(found.end) {
            return self.finish(configuration, found, out);
        }
        let settings = Settings { window_bytes: u64::MAX, kept_bytes: 0, retry_ns: self.retry_ns };
        self.copying = Some(Box::new(Writer::new(configuration, found, settings)));
        self.copying_ends = now.saturating_add(self.retry_ns.saturating_mul(COPYING_PAUSES));
        self.copy(now, writer::Input::Start, out);
    }

    /// Gives the writer that copies the log an input.
    fn copy(&mut self, now: u64, input: writer::Input, out: &mut Vec<Action>) {
        let Some(writer) = &mut self.copying else { return };
        let mut actions = Vec::new();
        writer.on(now, input, &mut actions);
        for action in actions {
            match action {
                writer::Action::Send { to, request } => out.push(Action::Send { to, request }),
                writer::Action::Durable { .. } => {
                    self.copied = Some(writer.log().clone());
                    return self.end_copying(out);
                }
                writer::Action::Fenced { newer } => return self.lose(newer, out),
                // This asks the arbiter by itself, and a writer to which nothing is appended stalls nobody.
                writer::Action::ReadConfiguration
                | writer::Action::SetConfiguration(_)
                | writer::Action::Stall
                | writer::Action::Resume => {}
            }
        }
        let log = writer.log();
        let answering: Vec<NodeProgress> = writer.nodes().filter(|node| !node.is_unreachable).collect();
        let is_there = answering.iter().any(|node| node.stored >= Some(log.end));
        if is_there && now >= self.copying_ends {
            let (holders, others): (Vec<_>, Vec<NodeProgress>) =
                answering.iter().partition(|node| node.stored >= Some(log.end));
            let can_do_without = |node| others.iter().any(|other| other.node == node && other.stored.is_some());
            // They have been shunned in vain if the others do not reach the floor.
            if !self.has_shunned && writer.configuration().is_read_quorum(can_do_without) {
                (self.shunned, self.has_shunned) = (holders.iter().map(|holder| holder.node).collect(), true);
                self.copying_ends = now.saturating_add(self.retry_ns.saturating_mul(COPYING_PAUSES));
            } else {
                self.copied = Some(log.clone());
            }
            self.end_copying(out);
        } else if !is_there
            && answering.iter().all(|node| node.stored.is_some())
            && writer.configuration().is_read_quorum(|node| answering.iter().any(|known| known.node == node))
        {
            // Nobody who answers has everything, and these nodes are enough to begin anew.
            self.end_copying(out);
        }
    }

    /// Goes on in the next epoch.
    fn end_copying(&mut self, out: &mut Vec<Action>) {
        self.copying = None;
        self.sealed.clear();
        if let Some(configuration) = self.configuration.take() {
            self.copied_epoch = configuration.epoch;
            self.claim(&configuration, out);
        }
    }

    fn finish(&mut self, configuration: Arc<Configuration>, found: Extent, out: &mut Vec<Action>) {
        self.is_over = true;
        let history = found.history.continued(found.start, found.end, self.generation);
        out.push(Action::Recovered { configuration, log: Extent { history, ..found } });
    }
}

/// Of the logs of sealed nodes, the one that has everything durable.
pub(super) fn longest<'a>(logs: impl Iterator<Item = &'a Extent> + Clone) -> Option<Extent> {
    let start = logs.clone().map(|log| log.start).max()?;
    // A node that has not received all of a generation's log yet counts for the one that its last entry is from.
    let Extent { end, history, .. } = logs.max_by_key(|log| (log.history.generation_at(log.end), log.end))?;
    Some(Extent { start, end: *end, history: history.clone() })
}
