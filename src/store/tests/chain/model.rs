//! Checks a volume of one block with every order of events while its chain changes, within bounds. A read never returns
//! less than what clients knew when it was asked for, by an acknowledgement or by another read. A flush covers that
//! too.
//!
//! It is a stateright model that uses the real state machines of two or three nodes. Any message may take any time, so
//! a node may be cut off or stopped at any moment. It may also restart. The arbiter's register changes in every way
//! that a manager may choose. Time advances in steps of one lease.
//!
//! `LOCKSTEP_STEPS=n` sets the number of steps, `LOCKSTEP_CHANGES=n` that of changes of the chain, and
//! `LOCKSTEP_ASKS=n` that of reads and flushes.

use std::collections::{BTreeMap, VecDeque};

use lockstep_store::chain::client::FIRST_OTHER_ID;
use lockstep_store::chain::config::{Config, Member, NodeId};
use lockstep_store::chain::message::{Consistency, Envelope, Message, Reply, Request, Wish};
use lockstep_store::chain::node::{self, Input, Node, Settings, Standing};
use lockstep_store::chain::storage::{BLOCK_BYTES, Block, Change, Command, Event, Version, View};
use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::disk;

const LEASE: u64 = 1_000;
const SNAPSHOT_CLIENT: u64 = 8;

/// The model's bounds, and a bug.
#[derive(Default)]
struct Chain {
    /// How many nodes have the volume at the beginning.
    members: u64,
    steps: u64,
    changes: u64,
    /// Whether one more node may be added.
    joins: bool,
    restarts: u64,
    /// How many reads and flushes there are.
    asks: u64,
    /// Whether a client makes a snapshot.
    makes_snapshot: bool,
    /// The lease that nodes believe to have is longer than the promises of the others.
    long_lease: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Host {
    settings: Settings,
    node: Node,
    disk: disk::State,
    /// The command to note a membership, which the disk has not carried out yet.
    entering: Option<Command>,
}

impl Host {
    /// The version of the only block.
    fn block(&self, view: View) -> Version {
        self.disk.block(0, view).unwrap().0
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    now: u64,
    hosts: BTreeMap<NodeId, Host>,
    links: BTreeMap<(NodeId, NodeId), VecDeque<Envelope>>,
    /// What the register has held. The last one is what it holds.
    register: Vec<Config>,
    /// When the model began, and its first epoch.
    start: (u64, u64),
    /// The versions of the writes, by client.
    written: BTreeMap<u64, Version>,
    /// The newest version that a client knows of.
    known: Version,
    /// For each read and flush that waits: what was known when it was asked for.
    asked: BTreeMap<u64, Version>,
    asks: u64,
    /// What was known when the snapshot was asked for.
    snapshot_asked: Option<Version>,
    /// The version of the block in the snapshot, by the record that has made it.
    snapshots: BTreeMap<Version, Version>,
    has_copied_snapshot: bool,
    restarts: u64,
    read_while_removed: bool,
    stale: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Step,
    /// The next message of a connection arrives.
    Deliver(NodeId, NodeId),
    Tick(NodeId),
    /// A node's disk has noted a membership.
    Enter(NodeId),
    Restart(NodeId),
    /// A node learns of this epoch.
    Learn(NodeId, u64),
    Write(NodeId),
    Read(NodeId),
    Flush(NodeId),
    Snapshot(NodeId),
    Change(Config),
}

impl State {
    fn new(model: &Chain) -> State {
        let host = |id: NodeId| {
            let lease_ns = if model.long_lease && id == 2 { 3 * LEASE } else { LEASE };
            let settings = Settings { lease_ns, ping_ns: LEASE, ..Settings::new(1) };
            let disk = disk::State::new(1, 0);
            (id, Host { settings, node: Node::new(0, id, settings, disk.contents()), disk, entering: None })
        };
        let mut state = State {
            now: 0,
            hosts: (1..=model.members + u64::from(model.joins)).map(host).collect(),
            links: BTreeMap::new(),
            register: vec![Config::default()],
            start: (0, 0),
            written: BTreeMap::new(),
            known: Version::ZERO,
            asked: BTreeMap::new(),
            asks: 0,
            snapshot_asked: None,
            snapshots: BTreeMap::new(),
            has_copied_snapshot: false,
            restarts: 0,
            read_while_removed: false,
            stale: false,
        };
        let mut members = Vec::new();
        for node in 1..=model.members {
            members.push(Member { node, since: state.epoch() + 1, complete: node == 1 });
            state.settle(members.clone());
            if node > 1 {
                members.last_mut().unwrap().complete = true;
                state.settle(members.clone());
            }
        }
        let is_complete = |host: &&Host| matches!(host.node.status(state.now).standing, Standing::Complete { .. });
        assert_eq!(state.hosts.values().filter(is_complete).count() as u64, model.members);
        state.start = (state.now, state.epoch());
        state
    }

    /// Sets the register, and lets the nodes do all that follows.
    fn settle(&mut self, members: Vec<Member>) {
        let epoch = self.epoch() + 1;
        self.register = vec![Config { epoch, members, blocks: 0 }];
        for _ in 0..4 {
            self.now += LEASE;
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                self.learn(id, epoch);
                self.enter(id);
                self.on(id, Input::Tick);
            }
            while let Some((from, to)) = self.links.keys().next().copied() {
                self.deliver(from, to);
            }
        }
    }

    fn register(&self) -> &Config {
        self.register.last().unwrap()
    }

    fn epoch(&self) -> u64 {
        self.register().epoch
    }

    fn learn(&mut self, id: NodeId, epoch: u64) {
        let config = self.register.iter().find(|config| config.epoch == epoch).unwrap().clone();
        self.on(id, Input::Config(config));
        // Messages of older epochs have no effect any more.
        for ((_, to), link) in &mut self.links {
            link.retain(|envelope| *to != id || envelope.epoch >= epoch);
        }
        self.links.retain(|_, link| !link.is_empty());
    }

    fn enter(&mut self, id: NodeId) {
        let host = self.hosts.get_mut(&id).unwrap();
        if let Some(command) = host.entering.take()
            && let Some(event) = host.disk.carry_out(&command)
        {
            self.on(id, Input::Storage(event));
        }
    }

    fn restart(&mut self, id: NodeId) {
        self.restarts += 1;
        let host = self.hosts.get_mut(&id).unwrap();
        host.entering = None;
        host.node = Node::new(self.now, id, host.settings, host.disk.contents());
        self.links.retain(|(from, to), _| id != *from && id != *to);
    }

    fn deliver(&mut self, from: NodeId, to: NodeId) {
        let link = self.links.get_mut(&(from, to)).unwrap();
        let envelope = link.pop_front().unwrap();
        if link.is_empty() {
            self.links.remove(&(from, to));
        }
        self.on(to, Input::Message(envelope));
    }

    fn send(&mut self, to: NodeId, envelope: Envelope) {
        // A node may learn of any epoch at any time.
        let is_news = matches!(envelope.message, Message::News(_));
        if !is_news && envelope.epoch >= self.hosts[&to].node.config().epoch {
            self.links.entry((envelope.from, to)).or_default().push_back(envelope);
        }
    }

    fn on(&mut self, id: NodeId, input: Input) {
        let mut out = Vec::new();
        self.hosts.get_mut(&id).unwrap().node.on(self.now, input, &mut out);
        for action in out {
            match action {
                node::Action::Send(to, envelope) => self.send(to, envelope),
                node::Action::Store(command) => {
                    if let Some(event) = self.store(id, command) {
                        self.on(id, Input::Storage(event));
                    }
                }
                node::Action::Reply { client, id: request, reply } => {
                    if request > FIRST_OTHER_ID {
                        // A flush covers what it was asked for only if the node has it.
                        let known = self.asked.remove(&request).unwrap();
                        self.stale |= reply == Reply::Done && self.hosts[&id].block(View::Newest) < known;
                    } else if reply == Reply::Done
                        && let Some(written) = self.written.get(&client)
                    {
                        self.known = self.known.max(*written);
                    }
                }
                node::Action::Read { id: request, view, .. } => {
                    assert_eq!(view, View::Committed);
                    let version = self.hosts[&id].block(View::Committed);
                    self.stale |= version < self.asked.remove(&request).unwrap();
                    self.known = self.known.max(version);
                    self.read_while_removed |= self.register().member(id).is_none();
                }
                node::Action::Fetch { to, epoch, snapshot, .. } => {
                    let versions = vec![self.hosts[&id].block(View::Newest)];
                    let message = Message::Fetch { snapshot, first: 0, versions };
                    self.send(to, Envelope { from: id, epoch, message });
                }
                node::Action::Copy { to, epoch, snapshot, first, versions } => {
                    let version = self.hosts[&id].block(snapshot.map_or(View::Newest, View::Snapshot));
                    let differs = version != versions[0];
                    let blocks = if differs { vec![Block { number: 0, version, data: None }] } else { Vec::new() };
                    let message = Message::Piece { snapshot, first, count: 1, blocks };
                    self.send(to, Envelope { from: id, epoch, message });
                }
            }
        }
    }

    fn store(&mut self, id: NodeId, command: Command) -> Option<Event> {
        let host = self.hosts.get_mut(&id).unwrap();
        if let Command::Enter { .. } = command {
            host.entering = Some(command);
            return None;
        }
        if let Command::Append(record) = &command
            && record.client != SNAPSHOT_CLIENT
        {
            self.written.insert(record.client, record.version);
        }
        self.has_copied_snapshot |= matches!(command, Command::Keep { .. });
        let event = host.disk.carry_out(&command);
        for (snapshot, blocks) in &host.disk.kept {
            // It is the same on all nodes, and has what was known when it was asked for.
            let (version, _) = blocks[0];
            self.stale |= *self.snapshots.entry(*snapshot).or_insert(version) != version;
            self.stale |= self.snapshot_asked.is_some_and(|known| version < known);
        }
        event
    }

    fn ask(&mut self, to: NodeId, client: u64, id: u64, wish: Wish) {
        let epoch = self.hosts[&to].node.config().epoch;
        self.on(to, Input::Request(Request { client, epoch, generation: 0, id, answered: 0, wish }));
    }

    fn ask_after_write(&mut self, to: NodeId, wish: Wish) {
        self.asks += 1;
        let request = FIRST_OTHER_ID + self.asks;
        self.asked.insert(request, self.known);
        self.ask(to, 9, request, wish);
    }

    /// Every change of the chain that a manager may make, whatever it believes of the nodes.
    fn next_configs(&self, joins: bool) -> Vec<Config> {
        let Config { epoch, members, .. } = self.register();
        let mut next = Vec::new();
        for (index, member) in members.iter().enumerate() {
            let mut others = members.clone();
            others.remove(index);
            if others.iter().any(|other| other.complete) {
                next.push(others);
            }
            let standing = self.hosts[&member.node].node.status(self.now).standing;
            if !member.complete && standing == (Standing::Complete { since: member.since }) {
                let mut all = members.clone();
                all[index].complete = true;
                next.push(all);
            }
        }
        let status = |member: &&Member| self.hosts[&member.node].node.status(self.now);
        let has_restarted = |member: &Member| {
            let status = status(&member);
            status.epoch == *epoch && status.standing.since() != Some(member.since)
        };
        // The others may be silent, and still have the lease.
        for source in members.iter().filter(|member| member.complete && has_restarted(member)) {
            next.push(vec![Member { since: epoch + 1, ..*source }]);
        }
        if joins && members.iter().all(|member| member.complete) {
            for node in self.hosts.keys().copied().filter(|node| self.register().member(*node).is_none()) {
                let mut more = members.clone();
                more.push(Member { node, since: epoch + 1, complete: false });
                next.push(more);
            }
        }
        next.into_iter().map(|members| Config { epoch: epoch + 1, members, blocks: 0 }).collect()
    }
}

impl Model for Chain {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let (start, first_epoch) = state.start;
        if state.now < start + self.steps * LEASE {
            actions.push(Action::Step);
        }
        actions.extend(state.links.keys().map(|(from, to)| Action::Deliver(*from, *to)));
        for (id, host) in &state.hosts {
            if host.node.is_due(state.now) {
                actions.push(Action::Tick(*id));
            }
            if host.entering.is_some() {
                actions.push(Action::Enter(*id));
            }
            if state.restarts < self.restarts {
                actions.push(Action::Restart(*id));
            }
            let newer =
                state.register.iter().map(|config| config.epoch).filter(|epoch| *epoch > host.node.config().epoch);
            actions.extend(newer.map(|epoch| Action::Learn(*id, epoch)));
            if host.node.config().head() == Some(*id) {
                if state.written.is_empty() {
                    actions.push(Action::Write(*id));
                }
                if self.makes_snapshot && state.snapshot_asked.is_none() {
                    actions.push(Action::Snapshot(*id));
                }
            }
            // The last answer can be stale only if somebody knows of the write.
            let is_last = state.asks + 1 == self.asks;
            if state.asks < self.asks && (state.known > Version::ZERO || !is_last && !state.written.is_empty()) {
                actions.extend([Action::Read(*id), Action::Flush(*id)]);
            }
        }
        if state.epoch() < first_epoch + self.changes {
            actions.extend(state.next_configs(self.joins).into_iter().map(Action::Change));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Step => state.now += LEASE,
            Action::Deliver(from, to) => state.deliver(from, to),
            Action::Tick(id) => state.on(id, Input::Tick),
            Action::Enter(id) => state.enter(id),
            Action::Restart(id) => state.restart(id),
            Action::Learn(id, epoch) => state.learn(id, epoch),
            Action::Write(id) => {
                let client = state.written.len() as u64 + 1;
                let change = Change::Clear { at: 0, length: BLOCK_BYTES, may_free: false };
                state.ask(id, client, 1, Wish::Change { change, stable: false });
            }
            Action::Read(id) => {
                let (length, consistency) = (BLOCK_BYTES as u32, Consistency::Strong);
                state.ask_after_write(id, Wish::Read { at: 0, length, consistency });
            }
            Action::Flush(id) => state.ask_after_write(id, Wish::Flush),
            Action::Snapshot(id) => {
                state.snapshot_asked = Some(state.known);
                let change = Change::Snapshot { name: "s".into(), blocks: 1 };
                state.ask(id, SNAPSHOT_CLIENT, 1, Wish::Change { change, stable: false });
            }
            Action::Change(config) => state.register.push(config),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![Property::always("no answer is stale", |_, state: &State| !state.stale)];
        if self.asks > 0 {
            properties
                .push(Property::sometimes("a removed node still answers", |_, state: &State| state.read_while_removed));
        }
        if self.makes_snapshot {
            properties.push(Property::sometimes("a node has copied the snapshot of a write", |_, state: &State| {
                state.has_copied_snapshot && state.snapshots.values().any(|version| *version > Version::ZERO)
            }));
        }
        // Without a new node, it takes the time of a promise.
        if self.joins || self.steps > 1 {
            properties.push(Property::sometimes("a write of a later chain is known", |_, state: &State| {
                state.known.epoch > state.start.1
            }));
        }
        properties
    }
}

fn from_environment(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |value| value.parse().unwrap_or_else(|_| panic!("{name}={value} is no number")))
}

fn check(mut model: Chain) {
    model.steps = from_environment("LOCKSTEP_STEPS", model.steps);
    model.changes = from_environment("LOCKSTEP_CHANGES", model.changes);
    model.asks = from_environment("LOCKSTEP_ASKS", model.asks);
    let checker = model.checker().threads(2).spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn no_answer_is_stale_while_a_node_is_removed() {
    check(Chain { members: 2, steps: 2, changes: 1, asks: 1, ..Chain::default() });
}

#[test]
fn no_answer_is_stale_in_a_chain_of_three() {
    check(Chain { members: 3, changes: 1, asks: 2, ..Chain::default() });
}

#[test]
fn no_answer_is_stale_while_a_node_replaces_another() {
    check(Chain { members: 1, changes: 3, joins: true, restarts: 1, asks: 1, ..Chain::default() });
}

#[test]
fn a_snapshot_is_the_same_on_a_node_that_joins_meanwhile() {
    check(Chain { members: 1, changes: 2, joins: true, makes_snapshot: true, ..Chain::default() });
}

#[test]
fn no_answer_is_stale_while_nodes_restart() {
    check(Chain { members: 2, steps: 2, changes: 2, restarts: 1, asks: 1, ..Chain::default() });
}

#[test]
fn the_model_finds_a_lease_that_is_longer_than_the_promises() {
    let model = Chain { members: 2, steps: 2, changes: 1, long_lease: true, asks: 1, ..Chain::default() };
    let checker = model.checker().threads(2).finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    assert!(checker.discovery("no answer is stale").is_some());
}
