//! One node's part of one volume: a state machine without I/O.
//!
//! | module | what it does |
//! | --- | --- |
//! | `passing` | passes records down the chain, and acknowledgements up |
//! | `copying` | copies the volume to a node that was added |
//! | `serving` | answers clients |
//! | `notes` | writes the notes of the volume's lineage |
//! | `handover` | moves another member to the head |

mod copying;
mod handover;
mod notes;
mod passing;
mod serving;

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::clients::Clients;
use super::config::{Config, NodeId};
use super::lease::Lease;
use super::lineage::LogMark;
use super::message::{Envelope, Message, Reply, Request};
use super::snapshots::Snapshots;
use super::storage::{Command, Contents, Event, Uncommitted, Version, View};
use handover::Handover;
use notes::Notes;
use passing::Passing;
use serving::Serving;

/// The parameters of a volume. They are the same on all its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Settings {
    /// The size of the volume, in blocks.
    pub blocks: u64,
    /// How long a lease lasts, ns.
    pub lease_ns: u64,
    /// Time between two pings, ns. What may have got lost is repeated then.
    pub ping_ns: u64,
    /// The most bytes of uncommitted changes. The head refuses more until some are committed.
    pub window_bytes: u64,
    /// The most requests of clients that may wait for an answer.
    pub max_waiting: usize,
    /// How many blocks are compared in one step of a copy.
    pub piece_blocks: u64,
}

impl Settings {
    /// The usual parameters for a volume of this size.
    pub fn new(blocks: u64) -> Self {
        Settings {
            blocks,
            lease_ns: 1_000_000_000,
            ping_ns: 200_000_000,
            window_bytes: 64 << 20,
            max_waiting: 4096,
            piece_blocks: 256,
        }
    }
}

/// An event for a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed. At least once in [`Settings::ping_ns`].
    Tick,
    /// A message from another node. Messages of one connection arrive in order; nothing arrives from an older
    /// connection when there is a newer one.
    Message(Envelope),
    /// A client wants something.
    Request(Request),
    /// The storage answers, in the order of the commands.
    Storage(Event),
    /// Somebody has read the arbiter's register.
    Config(Config),
}

/// What the driver must do, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send this message to a node. It may get lost only with the connection.
    Send(NodeId, Envelope),
    /// Give this command to the storage.
    Store(Command),
    /// Answer a client's request.
    Reply {
        /// The client.
        client: u64,
        /// The number of its request.
        id: u64,
        /// The answer.
        reply: Reply,
    },
    /// Read, and answer a client's request with the data. The read sees every command that was given before. If it has
    /// not ended when [`Command::Enter`] is given, the request gets no answer: what follows may not be committed.
    Read {
        /// The client.
        client: u64,
        /// The number of its request.
        id: u64,
        /// Where, in bytes.
        at: u64,
        /// How many bytes.
        length: u32,
        /// Which state.
        view: View,
    },
    /// Send [`Message::Fetch`] with the versions that the storage has of these blocks.
    Fetch {
        /// To this node.
        to: NodeId,
        /// For the envelope.
        epoch: u64,
        /// For the message.
        snapshot: Option<Version>,
        /// The blocks.
        blocks: Range<u64>,
    },
    /// Send [`Message::Piece`] with the blocks whose versions differ. The storage is read when the message's turn has
    /// come in the connection, or later: the piece must have every record that was sent before it.
    Copy {
        /// To this node.
        to: NodeId,
        /// For the envelope.
        epoch: u64,
        /// The snapshot that is copied. `None`: the newest state of the volume is.
        snapshot: Option<Version>,
        /// The number of the first block.
        first: u64,
        /// The versions that the other node has.
        versions: Vec<Version>,
    },
}

/// A node's standing in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Standing {
    /// It has no part in the chain. This is also true of a process that has restarted, until its node is added anew.
    Outside,
    /// It waits until its storage has noted the membership. With `complete`, the volume starts from this disk.
    Entering {
        /// See [`super::config::Member::since`].
        since: u64,
        /// Whether the disk has all that there is of the volume.
        complete: bool,
    },
    /// It copies the snapshots, the oldest first, and then the volume.
    Copying {
        /// See [`super::config::Member::since`].
        since: u64,
        /// The snapshots up to this record are copied.
        kept: Version,
        /// The next block to copy.
        next: u64,
        /// The newest version among the copied blocks.
        newest: Version,
    },
    /// It has copied all, and waits until this survives a power failure.
    Securing {
        /// See [`super::config::Member::since`].
        since: u64,
        /// The number of the [`Command::Sync`] that it waits for.
        sync: u64,
    },
    /// It has the whole volume.
    Complete {
        /// See [`super::config::Member::since`].
        since: u64,
    },
}

impl Standing {
    /// The epoch in which this process was added to the chain.
    pub fn since(self) -> Option<u64> {
        match self {
            Standing::Outside => None,
            Standing::Entering { since, .. }
            | Standing::Copying { since, .. }
            | Standing::Securing { since, .. }
            | Standing::Complete { since } => Some(since),
        }
    }
}

/// What a node tells the manager.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Status {
    /// The newest epoch that the node knows.
    pub epoch: u64,
    /// Its standing.
    pub standing: Standing,
    /// Its newest record.
    pub last: Version,
    /// The newest record that it knows to be committed.
    pub committed: Version,
    /// The generation of the virtual machine that has the volume.
    pub generation: u64,
    /// Whether its disk has no room for writes.
    pub is_full: bool,
    /// Members that do not answer it. Its [manager](super::manager::Manager::report) adds other nodes that it does not
    /// hear.
    pub silent: Vec<NodeId>,
}

/// One node's part of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    me: NodeId,
    settings: Settings,
    config: Config,
    /// Since when this node pings the members of the present epoch, ns.
    epoch_at: u64,
    started_at: u64,
    pinged_at: Option<u64>,
    standing: Standing,
    /// The newest membership that this node's disk knows of. It, and all before it, belong to earlier processes.
    noted: u64,
    /// How often this node has repeated its messages since it asked for the next piece. `None`: it has not asked.
    fetch_age: Option<u32>,
    /// See [`Node::set_disk_works`].
    disk_works: bool,
    /// When the disk last did not work, ns.
    hung_at: Option<u64>,
    lease: Lease,
    clients: Clients,
    snapshots: Snapshots,
    passing: Passing,
    serving: Serving,
    /// See [`Node::keep_lineage`].
    notes: Option<Notes>,
    handover: Option<Handover>,
}

impl Node {
    /// The node `me`, whose disk has these contents.
    pub fn new(now: u64, me: NodeId, settings: Settings, contents: Contents) -> Self {
        Node {
            me,
            settings,
            config: Config::default(),
            epoch_at: now,
            started_at: now,
            pinged_at: None,
            standing: Standing::Outside,
            noted: contents.since,
            fetch_age: None,
            disk_works: true,
            hung_at: None,
            lease: Lease::new(settings.lease_ns),
            clients: contents.clients,
            // The storage tells them when the node enters the chain.
            snapshots: Snapshots::default(),
            passing: Passing::new(contents.last),
            serving: Serving::default(),
            notes: None,
            handover: None,
        }
    }

    /// For the manager and for people.
    pub fn status(&self, now: u64) -> Status {
        // While its disk hangs, a node sends no pings. The others get a lease's time to answer the next ones.
        let has_listened = self.hung_at.is_none_or(|at| now > at + self.settings.lease_ns);
        let silent = match self.is_member() && has_listened {
            true => self.lease.silent(&self.config, self.me, self.epoch_at, now),
            false => Vec::new(),
        };
        let (last, committed) = (self.passing.last, self.passing.committed);
        let (epoch, generation) = (self.config.epoch, self.clients.generation);
        let is_full = self.serving.full;
        Status { epoch, standing: self.standing, last, committed, generation, is_full, silent }
    }

    /// The chain as this node knows it.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The snapshots of the volume, for the arbiter's catalogue. `None`: this node is not the head, or does not know
    /// yet whether all of them are committed.
    pub fn snapshots(&self) -> Option<&Snapshots> {
        let is_committed = self.snapshots.after(self.passing.committed).is_none();
        (self.config.head() == Some(self.me) && self.has_volume() && is_committed).then_some(&self.snapshots)
    }

    /// Says whether the node's disk completes writes. While it hangs or fails, the node falls silent, and its driver
    /// sends no reports. So the managers of every release take it for dead, and if all disks hang, nobody is removed.
    pub fn set_disk_works(&mut self, works: bool) {
        self.disk_works = works;
    }

    /// Says which nodes have room to spare. If a member has, changes wait until the full members are removed, and are
    /// not refused. See [`Manager::set_spare_room`](super::manager::Manager::set_spare_room).
    pub fn set_spare_room(&mut self, nodes: &BTreeSet<NodeId>) {
        self.serving.spare_room.clone_from(nodes);
    }

    /// Another node has reported that it is full. Its next pong would say so too, but may come after more records than
    /// its headroom holds.
    #[cfg(feature = "node")]
    pub(crate) fn on_full(&mut self, node: NodeId) {
        if self.config.member(node).is_some() {
            self.serving.on_full(node, true);
        }
    }

    /// Says whether the next requests may use the headroom of full disks, because their client was promised room.
    pub fn set_promised(&mut self, is_promised: bool) {
        self.serving.is_promised = is_promised;
    }

    /// Whether an [`Input::Tick`] has an effect.
    pub fn is_due(&self, now: u64) -> bool {
        self.pinged_at.is_none_or(|at| now >= at + self.settings.ping_ns)
    }

    /// Handles an event. The driver reads the clock when it has the input: an old time would prolong the lease.
    pub fn on(&mut self, now: u64, input: Input, out: &mut Vec<Action>) {
        match input {
            Input::Tick => {}
            Input::Message(_) if !self.disk_works => {}
            Input::Message(envelope) => {
                // One acknowledgement is enough for a log's mark and its change.
                let change_follows = matches!(&envelope.message, Message::Append(record) if LogMark::is_in(record));
                self.on_envelope(now, envelope, out);
                if change_follows {
                    return;
                }
            }
            Input::Request(request) => self.on_request(now, request, out),
            Input::Storage(event) => self.on_storage(now, event, out),
            Input::Config(config) => self.on_config(now, config, out),
        }
        if !self.disk_works {
            self.hung_at = Some(now);
            return self.serving.refuse_all(out);
        }
        if self.is_due(now) {
            self.pinged_at = Some(now);
            self.ping(now, out);
            if self.takes_part(now) {
                self.repeat(out);
                self.write_notes(now, out);
            }
        }
        if self.takes_part(now) {
            self.advance(now, out);
        }
        self.continue_handover(now, out);
        self.answer_reads(now, out);
    }

    fn send(&self, to: NodeId, message: Message, out: &mut Vec<Action>) {
        out.push(Action::Send(to, Envelope { from: self.me, epoch: self.config.epoch, message }));
    }

    /// Whether this node may pass on and commit records. It must not while a member of an earlier epoch may still
    /// answer reads because of this node's promise.
    fn takes_part(&mut self, now: u64) -> bool {
        self.is_member() && self.lease.is_free(now)
    }

    /// Whether this process has a membership, and its disk has noted it. Before that, a process that follows a crash
    /// could take the same membership, and would not know what this one has promised.
    fn is_member(&self) -> bool {
        match self.standing {
            Standing::Outside | Standing::Entering { .. } => false,
            Standing::Copying { .. } | Standing::Securing { .. } | Standing::Complete { .. } => true,
        }
    }

    fn ping(&self, now: u64, out: &mut Vec<Action>) {
        if self.is_member() {
            for node in self.config.others(self.me) {
                self.send(node, Message::Ping { sent_at: now, last: self.passing.last }, out);
            }
        }
    }

    fn on_config(&mut self, now: u64, config: Config, out: &mut Vec<Action>) {
        if config.epoch <= self.config.epoch {
            return;
        }
        let before = std::mem::replace(&mut self.config, config);
        if self.config.blocks > self.settings.blocks {
            self.settings.blocks = self.config.blocks;
            out.push(Action::Store(Command::Grow { blocks: self.config.blocks }));
        }
        self.epoch_at = now;
        self.pinged_at = None;
        self.lease.on_epoch();
        self.passing.on_epoch();
        self.serving.on_epoch();
        let member = self.config.member(self.me);
        if member.is_some_and(|member| self.standing.since() == Some(member.since))
            && self.keeps_place(now, &before, out)
        {
            return self.write_owed_branch(now, out);
        }
        self.leave(out);
        if let Some(member) = member
            && member.since > self.noted
        {
            // The manager adds a complete member only if all have lost their memory. Any others have equal disks.
            let uncommitted = if member.complete { Uncommitted::Commit } else { Uncommitted::Forget };
            self.standing = Standing::Entering { since: member.since, complete: member.complete };
            out.push(Action::Store(Command::Enter { since: member.since, uncommitted }));
        }
    }

    /// This node has no part in the chain any more.
    fn leave(&mut self, out: &mut Vec<Action>) {
        self.standing = Standing::Outside;
        self.passing.forget();
        self.notes.iter_mut().for_each(Notes::forget);
        self.serving.refuse_all(out);
    }

    fn on_storage(&mut self, now: u64, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::Entered { since, snapshots } => {
                self.noted = self.noted.max(since);
                self.notes.iter_mut().for_each(|notes| notes.since = since);
                if let Standing::Entering { since: expected, complete } = self.standing
                    && expected == since
                {
                    (self.epoch_at, self.pinged_at) = (now, None);
                    self.snapshots = snapshots;
                    if complete {
                        // The process before this one may have given promises.
                        self.lease.promised_before(self.started_at);
                        self.passing.recover();
                        self.standing = Standing::Complete { since };
                        let has_records = self.passing.last > Version::ZERO;
                        self.notes.iter_mut().for_each(|notes| notes.owes_branch = has_records);
                        self.write_owed_branch(now, out);
                    } else {
                        let (kept, newest) = (Version::ZERO, Version::ZERO);
                        self.standing = Standing::Copying { since, kept, next: 0, newest };
                    }
                }
            }
            Event::Synced { upto } => {
                self.passing.on_synced(upto);
                self.on_secured();
            }
            Event::Full(full) => self.serving.full = full,
        }
    }

    fn on_envelope(&mut self, now: u64, Envelope { from, epoch, message }: Envelope, out: &mut Vec<Action>) {
        if let Message::News(config) = message {
            if config.epoch < self.config.epoch {
                self.send(from, Message::News(self.config.clone()), out);
            }
            return self.on_config(now, config, out);
        }
        if epoch != self.config.epoch {
            return self.send(from, Message::News(self.config.clone()), out);
        }
        if self.config.member(from).is_none() || !self.is_member() {
            return;
        }
        self.lease.has_followed(from);
        match message {
            Message::News(_) => {}
            Message::Ping { sent_at, last } => {
                self.lease.promise(now, from);
                self.send(from, Message::Pong { sent_at, full: self.serving.full }, out);
                if !self.lease.has_answered(from) {
                    // It has come to this epoch only now, and what it was sent before had no effect.
                    self.send(from, Message::Ping { sent_at: now, last: self.passing.last }, out);
                }
                if self.config.predecessor(self.me) == Some(from) && last > self.passing.last {
                    // Records were sent before this ping, and got lost.
                    self.passing.follows = false;
                }
            }
            Message::Pong { sent_at, full } => {
                self.lease.on_promise(from, sent_at);
                self.serving.on_full(from, full);
            }
            Message::Told { id, committed } => self.on_told(id, committed, out),
            Message::Ask { id } => self.on_ask(now, from, id, out),
            Message::Follow { .. }
            | Message::Begin { .. }
            | Message::Append(_)
            | Message::Sync
            | Message::Ack { .. }
            | Message::Fetch { .. }
            | Message::Piece { .. } => {
                if self.takes_part(now) {
                    self.on_chain(now, from, message, out);
                }
            }
        }
    }

    /// Handles a message that goes up or down the chain.
    fn on_chain(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Action>) {
        let above = self.config.predecessor(self.me) == Some(from);
        let below = self.config.successor(self.me) == Some(from);
        match message {
            Message::Follow { last } if below => self.on_follow(from, last, out),
            Message::Ack { received, synced } if below => self.passing.on_ack(received, synced),
            Message::Fetch { snapshot, first, versions } if below => {
                if snapshot.is_none_or(|version| self.has_snapshot(version)) {
                    out.push(Action::Copy { to: from, epoch: self.config.epoch, snapshot, first, versions });
                }
            }
            Message::Begin { last, clients, snapshots } if above => self.on_begin(last, clients, snapshots, out),
            Message::Append(record) if above => self.on_append(now, record, out),
            Message::Sync if above => self.sync(out),
            Message::Piece { snapshot, first, count, blocks } if above => {
                self.on_piece(snapshot, first..first.saturating_add(count), blocks, out);
            }
            // A node sent it to the wrong neighbour.
            Message::Follow { .. }
            | Message::Ack { .. }
            | Message::Fetch { .. }
            | Message::Begin { .. }
            | Message::Append(_)
            | Message::Sync
            | Message::Piece { .. } => {}
            // Handled before.
            Message::News(_)
            | Message::Ping { .. }
            | Message::Pong { .. }
            | Message::Ask { .. }
            | Message::Told { .. } => {}
        }
    }
}
