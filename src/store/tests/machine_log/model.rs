//! Checks the recovery of a machine log with every order of events within bounds. Three nodes keep the log, and two are
//! a quorum. The writer of the first generation is at work, and other hosts win the next ones at any moment.
//!
//! It is a stateright model that uses the real state machines. Any message may arrive at any time after others, or
//! never. A node may fail at any moment, and then loses what was not flushed. Nothing that was durable may be missing
//! or different after a recovery.

use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};
use lockstep_store::machine_log::message::{Extent, Reply, ReplyBody, Request, RequestBody};
use lockstep_store::machine_log::node::{self, Node, NodeState, Peer, Record};
use lockstep_store::machine_log::recovery::{self, Recovery};
use lockstep_store::machine_log::writer::{self, Settings, Writer};
use lockstep_store::machine_log::{Batch, NodeId};
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

const NODES: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    Nothing,
    /// A recovery reads one node.
    ReadOne,
    /// A node acknowledges what is not stable.
    AcknowledgeUnstable,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Host {
    /// It has not won its generation yet.
    Waiting,
    Recovering(Recovery),
    Writing(Box<Writer>),
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Request { to: NodeId, from: Peer, request: Request },
    Reply { to: u64, from: NodeId, reply: Reply },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Machine {
    node: Node,
    /// What survives a power failure.
    stable: NodeState,
    /// What was written since.
    unstable: Vec<Record>,
    written: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// What the arbiter holds.
    configuration: Arc<Configuration>,
    machines: Vec<Machine>,
    /// By generation, from 1 on.
    hosts: Vec<Host>,
    /// By their hashes, since the same state must always have the same actions in the same order.
    messages: BTreeMap<u64, Message>,
    /// The generation that wrote each durable entry. (A host writes only one log in its generation.)
    told: Vec<u64>,
    failures: u8,
    is_broken: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Win(usize),
    Append(usize),
    Deliver(Message),
    Flush(usize),
    Fail(usize),
}

struct Recoveries {
    plant: InjectedBug,
    generations: usize,
    failures: u8,
}

impl State {
    /// The first generation is at work, and all nodes know it.
    fn at_work(generations: usize) -> State {
        let members = (0..NODES).map(|node| Member { node: NodeId(node), site: String::new() }).collect();
        let state = NodeState::default();
        let machine = Machine { node: Node::new(state.clone()), stable: state, unstable: vec![], written: 0 };
        let mut state = State {
            configuration: Arc::new(Configuration::first(Replicas::new(members, 2).unwrap())),
            machines: vec![machine; NODES as usize],
            hosts: vec![Host::Waiting; generations],
            messages: BTreeMap::new(),
            told: vec![],
            failures: 0,
            is_broken: false,
        };
        state.win(0);
        while let Some((_, message)) = state.messages.pop_first() {
            state.deliver(InjectedBug::Nothing, message);
            (0..state.machines.len()).for_each(|which| state.flush(InjectedBug::Nothing, which));
        }
        state
    }

    fn win(&mut self, host: usize) {
        self.hosts[host] = Host::Recovering(Recovery::new(host as u64 + 1, u64::MAX));
        self.tell_recovery(host, recovery::Input::Start);
    }

    fn tell_recovery(&mut self, host: usize, input: recovery::Input) {
        if let Host::Recovering(recovery) = &mut self.hosts[host] {
            let mut out = vec![];
            recovery.on(0, input, &mut out);
            self.on_recovery_actions(host, out);
        }
    }

    fn flush(&mut self, plant: InjectedBug, which: usize) {
        let machine = &mut self.machines[which];
        for record in std::mem::take(&mut machine.unstable) {
            machine.stable.apply(&record);
        }
        let records = machine.written;
        self.tell_node(plant, which, node::Input::Stable { records });
    }

    fn deliver(&mut self, plant: InjectedBug, message: Message) {
        match message {
            Message::Request { to, from, request } => {
                self.tell_node(plant, to.0 as usize, node::Input::Received { from, request });
            }
            Message::Reply { to, from, reply } => {
                let host = to as usize;
                match &mut self.hosts[host] {
                    Host::Recovering(_) => {
                        if plant == InjectedBug::ReadOne {
                            let (from, reply) = (NodeId((from.0 + 1) % NODES), reply.clone());
                            self.tell_recovery(host, recovery::Input::Received { from, reply });
                        }
                        self.tell_recovery(host, recovery::Input::Received { from, reply });
                    }
                    Host::Writing(writer) => {
                        let mut out = vec![];
                        writer.on(0, writer::Input::Received { from, reply }, &mut out);
                        self.on_writer_actions(host, out);
                    }
                    Host::Waiting | Host::Stopped => {}
                }
            }
        }
    }

    fn tell_node(&mut self, plant: InjectedBug, which: usize, input: node::Input) {
        let machine = &mut self.machines[which];
        let mut out = vec![];
        machine.node.on(input, &mut out);
        let written = machine.written;
        for action in out {
            match action {
                node::Action::Write(record) => {
                    machine.written += 1;
                    machine.unstable.push(record);
                }
                // It only stops a host that can do no harm. So it may as well get lost.
                node::Action::Reply { reply: Reply { body: ReplyBody::Refused, .. }, .. } => {}
                node::Action::Reply { to, reply } => {
                    send(&mut self.messages, Message::Reply { to: to.0, from: NodeId(which as u64), reply });
                }
                node::Action::Copy { to, first, mut request } => {
                    // The content of an entry follows from its generation.
                    if let RequestBody::Append { batches, .. } = &mut request.body {
                        batches.extend((first..machine.node.state().log.end).map(batch));
                    }
                    let from = Peer(100 + which as u64);
                    send(&mut self.messages, Message::Request { to, from, request });
                }
                node::Action::Serve { .. } | node::Action::Repair(_) => {}
            }
        }
        let records = machine.written;
        if plant == InjectedBug::AcknowledgeUnstable && records > written {
            self.tell_node(plant, which, node::Input::Stable { records });
        }
    }

    fn on_recovery_actions(&mut self, host: usize, out: Vec<recovery::Action>) {
        for action in out {
            match action {
                recovery::Action::Send { to, request } => self.request(host, to, request),
                recovery::Action::ReadConfiguration => {
                    self.tell_recovery(host, recovery::Input::Configuration(self.configuration.clone()));
                }
                recovery::Action::SetConfiguration(configuration) => {
                    // Generations are won in order, and the arbiter answers at once. The simulator does without that.
                    self.configuration = Arc::new(configuration);
                    self.tell_recovery(host, recovery::Input::Configuration(self.configuration.clone()));
                }
                recovery::Action::Recovered { configuration, log } => {
                    self.compare(&log, log.end, true);
                    // The model has no time, so spares get their entries without a pause.
                    let settings = Settings { retry_ns: 1, ..Settings::default() };
                    let mut writer = Box::new(Writer::new(configuration, log, settings));
                    let mut out = vec![];
                    writer.on(0, writer::Input::Start, &mut out);
                    self.hosts[host] = Host::Writing(writer);
                    self.on_writer_actions(host, out);
                }
                recovery::Action::Lost { .. } => self.hosts[host] = Host::Stopped,
            }
        }
    }

    fn on_writer_actions(&mut self, host: usize, out: Vec<writer::Action>) {
        for action in out {
            match action {
                writer::Action::Send { to, request } => self.request(host, to, request),
                writer::Action::Durable { entries } => {
                    if let Host::Writing(writer) = &self.hosts[host] {
                        let log = writer.log().clone();
                        self.compare(&log, entries, false);
                    }
                }
                writer::Action::Fenced { .. } => self.hosts[host] = Host::Stopped,
                writer::Action::Stall
                | writer::Action::Resume
                | writer::Action::SetConfiguration(_)
                | writer::Action::ReadConfiguration => {}
            }
        }
    }

    fn request(&mut self, host: usize, to: NodeId, request: Request) {
        send(&mut self.messages, Message::Request { to, from: Peer(host as u64), request });
    }

    /// Compares the first entries of a log with what clients were told, and tells them the rest.
    fn compare(&mut self, log: &Extent, entries: u64, is_recovered: bool) {
        let found: Vec<u64> = (0..entries).filter_map(|entry| log.history.generation_at(entry)).collect();
        let known = found.len().min(self.told.len());
        self.is_broken |= found[..known] != self.told[..known] || (is_recovered && found.len() < self.told.len());
        if !is_recovered && found.len() > known {
            self.told = found;
        }
    }
}

fn hash(message: &Message) -> u64 {
    let mut hasher = DefaultHasher::new();
    message.hash(&mut hasher);
    hasher.finish()
}

fn send(messages: &mut BTreeMap<u64, Message>, message: Message) {
    messages.insert(hash(&message), message);
}

fn batch(first: u64) -> Batch {
    Batch { first, count: 1, bytes: vec![].into() }
}

impl Model for Recoveries {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::at_work(self.generations)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let next = state.hosts.iter().position(|host| *host == Host::Waiting);
        actions.extend(next.map(Action::Win));
        for (which, host) in state.hosts.iter().enumerate() {
            // One entry per generation is enough for two logs that differ.
            if let Host::Writing(writer) = host
                && writer.log().history.newest().is_some_and(|newest| newest.first == writer.log().end)
            {
                actions.push(Action::Append(which));
            }
        }
        actions.extend(state.messages.values().cloned().map(Action::Deliver));
        for (which, machine) in state.machines.iter().enumerate() {
            if !machine.unstable.is_empty() {
                actions.push(Action::Flush(which));
                if state.failures < self.failures {
                    actions.push(Action::Fail(which));
                }
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Win(host) => state.win(host),
            Action::Append(host) => {
                let Host::Writing(writer) = &mut state.hosts[host] else { return None };
                let (mut out, first) = (vec![], writer.log().end);
                writer.on(0, writer::Input::Appended(batch(first)), &mut out);
                state.on_writer_actions(host, out);
            }
            Action::Deliver(message) => {
                state.messages.remove(&hash(&message));
                state.deliver(self.plant, message);
            }
            Action::Flush(which) => state.flush(self.plant, which),
            Action::Fail(which) => {
                let machine = &mut state.machines[which];
                machine.unstable.clear();
                machine.written = 0;
                machine.node = Node::new(machine.stable.clone());
                state.failures += 1;
            }
        }
        if self.failures == 0 {
            // Only a failure makes a difference between what was written and what is stable.
            (0..state.machines.len()).for_each(|which| state.flush(self.plant, which));
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("nothing durable is missing or different", |_, state: &State| !state.is_broken),
            Property::sometimes("the last generation has a durable entry", |model: &Recoveries, state: &State| {
                state.told.last() == Some(&(model.generations as u64))
            }),
            Property::sometimes("entries of two generations are durable", |_, state: &State| {
                state.told.windows(2).any(|entries| entries[0] < entries[1])
            }),
        ]
    }
}

/// Steps from the start. `LOCKSTEP_STEPS` changes them.
fn steps(default: usize) -> usize {
    std::env::var("LOCKSTEP_STEPS").map_or(default, |steps| steps.parse().expect("LOCKSTEP_STEPS is a number"))
}

#[test]
fn no_order_of_events_loses_or_changes_what_was_durable() {
    for (generations, failures, depth) in [(2, 0, 17), (2, 1, 15), (3, 0, 11)] {
        let model = Recoveries { plant: InjectedBug::Nothing, generations, failures };
        let checker = model.checker().target_max_depth(steps(depth)).spawn_bfs().join();
        println!("{generations} generations, {failures} failures: {} states", checker.unique_state_count());
        checker.assert_no_discovery("nothing durable is missing or different");
    }
}

#[test]
fn the_model_finds_injected_bugs() {
    for (plant, failures) in [(InjectedBug::ReadOne, 0), (InjectedBug::AcknowledgeUnstable, 1)] {
        let model = Recoveries { plant, generations: 2, failures };
        let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).target_max_depth(16).spawn_dfs().join();
        let path = checker.assert_any_discovery("nothing durable is missing or different");
        println!("{plant:?}: {} states, found after {} steps", checker.unique_state_count(), path.into_actions().len());
    }
}
