//! The simulated world and its events. A seed always gives the same run.

mod hosts;
mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_kernels::random::{Random, mix};
use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};
use lockstep_store::machine_log::history::Generations;
use lockstep_store::machine_log::message::{Reply, ReplyBody, Request, RequestBody};
use lockstep_store::machine_log::node::{self, Peer, Record};
use lockstep_store::machine_log::reader::{self, Reader};
use lockstep_store::machine_log::{NodeId, Token, recovery, writer};

use super::disk::Machine;
use super::host::{Host, Role};
use super::sick_nodes::Sickness;
use super::{Broken, InjectedBug, images};

pub const MS: u64 = 1_000_000;
/// Faults and changes only occur before this time.
pub const HEAL: u64 = 2_000 * MS;
pub const END: u64 = HEAL + 1_500 * MS;
const RETRY: u64 = 40 * MS;
const TICK: u64 = 10 * MS;
/// Small, so that a message has few batches.
const MESSAGE_BYTES: usize = 1_500;

pub enum Event {
    /// To a node, from a host (its generation) or from another node (no number that a host has).
    Request(NodeId, Peer, Request),
    /// To the host of this generation.
    Reply(u64, NodeId, Reply),
    Flushed {
        node: NodeId,
        life: u64,
        records: usize,
    },
    /// All nodes fail for a moment. The host of this generation is stopped meanwhile.
    Blackout(u64),
    Restart(NodeId),
    Tick(u64),
    /// The guest of this host appends entries.
    Work(u64),
    /// The arbiter sets this configuration, if it may, and answers the host.
    Arbitrate(u64, Option<Configuration>),
    Configuration(u64, Arc<Configuration>),
    Fault,
    /// The next flush of this node fails.
    FlushFault(NodeId),
    /// The disk of this copy works again.
    NewCopy(NodeId),
    /// Another host wins the next generation.
    Takeover,
    Heal,
    /// A node is lost for good.
    Loss(NodeId),
    OldDisk(images::Step),
    /// See [`World::on_deadline`].
    Deadline(Option<(usize, usize)>),
}

pub struct World {
    pub plant: InjectedBug,
    pub trace: bool,
    pub random: Random,
    pub now: u64,
    pub events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    pub healed: bool,
    pub machines: BTreeMap<NodeId, Machine>,
    /// How many machines there have been. None gets the identity of another one.
    pub identities: u64,
    /// By generation.
    pub hosts: BTreeMap<u64, Host>,
    pub configuration: Arc<Configuration>,
    /// What the arbiter and the volumes know of the log.
    pub floor: recovery::Floor,
    /// Whether a takeover may bring more faults.
    pub has_rivals: bool,
    /// Between a host and a node, or two nodes, nothing arrives before this time.
    pub cuts: BTreeMap<(u64, NodeId), u64>,
    /// One in so many messages is lost, and one in so many arrives twice.
    pub loss: u64,
    pub delay_ns: u64,
    pub sick: Option<(NodeId, Sickness)>,
    /// What clients were told, by entry.
    pub told: Vec<u64>,
    /// The generation that released each of these entries first.
    told_by: Vec<u64>,
    /// Where the recovery of each generation found the end of the log.
    recovered: BTreeMap<u64, u64>,
    /// The content of all entries before the newest snapshot. The machines say who has it.
    snapshot: Vec<u64>,
    /// The entry after each snapshot that a host has made, and the host's generation.
    snapshots_by_hosts: Vec<(u64, u64)>,
    /// Somebody who makes snapshots reads what is durable, like a host of generation 0.
    follower: Reader,
    followed: Vec<u64>,
    told_at_heal: usize,
    pub broken: BTreeMap<Broken, u64>,
    pub facts: BTreeMap<&'static str, u64>,
}

/// The number under which a node sends to other nodes.
pub fn as_peer(node: NodeId) -> Peer {
    Peer(1_000_000 + node.0)
}

impl World {
    pub fn new(seed: u64, plant: InjectedBug, trace: bool) -> Self {
        let mut random = Random::new(mix(seed));
        let (write_quorum, sites) = match random.range(0, 3) {
            0 => (2, vec!["a", "b", "c"]),
            1 => (3, vec!["a", "a", "b", "b", "c"]),
            _ => (4, vec!["a", "a", "b", "b", "c", "c"]),
        };
        let member = |(node, site): (usize, &&str)| Member { node: NodeId(node as u64), site: site.to_string() };
        let replicas = Replicas::new(sites.iter().enumerate().map(member).collect(), write_quorum).unwrap();
        let configuration = Configuration::first(replicas);
        let mut world = World {
            follower: Reader::new(Token::default(), &configuration, 0, u64::MAX, RETRY),
            followed: vec![],
            plant,
            trace,
            now: 0,
            events: BTreeMap::new(),
            sequence: 0,
            healed: false,
            machines: BTreeMap::new(),
            identities: 0,
            hosts: BTreeMap::new(),
            configuration: Arc::new(configuration),
            floor: recovery::Floor::default(),
            has_rivals: true,
            cuts: BTreeMap::new(),
            loss: if random.one_in(2) { u64::MAX } else { random.range(5, 60) },
            delay_ns: random.range(MS / 10, 8 * MS),
            sick: None,
            told: vec![],
            told_by: vec![],
            recovered: BTreeMap::new(),
            snapshot: vec![],
            snapshots_by_hosts: vec![],
            told_at_heal: 0,
            broken: BTreeMap::new(),
            facts: BTreeMap::new(),
            random,
        };
        for _ in &sites {
            let node = world.add_machine();
            // The machine as it boots.
            world.machines.get_mut(&node).unwrap().snapshot = Some(0);
        }
        world.after(0, Event::Takeover);
        world.follow(reader::Input::Start);
        world.after(TICK, Event::Tick(0));
        for _ in 0..world.random.range(0, 14) {
            let at = world.random.range(10 * MS, HEAL);
            world.after(at, Event::Fault);
        }
        for _ in 0..world.random.range(1, 6) {
            let at = world.random.range(50 * MS, HEAL);
            world.after(at, Event::Takeover);
        }
        world.after(HEAL, Event::Heal);
        world.plan_failed_flushes(seed);
        world
    }

    pub fn add_machine(&mut self) -> NodeId {
        let (least, most) = if self.random.one_in(4) { (20 * MS, 120 * MS) } else { (MS / 10, 9 * MS) };
        let flush_ns = self.random.range(least, most);
        let node = NodeId(self.identities);
        self.identities += 1;
        self.machines.insert(node, Machine::new(flush_ns));
        node
    }

    pub fn after(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    pub fn fact(&mut self, what: &'static str) {
        *self.facts.entry(what).or_default() += 1;
    }

    pub fn log(&self, what: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>9.3} ms  {}", self.now as f64 / MS as f64, what());
        }
    }

    pub fn expect(&mut self, promise: bool, otherwise: Broken) {
        if !promise {
            self.log(|| format!("BROKEN: {otherwise:?}"));
            self.broken.entry(otherwise).or_insert(self.now);
        }
    }

    /// The entries from this one on may be lost.
    pub fn forget_released_from(&mut self, entry: u64) {
        self.told.truncate(entry as usize);
        self.told_by.truncate(entry as usize);
        self.snapshots_by_hosts.retain(|(before, _)| *before < entry);
    }

    pub fn run(&mut self) {
        while let Some(((at, _), event)) = self.events.pop_first()
            && at < END
            && self.broken.is_empty()
        {
            self.now = at;
            self.handle(event);
        }
        let progress = self.told.len() > self.told_at_heal && self.hosts.values().any(Host::is_live);
        if self.broken.is_empty() {
            self.expect(progress, Broken::NoProgress);
            let is_damaged = |machine: &Machine| machine.is_up && machine.disk.damaged().is_some();
            self.expect(!self.machines.values().any(is_damaged), Broken::NotRepaired);
            self.expect(!self.has_left_copy(), Broken::NotRenewed);
            if !self.broken.is_empty() {
                self.log(|| self.describe());
            }
        }
    }

    /// Who has what, for a schedule that came to a stop.
    pub fn describe(&self) -> String {
        let mut text = format!("told {}, snapshot before entry {}", self.told.len(), self.snapshot.len());
        for (node, machine) in &self.machines {
            text += &format!("\n{node:?}, full {}: {:?}", machine.node.is_full(), machine.node.state());
        }
        for (generation, host) in &self.hosts {
            text += &match &host.role {
                Role::Recovering(recovery) => format!("\ngeneration {generation} recovers: {recovery:?}"),
                Role::Writing(writer, reader) => format!("\ngeneration {generation}: {reader:?}\n{writer:?}"),
                Role::Stopped => String::new(),
            };
        }
        text
    }

    /// When the receiver of an event goes on, if it is paused.
    fn paused_until(&self, event: &Event) -> u64 {
        match event {
            Event::Request(node, ..) | Event::Flushed { node, .. } => {
                self.machines.get(node).map_or(0, |machine| machine.paused_until).max(self.starved_until(*node))
            }
            Event::Reply(host, ..) | Event::Tick(host) | Event::Work(host) | Event::Configuration(host, _) => {
                self.hosts.get(host).map_or(0, |host| host.paused_until)
            }
            Event::Blackout(_)
            | Event::Restart(_)
            | Event::Arbitrate(..)
            | Event::Fault
            | Event::FlushFault(_)
            | Event::NewCopy(_)
            | Event::Takeover
            | Event::Heal
            | Event::OldDisk(_)
            | Event::Deadline(_)
            | Event::Loss(_) => 0,
        }
    }

    fn handle(&mut self, event: Event) {
        let paused_until = self.paused_until(&event);
        if paused_until > self.now {
            // In the same order, since events of one time are handled in the order in which they were added.
            return self.after(paused_until - self.now, event);
        }
        match event {
            Event::Request(node, from, request) => self.on_request(node, from, request),
            Event::Reply(0, from, reply) => self.follow(reader::Input::Received { from, reply }),
            Event::Configuration(0, configuration) => self.follow(reader::Input::Configuration(configuration)),
            Event::Tick(0) => {
                self.follow(reader::Input::Tick);
                self.after(TICK, Event::Tick(0));
            }
            Event::Reply(host, from, reply) => self.on_reply(host, from, reply),
            Event::Flushed { node, life, records } => self.on_flushed(node, life, records),
            Event::Blackout(host) => self.black_out(host),
            Event::Restart(node) => self.restart(node),
            Event::Tick(host) => {
                self.tell_host(host, |role, now, out| match role {
                    Role::Recovering(recovery) => recovery.on(now, recovery::Input::Tick, &mut out.recovery),
                    Role::Writing(writer, reader) => {
                        writer.on(now, writer::Input::Tick, &mut out.writer);
                        reader.on(now, reader::Input::Tick, &mut out.reader);
                    }
                    Role::Stopped => {}
                });
                self.look_at_snapshots(host);
                self.look_for_new_copies(host);
                if !matches!(self.hosts[&host].role, Role::Stopped) {
                    self.after(TICK, Event::Tick(host));
                }
            }
            Event::Work(host) if matches!(self.hosts[&host].role, Role::Stopped) => {}
            Event::Work(host) => self.work(host),
            Event::Arbitrate(host, configuration) => {
                if let Some(set) = configuration
                    && (set.epoch == self.configuration.epoch + 1 || self.plant == InjectedBug::IgnoreEpoch)
                {
                    self.configured(set);
                }
                let delay = self.random.range(MS, 20 * MS);
                self.after(delay, Event::Configuration(host, self.configuration.clone()));
            }
            Event::Configuration(host, configuration) => {
                self.tell_host(host, |role, now, out| match role {
                    Role::Recovering(recovery) => {
                        recovery.on(now, recovery::Input::Configuration(configuration), &mut out.recovery);
                    }
                    Role::Writing(writer, reader) => {
                        reader.on(now, reader::Input::Configuration(configuration.clone()), &mut out.reader);
                        writer.on(now, writer::Input::Configuration(configuration), &mut out.writer);
                    }
                    Role::Stopped => {}
                });
            }
            Event::Fault => self.strike(),
            Event::FlushFault(node) => self.spoil_next_flush(node),
            Event::NewCopy(old) => self.begin_copy(old),
            Event::Takeover => self.take_over(),
            Event::Loss(node) => self.lose(node),
            Event::OldDisk(step) => self.on_old_disk(step),
            Event::Deadline(began_with) => self.on_deadline(began_with),
            Event::Heal => {
                self.heal();
                self.told_at_heal = self.told.len();
                self.take_over();
            }
        }
    }

    /// Sends a message over the network.
    fn send(&mut self, between: (u64, NodeId), make: impl Fn() -> Event) {
        let is_cut = self.cuts.get(&between).is_some_and(|until| *until > self.now);
        if is_cut || self.is_lost_by_sickness(&make) || (!self.healed && self.random.one_in(self.loss)) {
            return;
        }
        for _ in 0..if !self.healed && self.random.one_in(self.loss) { 2 } else { 1 } {
            let delay = self.random.range(self.delay_ns / 2, self.delay_ns * 2);
            self.after(delay, make());
        }
    }

    fn on_flushed(&mut self, node: NodeId, life: u64, records: usize) {
        let is_running = |machine: &Machine| machine.is_up && machine.life == life;
        if self.machines.get(&node).is_some_and(is_running) && !self.fails_flush(node) {
            let machine = self.machines.get_mut(&node).unwrap();
            machine.disk.stable = records;
            machine.is_flushing = false;
            let records = (records - machine.before) as u64;
            self.tell_node(node, node::Input::Stable { records });
        }
    }

    fn on_request(&mut self, node: NodeId, from: Peer, request: Request) {
        if let Err(error) = request.check() {
            assert_ne!(self.plant, InjectedBug::Nothing, "{error}: {request:?}");
            return;
        }
        let Some(machine) = self.machines.get(&node).filter(|machine| machine.is_up) else { return };
        if self.plant == InjectedBug::NoFence && request.body == RequestBody::Seal {
            let body = ReplyBody::Sealed(machine.node.state().log.clone());
            let reply = Reply { token: request.token, body };
            return self.send((from.0, node), || Event::Reply(from.0, node, reply.clone()));
        }
        self.tell_node(node, node::Input::Received { from, request });
    }

    pub fn tell_node(&mut self, node: NodeId, input: node::Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            let mut out = vec![];
            self.machines.get_mut(&node).unwrap().node.on(input, &mut out);
            let (mut is_full, mut has_written) = (false, false);
            for action in out {
                let machine = self.machines.get_mut(&node).unwrap();
                match action {
                    node::Action::Write(Record::Entries(_)) if machine.full_until > self.now => is_full = true,
                    node::Action::Write(record) => {
                        machine.disk.write(record);
                        has_written = true;
                    }
                    node::Action::Repair(batch) => {
                        machine.disk.repair(&batch);
                        self.fact("a damaged entry is repaired");
                    }
                    node::Action::Reply { to, reply } => {
                        if matches!(reply.body, ReplyBody::Refused) {
                            self.fact("a request of an older epoch or generation is refused");
                        }
                        self.send((to.0, node), || Event::Reply(to.0, node, reply.clone()));
                    }
                    node::Action::Copy { to, first, mut request } => {
                        let end = machine.node.state().log.end;
                        if let RequestBody::Append { batches, .. } = &mut request.body {
                            *batches = machine.disk.read(first, end, MESSAGE_BYTES);
                        }
                        self.fact("a node gets what it has missed from another one");
                        self.send((as_peer(node).0, to), || Event::Request(to, as_peer(node), request.clone()));
                    }
                    node::Action::Serve { to, first, below, mut reply } => {
                        if let ReplyBody::Entries { batches, .. } = &mut reply.body {
                            *batches = machine.disk.read(first, below, MESSAGE_BYTES);
                        }
                        self.send((to.0, node), || Event::Reply(to.0, node, reply.clone()));
                    }
                }
            }
            let machine = self.machines.get_mut(&node).unwrap();
            let records = machine.disk.records.len();
            if is_full {
                let end = match machine.disk.records.last() {
                    Some(Record::State(state)) => state.log.end,
                    Some(Record::Entries(batch)) => batch.end(),
                    None => 0,
                };
                inputs.push(node::Input::Full { records: (records - machine.before) as u64, end });
                self.fact("a disk is full");
            }
            let machine = self.machines.get_mut(&node).unwrap();
            if self.plant == InjectedBug::AcknowledgeUnstable && has_written {
                inputs.push(node::Input::Stable { records: (records - machine.before) as u64 });
            }
            if records > machine.disk.stable && !machine.is_flushing {
                machine.is_flushing = true;
                let (delay, life) = (machine.flush_ns, machine.life);
                self.after(delay, Event::Flushed { node, life, records });
            }
        }
    }

    fn on_reply(&mut self, host: u64, from: NodeId, mut reply: Reply) {
        if self.plant == InjectedBug::LongestLog
            && let ReplyBody::Sealed(log) = &mut reply.body
        {
            log.history = Generations::default().continued(0, 0, 1);
        }
        if matches!(
            (self.plant, &reply.body),
            (InjectedBug::ReadTooFew, ReplyBody::Sealed(_)) | (InjectedBug::CountSpare, ReplyBody::Stored { .. })
        ) {
            // The same reply counts for another node, too.
            let other = self.configuration.members().map(|member| member.node).find(|other| *other != from);
            self.receive(host, other.unwrap(), reply.clone());
        }
        self.receive(host, from, reply);
    }

    fn receive(&mut self, host: u64, from: NodeId, reply: Reply) {
        self.tell_host(host, |role, now, out| match role {
            Role::Recovering(recovery) => {
                recovery.on(now, recovery::Input::Received { from, reply }, &mut out.recovery);
            }
            Role::Writing(writer, reader) => {
                reader.on(now, reader::Input::Received { from, reply: reply.clone() }, &mut out.reader);
                writer.on(now, writer::Input::Received { from, reply }, &mut out.writer);
            }
            Role::Stopped => {}
        });
    }

    fn work(&mut self, generation: u64) {
        let count = self.random.range(1, 6);
        let content: Vec<u64> = (0..count).map(|_| self.random.next_u64()).collect();
        let host = self.hosts.get_mut(&generation).unwrap();
        if host.is_live() && !host.is_stalled {
            if self.random.one_in(60) {
                host.taken.get_or_insert(host.log.len() as u64);
            }
            let batch = host.append(content.into_iter());
            // A node that replays the log has only what is durable.
            let snapshot = self.random.one_in(120).then(|| self.hosts[&generation].durable);
            self.tell_host(generation, |role, now, out| {
                if let Role::Writing(writer, _) = role {
                    writer.on(now, writer::Input::Appended(batch), &mut out.writer);
                }
            });
            if let Some(start) = snapshot {
                self.take_snapshot(generation, start);
            }
            self.store_own_snapshot(generation);
            self.release(generation);
        }
        let delay = self.random.range(MS / 2, 12 * MS);
        self.after(delay, Event::Work(generation));
    }
}

/// What the state machines of a host want.
#[derive(Default)]
pub struct Actions {
    pub recovery: Vec<recovery::Action>,
    pub writer: Vec<writer::Action>,
    pub reader: Vec<reader::Action>,
}
