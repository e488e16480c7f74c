//! Answers clients. The head takes changes; every node that has the whole volume answers reads.

use std::collections::BTreeSet;

use super::{Action, Node, Standing};
use crate::chain::config::NodeId;
use crate::chain::message::{Consistency, Message, Refusal, Reply, Request, Wish};
use crate::chain::snapshots::{Snapshot, SnapshotError};
use crate::chain::storage::{BLOCK_BYTES, Change, Record, Version, View};

/// The requests that wait for an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Serving {
    changes: Vec<WaitingChange>,
    reads: Vec<WaitingRead>,
    /// Numbers the questions to the tail.
    asked: u64,
    /// The newest question that the tail has answered.
    told: u64,
    /// Whether this node's disk is full.
    pub full: bool,
    /// The other members whose disks are full.
    full_others: BTreeSet<NodeId>,
    /// See [`Node::set_spare_room`].
    pub spare_room: BTreeSet<NodeId>,
    /// See [`Node::set_promised`].
    pub is_promised: bool,
}

/// A change or a flush.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WaitingChange {
    client: u64,
    id: u64,
    /// It is done when this record is committed, and durable with `stable`.
    upto: Version,
    stable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WaitingRead {
    client: u64,
    id: u64,
    at: u64,
    length: u32,
    consistency: Consistency,
    arrived_at: u64,
    /// Why it is refused if this node has the lease, and so all that is committed.
    loss: Option<Refusal>,
    /// The question to the tail that this read waits for.
    question: Option<u64>,
}

impl Serving {
    pub fn on_epoch(&mut self) {
        self.full_others.clear();
        for read in &mut self.reads {
            read.question = None;
        }
    }

    pub fn on_full(&mut self, node: NodeId, full: bool) {
        if full {
            self.full_others.insert(node);
        } else {
            self.full_others.remove(&node);
        }
    }

    pub fn refuse_all(&mut self, out: &mut Vec<Action>) {
        self.refuse_changes(out);
        out.extend(self.reads.drain(..).map(|read| refusal(read.client, read.id, Refusal::NotNow)));
    }

    pub fn refuse_changes(&mut self, out: &mut Vec<Action>) {
        out.extend(self.changes.drain(..).map(|change| refusal(change.client, change.id, Refusal::NotNow)));
    }

    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    pub fn is_any_full(&self) -> bool {
        self.full || !self.full_others.is_empty()
    }

    pub fn waits_for_sync(&self) -> bool {
        self.changes.iter().any(|change| change.stable)
    }

    /// Answers changes and flushes, given what is committed, and what is durable on all nodes if that is known.
    /// Returns the newest record that these answers say is flushed.
    pub fn answer_changes(&mut self, committed: Version, synced: Option<Version>, out: &mut Vec<Action>) -> Version {
        let is_stable = |upto| synced.is_some_and(|synced| upto <= synced);
        let is_done =
            |change: &mut WaitingChange| change.upto <= committed && (!change.stable || is_stable(change.upto));
        let mut flushed = Version::ZERO;
        for WaitingChange { client, id, upto, stable } in self.changes.extract_if(.., is_done) {
            out.push(Action::Reply { client, id, reply: Reply::Done });
            flushed = if stable { flushed.max(upto) } else { flushed };
        }
        flushed
    }
}

fn refusal(client: u64, id: u64, refusal: Refusal) -> Action {
    Action::Reply { client, id, reply: Reply::Refused(refusal) }
}

/// Checks a range of bytes against a size in blocks.
fn check_range(at: u64, length: u64, blocks: u64) -> Result<(), Refusal> {
    let size = blocks.saturating_mul(BLOCK_BYTES);
    if at.checked_add(length).is_some_and(|end| end <= size) { Ok(()) } else { Err(Refusal::Range) }
}

impl Node {
    pub(super) fn on_request(&mut self, now: u64, request: Request, out: &mut Vec<Action>) {
        let (client, id) = (request.client, request.id);
        if let Err(reason) = self.try_request(now, request, out) {
            out.push(refusal(client, id, reason));
        }
    }

    fn try_request(&mut self, now: u64, request: Request, out: &mut Vec<Action>) -> Result<(), Refusal> {
        let Request { client, epoch, generation, id, answered, wish } = request;
        if epoch != self.config.epoch {
            return Err(Refusal::Epoch(self.config.clone()));
        }
        let waiting = self.serving.changes.len() + self.serving.reads.len();
        if !self.has_volume() || !self.disk_works || waiting >= self.settings.max_waiting {
            return Err(Refusal::NotNow);
        }
        // A snapshot can be read whoever has the volume.
        let reads_snapshot = matches!(wish, Wish::Read { consistency: Consistency::Snapshot(_), .. });
        if generation < self.clients.generation && !reads_snapshot {
            return Err(Refusal::Generation(self.clients.generation));
        }
        let newest = self.clients.newest(client);
        match wish {
            Wish::Read { at, length, consistency } => {
                let blocks = match consistency {
                    Consistency::Snapshot(version) => self.find_snapshot(version)?.blocks,
                    Consistency::Strong | Consistency::Eventual | Consistency::Bounded { .. } => self.settings.blocks,
                };
                check_range(at, length.into(), blocks)?;
                // It would read what was there before its own writes.
                let has_lost = consistency == Consistency::Strong && self.clients.has_lost(client, answered);
                let loss = has_lost.then_some(Refusal::Lost { answered, newest });
                let read = WaitingRead { client, id, at, length, consistency, arrived_at: now, loss, question: None };
                self.serving.reads.push(read);
            }
            Wish::Change { .. } | Wish::Flush if self.config.head() != Some(self.me) || !self.takes_part(now) => {
                return Err(Refusal::NotNow);
            }
            Wish::Change { .. } | Wish::Flush if newest < answered => return Err(Refusal::Lost { answered, newest }),
            Wish::Change { .. } | Wish::Flush if self.hold(client, id)? => {}
            Wish::Flush => self.wait_for(client, id, true, out),
            Wish::Change { change, stable } => {
                if id == 0 || id > newest {
                    self.check_change(client, generation, id, &change)?;
                    if self.passing.last == Version::ZERO {
                        self.begin_branch(now, out);
                    }
                    self.write_log_mark(now, out);
                    let version = Version { epoch, number: self.passing.last.number + 1 };
                    self.notes.iter_mut().for_each(|notes| notes.changed = version);
                    self.append(now, Record { version, client, request: id, generation, change }, out);
                }
                self.wait_for(client, id, stable, out);
            }
        }
        Ok(())
    }

    /// Whether a new change may become the next record.
    fn check_change(&self, client: u64, generation: u64, id: u64, change: &Change) -> Result<(), Refusal> {
        let (range, size) = (change.range(), self.settings.blocks);
        check_range(range.start, range.end - range.start, size)?;
        if let Change::Snapshot { blocks, .. } = change {
            check_range(0, blocks.saturating_mul(BLOCK_BYTES), size)?;
        }
        if id != self.clients.newest(client) + 1 {
            return Err(Refusal::NotNow);
        }
        if *change != Change::Claim && generation != self.clients.generation {
            return Err(Refusal::Generation(self.clients.generation));
        }
        if change.needs_space() && !self.serving.is_promised {
            self.check_room()?;
        }
        self.snapshots.check(change)?;
        if self.passing.log_bytes >= self.settings.window_bytes {
            return Err(Refusal::NotNow);
        }
        Ok(())
    }

    /// Whether all members have room. If the managers will remove those that have none, the client must wait for that.
    fn check_room(&self) -> Result<(), Refusal> {
        if !self.serving.is_any_full() {
            return Ok(());
        }
        let is_full = |node| if node == self.me { self.serving.full } else { self.serving.full_others.contains(&node) };
        let mut complete = self.config.members.iter().filter(|member| member.complete).map(|member| member.node);
        let can_go_on = complete.clone().all(|node| !is_full(node))
            || complete.any(|node| !is_full(node) && self.serving.spare_room.contains(&node));
        Err(if can_go_on { Refusal::NotNow } else { Refusal::Full })
    }

    fn find_snapshot(&self, version: Version) -> Result<Snapshot, Refusal> {
        match self.snapshots.find(version) {
            Some(snapshot) => Ok(snapshot),
            None if version > self.passing.last => Err(Refusal::NotNow),
            None => Err(SnapshotError::Deleted.into()),
        }
    }

    /// Whether this node's storage has the snapshot that this record has made.
    pub(super) fn has_snapshot(&self, version: Version) -> bool {
        version <= self.passing.committed && self.snapshots.find(version).is_some()
    }

    /// Answers a client when all present records are committed, and durable with `stable`. A change that is asked for
    /// again is among them.
    fn wait_for(&mut self, client: u64, id: u64, stable: bool, out: &mut Vec<Action>) {
        // When a client asks again, the target stays. Otherwise, it would move on for ever while others write.
        if !self.serving.changes.iter().any(|change| (change.client, change.id) == (client, id)) {
            self.serving.changes.push(WaitingChange { client, id, upto: self.passing.last, stable });
        }
        if stable {
            self.sync(out);
        }
    }

    /// Whether this process has the whole volume, and the arbiter knows it.
    pub(super) fn has_volume(&self) -> bool {
        let complete = self.config.member(self.me).is_some_and(|member| member.complete);
        complete && matches!(self.standing, Standing::Complete { .. })
    }

    /// Whether this node knows now which records are committed.
    fn is_authority(&mut self, now: u64) -> bool {
        self.config.tail() == Some(self.me)
            && self.has_volume()
            && self.takes_part(now)
            && self.passing.knows_below(self.config.successor(self.me))
            && self.lease.is_valid(&self.config, self.me, now)
    }

    pub(super) fn on_ask(&mut self, now: u64, from: NodeId, id: u64, out: &mut Vec<Action>) {
        if self.is_authority(now) {
            self.advance(now, out);
            self.send(from, Message::Told { id, committed: self.passing.committed }, out);
        }
    }

    pub(super) fn on_told(&mut self, id: u64, committed: Version, out: &mut Vec<Action>) {
        if self.passing.has_begun {
            self.passing.commit(committed.min(self.passing.last), out);
            self.serving.told = self.serving.told.max(id);
        }
    }

    pub(super) fn ask_again(&mut self, out: &mut Vec<Action>) {
        let waits = self.serving.reads.iter().any(|read| read.question.is_some());
        if waits && let Some(tail) = self.config.tail() {
            self.send(tail, Message::Ask { id: self.serving.asked }, out);
        }
    }

    /// Answers the reads that can be answered now.
    pub(super) fn answer_reads(&mut self, now: u64, out: &mut Vec<Action>) {
        let has_lease = self.lease.is_valid(&self.config, self.me, now);
        let is_authority = self.is_authority(now);
        for mut read in std::mem::take(&mut self.serving.reads) {
            let bytes = read.at..read.at + u64::from(read.length);
            let dirty_since = self.passing.dirty_since(&bytes);
            let was_told = read.question.is_some_and(|question| question <= self.serving.told);
            let knows_committed = has_lease && (dirty_since.is_none() || is_authority || was_told);
            let view = match read.consistency {
                Consistency::Snapshot(version) => self.has_snapshot(version).then_some(View::Snapshot(version)),
                Consistency::Eventual => Some(View::Newest),
                Consistency::Bounded { limit_ns }
                    if dirty_since.is_none_or(|at| now - at <= limit_ns)
                        && self
                            .lease
                            .in_touch_at(&self.config, self.me, now)
                            .is_some_and(|at| now - at <= limit_ns) =>
                {
                    Some(View::Newest)
                }
                Consistency::Strong | Consistency::Bounded { .. } => knows_committed.then_some(View::Committed),
            };
            let WaitingRead { client, id, at, length, .. } = read;
            if let Some(loss) = read.loss.clone().filter(|_| has_lease) {
                out.push(refusal(client, id, loss));
            } else if let Some(view) = view {
                out.push(Action::Read { client, id, at, length, view });
            } else if now > read.arrived_at + self.settings.lease_ns {
                out.push(refusal(client, id, Refusal::NotNow));
            } else {
                if has_lease
                    && read.question.is_none()
                    && let Some(tail) = self.config.tail()
                    && tail != self.me
                {
                    self.serving.asked += 1;
                    read.question = Some(self.serving.asked);
                    self.send(tail, Message::Ask { id: self.serving.asked }, out);
                }
                self.serving.reads.push(read);
            }
        }
    }
}
