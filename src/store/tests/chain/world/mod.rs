//! The simulated nodes, clients, managers and the arbiter of one volume.

mod clients;
mod faults;
mod handovers;
mod images;
mod managers;
mod power;
mod sickness;
mod slowness;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use lockstep_kernels::random::Random;
use lockstep_store::chain::config::{Config, NodeId};
use lockstep_store::chain::lineage::Choice;
use lockstep_store::chain::message::{Envelope, Message};
use lockstep_store::chain::node::{Action, Input, Node};
use lockstep_store::chain::pieces;
use lockstep_store::chain::snapshots::{Snapshot, Snapshots};
use lockstep_store::chain::storage::{BLOCK_BYTES, Change, Command, Event, Record, Uncommitted, Version, View};

use crate::disk::Disk;
use crate::history::{Broken, History, NEVER};
use crate::network::{Network, Packet};
use clients::{SimulatedClient, Workload};
use managers::Managing;
use sickness::Sickness;
pub use sickness::{Room, Written};

/// An error in an implementation, which the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    Nothing,
    /// After a change of the chain, a node drops the records that were not acknowledged to it.
    UncommittedDropped,
    /// A node that returns keeps blocks that are newer than those of the others.
    NewerIsBetter,
    /// Records are passed down without their clients' numbers.
    ForgottenClients,
    /// A node thinks that it has the lease while it is cut off.
    NoLease,
    /// A record changes a part of a block that is not copied yet.
    UncutRecord,
    /// A record overtakes the piece of a copy that was read before it.
    PieceReadEarly,
    /// A copy skips blocks that only the new node has never written.
    GapOfOneSide,
    /// A flush is answered at once if its own client has written nothing.
    FlushOfOneClient,
    /// A record counts as committed when it has been sent.
    CommittedWhenSent,
    /// The register is set without a comparison.
    UnconditionalSet,
    /// A node that has restarted takes its old place.
    OldPlace,
    /// Nodes do not look at the generation of a request.
    NoGenerations,
    /// A node answers reads of dirty blocks without asking the tail.
    DirtyReads,
    /// A node makes a snapshot when the record arrives, and not when the records before it are committed.
    EarlySnapshot,
    /// A node that copies the volume makes a snapshot of what it has so far.
    SnapshotOfCopy,
    /// A node whose disk hangs goes on answering pings.
    HungNodeAnswers,
    /// Pings wait behind the records that wait for a slow disk.
    PingsWait,
    /// A full member is removed whenever another one is not full yet.
    AnyRoomIsEnough,
    /// A series is asked for as ordinary changes, of which the last one is stable.
    SeriesOfPlainChanges,
    /// A node takes a place in the chain that its disk does not remember.
    TrustsItsDisk,
    /// A volume starts from a disk whatever the arbiter's mark says.
    IgnoresMark,
    /// A node that returns joins without a look at the chain's history.
    JoinsAnyChain,
    /// A node copies only the blocks whose versions differ, although two histories have used those versions.
    TrustsVersions,
    /// After a power failure, a volume starts with one member.
    StartsAlone,
    /// Without all copies, a manager starts a volume only if most nodes answer.
    WaitsForMostNodes,
    /// Nodes start a volume together although one has restarted since it has reported an equal copy.
    OldEquality,
    /// A client talks to each node only directly.
    NoDetours,
    /// Only pings tell whether a member does its part.
    JudgedByPings,
    /// A member that was dropped for being slow returns as soon as it answers pings.
    NoProbation,
    /// A node reports each late ping, also if it has not run itself.
    StarvedNodeBlames,
    /// Trials show how long answers take, but not that none come.
    OutagesIgnored,
    /// A client returns to a direct link as soon as that answers, however often it has failed.
    DetourWithoutProbation,
    /// A node that is overtaken takes its records for committed, and stays.
    OvertakenStays,
}

/// The nodes of a schedule with random faults.
const NODES: u64 = 4;
const BLOCKS: u64 = 6;
/// A volume that has so many does not grow any more.
const MAX_BLOCKS: u64 = 12;
const FIRST_CLIENT: NodeId = 100;
pub const ARBITER: NodeId = 200;
const MS: u64 = 1_000_000;
/// Random faults end here.
const CALM: u64 = 12_000 * MS;
/// So long after the faults, whatever was under way has arrived.
const SETTLING: u64 = 5_000 * MS;
/// So long after the faults, the chain is whole.
const RECOVERY: u64 = 48_000 * MS;

struct SimulatedNode {
    /// `None`: the process has ended.
    node: Option<Node>,
    managing: Option<Managing>,
    disk: Disk,
    sickness: Sickness,
    /// Its next process finds an empty disk.
    is_wiped: bool,
    /// Counts what ends the reads under way: a new process, or a new membership.
    reads: u64,
    /// Counts its processes.
    process: u64,
    paused_until: u64,
    /// How much faster than time its clock is, in millionths.
    drift: i64,
    synced_at: u64,
}

enum What {
    Deliver { from: NodeId, to: NodeId, connection: u64, packet: Packet },
    Tick(NodeId, u64),
    Durable(NodeId, u64, usize, Event),
    Read { node: NodeId, reads: u64, action: Action },
    ClientTick(NodeId),
    ClientAsks(NodeId),
    // `None`: the node does not reach the arbiter.
    Propose { node: NodeId, process: u64, after: u64, config: Option<Config>, reporters: Vec<(NodeId, u64)> },
    Slowness(slowness::Step),
    Handover { is_abrupt: bool },
    Fault,
    DiskFault,
    Start(NodeId),
    Calm,
}

/// See the module.
pub struct World {
    now: u64,
    pub bug: Bug,
    trace: bool,
    random: Random,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, What>,
    sequence: u64,
    nodes: BTreeMap<NodeId, SimulatedNode>,
    clients: BTreeMap<NodeId, SimulatedClient>,
    workload: Workload,
    pub register: Config,
    /// What else the arbiter holds.
    pub mark: Version,
    choice: Option<Choice>,
    /// What the managers have set the register to since the last [`World::run_for`].
    chains: Vec<Config>,
    pub network: Network,
    /// `None`: nodes give no trials, and clients take no detours.
    slowness: Option<slowness::Slowness>,
    history: History,
    next_value: u64,
    /// The record that a node gets now, for [`Bug::UncutRecord`].
    uncut: Option<Record>,
    /// The snapshots that a client wanted to delete.
    deleted: BTreeSet<String>,
    /// When a client was told that its generation has the volume.
    claims: BTreeMap<u64, u64>,
    pub facts: BTreeMap<&'static str, u64>,
    pub broken: Option<Broken>,
    /// The client that reads everything after the faults, and when they ended.
    final_reader: Option<(NodeId, u64)>,
}

impl World {
    /// A schedule with random faults.
    pub fn new(seed: u64, bug: Bug, trace: bool) -> Self {
        let mut world = World { bug, ..Self::without_faults(seed, NODES, trace) };
        for _ in 0..world.random.range(1, 4) {
            world.add_client(1);
        }
        world.at(3_000 * MS, What::Fault);
        world.at(CALM, What::Calm);
        world
    }

    /// So many nodes, without clients.
    pub fn without_faults(seed: u64, nodes: u64, trace: bool) -> Self {
        let mut random = Random::new(seed);
        let delay_ns = [MS, 5 * MS, 40 * MS][random.range(0, 3) as usize];
        let workload = Workload::new(&mut random);
        let mut world = World {
            now: 0,
            bug: Bug::Nothing,
            trace,
            random,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            nodes: BTreeMap::new(),
            clients: BTreeMap::new(),
            workload,
            register: Config::default(),
            mark: Version::ZERO,
            choice: None,
            chains: Vec::new(),
            network: Network::new(delay_ns),
            slowness: None,
            history: History::default(),
            next_value: 0,
            uncut: None,
            deleted: BTreeSet::new(),
            claims: BTreeMap::new(),
            facts: BTreeMap::new(),
            broken: None,
            final_reader: None,
        };
        for id in 1..=nodes {
            let node = SimulatedNode {
                node: None,
                managing: None,
                disk: Disk::new(BLOCKS, 0),
                sickness: Sickness::default(),
                is_wiped: false,
                reads: 0,
                process: 0,
                paused_until: 0,
                drift: world.random.range(0, 80_000) as i64 - 40_000,
                synced_at: 0,
            };
            world.nodes.insert(id, node);
        }
        (1..=nodes).for_each(|id| world.start(id));
        world
    }

    /// Runs until the chain is whole after the faults, and checks the history.
    pub fn run(&mut self) {
        while self.broken.is_none() && !self.is_over() {
            self.step();
            if self.final_reader.is_some_and(|(_, calm)| self.now > calm + RECOVERY) {
                self.broken = Some(Broken::NoProgress);
                return;
            }
        }
        self.note_unanswered();
        self.broken = self.broken.or_else(|| self.history.check());
    }

    /// Runs for so long, and returns the chains that the managers have set.
    pub fn run_for(&mut self, duration_ns: u64) -> Vec<Config> {
        let end = self.now + duration_ns;
        // Nothing happens while all nodes are off.
        while self.now < end && !self.queue.is_empty() {
            self.step();
        }
        std::mem::take(&mut self.chains)
    }

    /// Ends a schedule without random faults: a client uses the volume for a moment, and another reads everything.
    pub fn finish(&mut self) {
        self.add_client(1);
        self.later(500 * MS, 600 * MS, What::Calm);
        self.run();
    }

    fn step(&mut self) {
        let Reverse((at, sequence)) = self.queue.pop().expect("time goes on");
        self.now = at;
        let mut what = self.events.remove(&sequence).unwrap();
        let until = self.node_of(&what).map(|node| self.nodes[&node].paused_until.max(self.disk_wait(node, &mut what)));
        match until.filter(|until| *until > at) {
            // It keeps its place in the order.
            Some(until) => {
                self.queue.push(Reverse((until, sequence)));
                self.events.insert(sequence, what);
            }
            None => self.handle(what),
        }
    }

    fn node_of(&self, what: &What) -> Option<NodeId> {
        let (What::Deliver { to: node, .. } | What::Tick(node, _) | What::Durable(node, ..) | What::Read { node, .. }) =
            what
        else {
            return None;
        };
        self.nodes.contains_key(node).then_some(*node)
    }

    /// Whether all nodes have the volume.
    pub fn is_whole(&self) -> bool {
        self.register.copies() == self.nodes.len()
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Whether the last reader has seen every cell, in a chain that is whole. Then all nodes must have the same blocks.
    fn is_over(&mut self) -> bool {
        let Some((reader, calm)) = self.final_reader else { return false };
        let all_answered = || self.clients.values().all(|client| client.has_failed || client.waiting.is_empty());
        if self.now < calm + SETTLING || !self.is_whole() || !all_answered() {
            return false;
        }
        let snapshots = self.nodes[&1].disk.snapshots();
        if self.nodes.values().any(|node| node.disk.snapshots() != snapshots) {
            return false;
        }
        let mut disks = self.nodes.values().map(|node| node.disk.newest());
        let first = disks.next();
        if self.clients[&reader].has_failed {
            self.broken = Some(Broken::NoProgress);
        } else if disks.any(|disk| Some(disk) != first) {
            self.broken = Some(Broken::Diverged);
        }
        self.check_snapshots(&snapshots);
        true
    }

    /// Checks that all nodes have the same snapshots, and none too few.
    fn check_snapshots(&mut self, snapshots: &Snapshots) {
        for (name, Snapshot { version, blocks }) in &snapshots.0 {
            for node in self.ids() {
                let length = (blocks * BLOCK_BYTES) as u32;
                let values = self.nodes[&node].disk.read(0, length, View::Snapshot(*version));
                self.note_image(name, *version, &values.unwrap_or_default());
            }
        }
        let mut answered = self.history.snapshots.iter().filter(|(_, (_, end))| *end < NEVER);
        if answered.any(|(name, _)| !snapshots.0.contains_key(name) && !self.deleted.contains(name)) {
            self.broken = Some(Broken::FlushedAndLost);
        }
    }

    /// Notes what a node has found in a snapshot, from its beginning on.
    fn note_image(&mut self, name: &str, version: Version, values: &[u64]) {
        let image = self.history.images.entry(version).or_default();
        image.name = name.into();
        for (cell, value) in (0..).zip(values) {
            if *image.cells.entry(cell).or_insert(*value) != *value {
                self.broken = Some(Broken::Diverged);
            }
        }
    }

    fn at(&mut self, at: u64, what: What) {
        self.sequence += 1;
        self.queue.push(Reverse((at.max(self.now), self.sequence)));
        self.events.insert(self.sequence, what);
    }

    fn later(&mut self, low: u64, high: u64, what: What) {
        let delay = self.random.range(low, high);
        self.at(self.now + delay, what);
    }

    fn fact(&mut self, fact: &'static str) {
        *self.facts.entry(fact).or_default() += 1;
        if self.trace {
            println!("{:>9.3} ms  {fact}", self.now as f64 / 1e6);
        }
    }

    fn say(&self, text: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>9.3} ms  {}", self.now as f64 / 1e6, text());
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        if let Some((at, connection)) = self.network.send(self.now, (from, to), packet.is_long(), &mut self.random) {
            self.at(at, What::Deliver { from, to, connection, packet });
        }
    }

    fn handle(&mut self, what: What) {
        match what {
            What::Deliver { from, to, connection, packet } => {
                if self.network.is_up(from, to, connection) {
                    self.deliver(from, to, packet);
                }
            }
            What::Tick(node, process) => {
                if self.nodes[&node].process == process {
                    self.watch_disk(node);
                    self.node_on(node, Input::Tick);
                    self.tell_culprits(node);
                    self.manage(node);
                    self.later(30 * MS, 60 * MS, What::Tick(node, process));
                }
            }
            What::Durable(node, process, upto, event) => {
                if self.nodes[&node].process == process {
                    self.nodes.get_mut(&node).unwrap().disk.sync(upto);
                    self.node_on(node, Input::Storage(event));
                }
            }
            What::Read { node, reads, action } => {
                if self.nodes[&node].reads == reads {
                    self.read(node, action);
                }
            }
            What::ClientTick(id) => {
                self.look_for_detours(id);
                let mut out = Vec::new();
                self.clients.get_mut(&id).unwrap().client.on_tick(self.now, &mut out);
                self.client_does(id, out);
                if !self.clients[&id].has_failed {
                    self.later(40 * MS, 60 * MS, What::ClientTick(id));
                }
            }
            What::ClientAsks(id) => self.client_asks(id),
            What::Propose { node, process, after, config, reporters } => {
                let is_replaced =
                    |(node, reporter): &(NodeId, u64)| self.runs(*node) && self.nodes[node].process != *reporter;
                let config = config.filter(|_| self.bug == Bug::OldEquality || !reporters.iter().any(is_replaced));
                let (epoch, is_blind) = (self.register.epoch, self.bug == Bug::UnconditionalSet);
                if let Some(config) = config.filter(|next| after == epoch || (is_blind && next.epoch >= epoch)) {
                    self.set_register(config);
                }
                self.on_proposed(node, process);
            }
            What::Slowness(step) => self.on_slowness(step),
            What::Handover { is_abrupt } => self.hand_over(is_abrupt),
            What::Fault => self.fault(),
            What::DiskFault => self.disk_fault(),
            What::Start(node) => self.start(node),
            What::Calm => self.calm(),
        }
    }

    fn set_register(&mut self, config: Config) {
        self.say(|| format!("epoch {}: {config}", config.epoch));
        self.chains.push(config.clone());
        let before = std::mem::replace(&mut self.register, config);
        let (old, new) = (before.members.len(), self.register.members.len());
        if self.register.members.iter().any(|m| m.complete && m.since == self.register.epoch) {
            if before.epoch > 0 {
                self.fact("the volume starts from a disk");
                if new > 1 {
                    self.fact("the volume starts from equal disks");
                }
                self.history.restarts.push(self.now);
            }
        } else if new < old {
            self.fact(if before.head() != self.register.head() {
                "a head is removed"
            } else if before.tail() != self.register.tail() {
                "a tail is removed"
            } else {
                "another node is removed"
            });
        } else if before.head() != self.register.head() {
            self.fact("another member becomes the head");
        } else if new == old {
            self.fact("a node has copied the volume");
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        self.note_delivery(from, to, &packet);
        match packet {
            Packet::Chain(envelope) => self.deliver_envelope(to, envelope),
            Packet::Request(mut request) => {
                if let Some(node) = &self.nodes[&to].node
                    && self.bug == Bug::NoGenerations
                {
                    request.generation = request.generation.max(node.status(0).generation);
                }
                self.node_on(to, Input::Request(request));
            }
            Packet::Reply(id, reply) => {
                let mut out = Vec::new();
                self.clients.get_mut(&to).unwrap().client.on_reply(self.now, id, reply, &mut out);
                self.client_does(to, out);
            }
            Packet::Data(id, values) => {
                if self.clients.get_mut(&to).unwrap().client.on_data(id) {
                    self.on_data(to, id, &values);
                }
            }
            Packet::Register(config) => self.node_on(to, Input::Config(config)),
            Packet::Status(origin, status) => self.on_report(to, from, origin, *status),
        }
    }

    fn deliver_envelope(&mut self, to: NodeId, mut envelope: Envelope) {
        match (self.bug, &mut envelope.message) {
            (Bug::ForgottenClients, Message::Append(record)) => record.client = self.next_value << 32 | to,
            (Bug::UncutRecord, Message::Append(record)) => self.uncut = Some(record.clone()),
            (Bug::SnapshotOfCopy, Message::Append(record)) if matches!(record.change, Change::Snapshot { .. }) => {
                self.uncut = Some(record.clone());
            }
            _ => {}
        }
        let now = self.clock(to);
        if let (Message::Pong { .. }, Some(managing)) =
            (&envelope.message, &mut self.nodes.get_mut(&to).unwrap().managing)
        {
            managing.detector.on_answer(now, envelope.from);
        }
        self.node_on(to, Input::Message(envelope));
    }

    fn clock(&self, node: NodeId) -> u64 {
        let elapsed = self.now as i64;
        (elapsed + elapsed * self.nodes[&node].drift / 1_000_000) as u64 + node * 1_000_000 * MS
    }

    fn node_on(&mut self, id: NodeId, input: Input) {
        let now = self.clock(id);
        let mut out = Vec::new();
        let simulated = self.nodes.get_mut(&id).unwrap();
        let Some(node) = &mut simulated.node else { return };
        let epoch = node.config().epoch;
        if self.bug == Bug::OvertakenStays {
            handovers::commit_if_overtaken(node, (id, now), &input, &mut out);
        }
        node.on(now, input, &mut out);
        if self.bug == Bug::UncommittedDropped && node.config().epoch != epoch {
            simulated.disk.drop_uncommitted();
        }
        for action in out {
            self.node_does(id, action);
        }
        self.propose_handover(id);
    }

    fn node_does(&mut self, id: NodeId, action: Action) {
        let process = self.nodes[&id].process;
        match action {
            Action::Send(to, envelope) => {
                match (&envelope.message, self.bug) {
                    (Message::Ping { sent_at, .. }, Bug::NoLease) => {
                        let (epoch, message) = (envelope.epoch, Message::Pong { sent_at: *sent_at, full: false });
                        let pong = Envelope { from: to, epoch, message };
                        self.node_on(id, Input::Message(pong));
                    }
                    (Message::Append(record), Bug::CommittedWhenSent) => {
                        let (received, synced) = (record.version, Version::ZERO);
                        let ack =
                            Envelope { from: to, epoch: envelope.epoch, message: Message::Ack { received, synced } };
                        self.node_on(id, Input::Message(ack));
                    }
                    (Message::Ask { id: question }, Bug::DirtyReads) => {
                        let message = Message::Told { id: *question, committed: Version::ZERO };
                        let told = Envelope { from: to, epoch: envelope.epoch, message };
                        self.node_on(id, Input::Message(told));
                    }
                    _ => {}
                }
                self.send(id, to, Packet::Chain(envelope));
            }
            Action::Store(mut command) => {
                if let Command::Enter { uncommitted, .. } = &mut command
                    && self.bug == Bug::NewerIsBetter
                {
                    *uncommitted = Uncommitted::Commit;
                }
                if let (Command::Append(record), Some(uncut)) = (&mut command, &self.uncut)
                    && record.version == uncut.version
                {
                    *record = uncut.clone();
                }
                if let Command::Keep { name, .. } = &command {
                    self.fact("a node has copied a snapshot");
                    if self.bug == Bug::SnapshotOfCopy && self.nodes[&id].disk.snapshots().0.contains_key(name) {
                        return;
                    }
                }
                let node = self.nodes.get_mut(&id).unwrap();
                if let (Command::Append(record), Bug::EarlySnapshot) = (&mut command, self.bug)
                    && let Change::Snapshot { name, blocks } = record.change.clone()
                {
                    let snapshot = Snapshot { version: record.version, blocks };
                    node.disk.give(Command::Keep { name, snapshot });
                    record.change = Change::Clear { at: 0, length: 0, may_free: true };
                }
                node.reads += u64::from(matches!(command, Command::Enter { .. }));
                if let Some((upto, event)) = node.disk.give(command) {
                    node.synced_at = node.synced_at.max(self.now) + self.random.range(MS / 10, 10 * MS);
                    node.synced_at = node.synced_at.max(self.now + node.sickness.flush_ns);
                    let at = node.synced_at;
                    self.at(at, What::Durable(id, process, upto, event));
                }
            }
            Action::Reply { client, id: request, reply } => self.send(id, client, Packet::Reply(request, reply)),
            Action::Read { .. } => {
                let reads = self.nodes[&id].reads;
                self.later(0, 3 * MS, What::Read { node: id, reads, action });
            }
            Action::Fetch { .. } | Action::Copy { .. } if self.nodes[&id].sickness.hangs(self.now) => {}
            Action::Fetch { to, epoch, snapshot, blocks } => {
                let disk = &self.nodes[&id].disk;
                let (first, versions) = (blocks.start, disk.versions(blocks));
                let unwritten = |first| disk.unwritten(first, View::Newest).ok_or(());
                let message = pieces::fetch(snapshot, first, versions, unwritten).unwrap();
                self.send(id, to, Packet::Chain(Envelope { from: id, epoch, message }));
            }
            Action::Copy { to, epoch, snapshot, first, versions } => {
                let only_newer = self.bug == Bug::NewerIsBetter;
                let view = snapshot.map_or(View::Newest, View::Snapshot);
                let (disk, asked) = (&self.nodes[&id].disk, versions.len() as u64);
                let differing = |first, versions: &[_]| disk.differing(first, versions, view, only_newer).ok_or(());
                let unwritten = |first| match self.bug {
                    Bug::GapOfOneSide => Ok(disk.newest().len() as u64 - first),
                    _ => disk.unwritten(first, view).ok_or(()),
                };
                let message = pieces::piece(0, snapshot, first, versions, differing, unwritten);
                let Ok(message) = message else { return };
                if matches!(message, Message::Piece { count, .. } if count > asked) {
                    self.fact("a copy skips unwritten blocks");
                }
                let packet = Packet::Chain(Envelope { from: id, epoch, message });
                if self.bug == Bug::PieceReadEarly {
                    let connection = self.network.send(self.now, (id, to), true, &mut self.random);
                    if let Some((at, connection)) = connection {
                        self.at(at + 100 * MS, What::Deliver { from: id, to, connection, packet });
                    }
                } else {
                    self.send(id, to, packet);
                }
            }
        }
    }

    fn read(&mut self, node: NodeId, action: Action) {
        if let Action::Read { client, id, at, length, view } = action {
            // Without an answer, the client asks again.
            if let Some(values) = self.nodes[&node].disk.read(at, length, view) {
                self.send(node, client, Packet::Data(id, values));
            }
        }
    }
}
