//! The log of a virtual machine, as the hosts of that machine use it.
//!
//! A host that has won a generation [recovers](LogAccess::recover) the log. With the result it reads what there is,
//! appends to it, and learns up to which entry everything is durable.

use super::configuration::{Configuration, Replicas};
use super::message::{Extent, Reply, ReplyBody, Request, RequestBody};
use super::reader::{self, Reader};
use super::recovery::{self, Floor, Recovery};
use super::relay::{Orders, Router};
use super::upkeep::Upkeep;
use super::writer::own_node::OwnNode;
use super::writer::{self, NodeProgress, Settings, Writer};
use super::{Addresses, Batch, MAX_BATCH_BYTES, NodeId, Token};
use crate::clock::boot_clock_ns;
use crate::link::{NodeConnection, Outgoing};
use crate::wire::Caller;
use bytes::Bytes;
use lockstep_arbiter::SharedValueError;
use lockstep_transport::timer::{Pulse, Timer};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// Pause before the arbiter is asked again, after an error.
const PAUSE: Duration = Duration::from_millis(100);
/// Time between two reports of what the nodes have.
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Replies that may wait for their state machine. Those after them get lost, and are sent again.
const REPLIES: usize = 64;

/// The arbiter's register with the configuration of one log. Calls may block for seconds.
pub trait ConfigurationRegister: Send + Sync + 'static {
    /// The configuration that the register holds.
    fn read(&self) -> Result<Configuration, SharedValueError>;

    /// Sets `next` durably, if the register holds the epoch before. Returns what it holds then. After an error, it may
    /// or may not be set.
    fn set(&self, next: Configuration) -> Result<Configuration, SharedValueError>;
}

/// A log, and where its nodes and its configuration are.
#[derive(Clone)]
pub struct LogAccess {
    /// The log's number.
    pub log: u64,
    /// Where the nodes are.
    pub addresses: Addresses,
    /// Where the configuration is.
    pub register: Arc<dyn ConfigurationRegister>,
    /// The parameters of writers. Recoveries and readers use `retry_ns`.
    pub settings: Settings,
}

/// Another host has won a later generation, and this one must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another host has won generation {newer} of this machine")]
pub struct Fenced {
    /// That generation.
    pub newer: u64,
}

/// The entries up to this number are gone, since a snapshot covers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log begins at entry {start}: a snapshot covers what was before")]
pub struct Gone {
    /// Number of the first entry that there is.
    pub start: u64,
}

/// What a state machine hears.
pub(super) enum Event {
    Connected(NodeId),
    Reply(NodeId, Reply),
    Configuration(Arc<Configuration>),
}

/// The way from a state machine to the nodes and the arbiter.
pub(super) struct Connections {
    access: LogAccess,
    begun: Instant,
    links: BTreeMap<NodeId, NodeConnection<Request>>,
    events: mpsc::Sender<Event>,
}

impl Connections {
    pub(super) fn new(access: LogAccess) -> (Self, mpsc::Receiver<Event>) {
        let (events, inbox) = mpsc::channel(REPLIES);
        (Connections { access, begun: Instant::now(), links: BTreeMap::new(), events }, inbox)
    }

    /// The clock of the state machines, ns.
    pub(super) fn now(&self) -> u64 {
        self.begun.elapsed().as_nanos() as u64
    }

    /// The time after which a request is repeated, ns.
    pub(super) fn retry_ns(&self) -> u64 {
        self.access.settings.retry_ns
    }

    /// Waits for a deadline of a state machine.
    pub(super) async fn wait_until(&self, deadline: Option<u64>) {
        match deadline {
            Some(deadline) => sleep_until(self.begun + Duration::from_nanos(deadline)).await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn send(&mut self, to: NodeId, request: Request) {
        let (access, events) = (&self.access, &self.events);
        let link = self.links.entry(to).or_insert_with(|| {
            let (log, addresses) = (access.log, access.addresses.clone());
            let (connected, replies) = (events.clone(), events.clone());
            let caller = move |_| {
                // If the event gets lost, the state machine repeats its requests after a while.
                let _ = connected.try_send(Event::Connected(to));
                Caller::MachineLog { node: to, log }
            };
            NodeConnection::new(
                move || addresses(to),
                caller,
                move |reply| drop(replies.try_send(Event::Reply(to, reply))),
            )
        });
        if !matches!(request.body, RequestBody::Append { .. }) {
            link.deferral().stop();
        }
        link.send(Outgoing::Now(request));
    }

    /// Lets the answers of one node wait if it keeps being the first of the write quorum, until another node is ahead
    /// of it. `answered`: the writer has just handled an answer of this node.
    fn defer_answers(&self, writer: &Writer, answered: Option<NodeId>) {
        let furthest = writer.nodes().filter_map(|progress| progress.stored).max();
        let has_deferred = self.links.values().any(|link| link.deferral().is_on());
        for NodeProgress { node, stored, .. } in writer.nodes() {
            let Some(deferral) = self.links.get(&node).map(NodeConnection::deferral) else { continue };
            if answered == Some(node) {
                deferral.note(!has_deferred && stored > writer.durable());
            }
            if stored < furthest {
                deferral.demand();
            }
        }
    }

    /// Whether a backup may relay entries to a node. One that shares its site may be much nearer than the backup.
    fn may_relay_to(&self, node: NodeId, configuration: &Configuration) -> bool {
        let site = configuration.members().find(|member| member.node == node).map(|member| &member.site);
        configuration.members().all(|other| other.node == node || Some(&other.site) != site)
            && self.links.get(&node).is_some_and(|link| !link.is_local())
    }

    /// Asks the arbiter until it answers. `set`: and sets this configuration.
    fn ask_arbiter(&self, set: Option<Configuration>) {
        let (register, events, log) = (self.access.register.clone(), self.events.clone(), self.access.log);
        tokio::spawn(async move {
            while !events.is_closed() {
                let (register, set) = (register.clone(), set.clone());
                let asking = move || set.map_or_else(|| register.read(), |next| register.set(next));
                match spawn_blocking(asking).await {
                    Ok(Ok(held)) => return drop(events.send(Event::Configuration(Arc::new(held))).await),
                    Ok(Err(error)) => tracing::warn!(%error, log, "the arbiter does not say which nodes keep a log"),
                    Err(_) => return,
                }
                sleep(PAUSE).await;
            }
        });
    }
}

impl LogAccess {
    /// Finds the end of the log, for the host that has won `generation` at the arbiter. Waits as long as too few nodes
    /// answer. From then on, no earlier host makes anything durable.
    pub async fn recover(&self, generation: u64) -> Result<MachineLog, Fenced> {
        Ok(self.run(Recovery::new(generation, self.settings.retry_ns)).await?.expect("any read quorum will do"))
    }

    /// The same for a host that [depends on the nodes' entries](Recovery::up_to). `None`: their disks have gone back in
    /// time, and durable entries may be lost.
    pub async fn recover_up_to(&self, generation: u64, floor: Floor) -> Result<Option<MachineLog>, Fenced> {
        self.run(Recovery::new(generation, self.settings.retry_ns).up_to(floor)).await
    }

    async fn run(&self, mut recovery: Recovery) -> Result<Option<MachineLog>, Fenced> {
        let (mut connections, mut events) = Connections::new(self.clone());
        let mut input = recovery::Input::Start;
        loop {
            let mut actions = Vec::new();
            recovery.on(connections.now(), input, &mut actions);
            for action in actions {
                match action {
                    recovery::Action::Send { to, request } => connections.send(to, request),
                    recovery::Action::ReadConfiguration => connections.ask_arbiter(None),
                    recovery::Action::SetConfiguration(next) => connections.ask_arbiter(Some(next)),
                    recovery::Action::Recovered { configuration, log } => {
                        return Ok(Some(MachineLog::begin(connections, events, configuration, log)));
                    }
                    recovery::Action::Lost { newer } => return Err(Fenced { newer }),
                }
            }
            if recovery.is_hopeless() {
                return Ok(None);
            }
            input = tokio::select! {
                Some(event) = events.recv() => match event {
                    Event::Reply(from, reply) => recovery::Input::Received { from, reply },
                    Event::Configuration(configuration) => recovery::Input::Configuration(configuration),
                    Event::Connected(_) => recovery::Input::Tick,
                },
                () = connections.wait_until(recovery.next_deadline()) => recovery::Input::Tick,
            };
        }
    }

    /// Reads the entries from `first` to below `end`. `token` is that of the [`MachineLog`] for its own host. Others
    /// use [`Token::default`]: they get what is durable, and wait for more.
    pub fn read(&self, token: Token, configuration: &Configuration, first: u64, end: u64) -> LogReader {
        let (connections, events) = Connections::new(self.clone());
        let reader = Reader::new(token, configuration, first, end, self.settings.retry_ns);
        LogReader { reader, connections, events, is_started: false, ready: VecDeque::new() }
    }
}

/// What a writer has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Entries below this number are durable: no recovery will miss them. `None`: not even what was recovered may be
    /// repeated to anybody yet.
    pub durable: Option<u64>,
    /// Too much is not durable: the machine must wait.
    pub is_stalled: bool,
    /// Another host has won a later generation: the machine must stop here.
    pub fenced: Option<Fenced>,
}

impl Progress {
    /// Whether the writer's host may store a snapshot of its machine before this entry. The entries before it are not
    /// enough: a successor could log another entry next, at an execution point that the snapshot has passed.
    pub fn allows_snapshot(&self, entry: u64) -> bool {
        self.durable.is_some_and(|durable| entry < durable)
    }
}

/// How far the nodes of a log are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogState {
    /// Which nodes keep it.
    pub configuration: Arc<Configuration>,
    /// Entries below this number are durable.
    pub durable: Option<u64>,
    /// The number of the next entry.
    pub end: u64,
    /// What each node has.
    pub nodes: Vec<NodeProgress>,
}

impl LogState {
    fn of(writer: &Writer) -> Self {
        let (configuration, durable) = (writer.configuration().clone(), writer.durable());
        LogState { configuration, durable, end: writer.log().end, nodes: writer.nodes().collect() }
    }
}

pub(super) enum Command {
    Append(Batch),
    Snapshot { start: u64 },
    Prepared { epoch: u64 },
    Change(Replicas),
    Relay { first: u64, orders: mpsc::UnboundedSender<Vec<u8>> },
}

/// The log of a running machine. The host appends to it until another host wins the next generation.
pub struct MachineLog {
    commands: mpsc::UnboundedSender<Command>,
    progress: watch::Receiver<Progress>,
    state: watch::Receiver<LogState>,
    access: LogAccess,
    configuration: Arc<Configuration>,
    recovered: Extent,
    next: u64,
}

impl MachineLog {
    fn begin(
        connections: Connections,
        events: mpsc::Receiver<Event>,
        configuration: Arc<Configuration>,
        recovered: Extent,
    ) -> Self {
        let (commands, inbox) = mpsc::unbounded_channel();
        let (told, progress) = watch::channel(Progress::default());
        let access = connections.access.clone();
        let writer = Writer::new(configuration.clone(), recovered.clone(), access.settings);
        let (reports, state) = watch::channel(LogState::of(&writer));
        tokio::spawn(write(writer, connections, events, inbox, (told, reports)));
        MachineLog { commands, progress, state, access, configuration, next: recovered.end, recovered }
    }

    /// Where its nodes and its configuration are.
    pub fn access(&self) -> &LogAccess {
        &self.access
    }

    /// The log that was recovered.
    pub fn recovered(&self) -> &Extent {
        &self.recovered
    }

    /// The configuration with which it was recovered. Its token is that of this host.
    pub fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }

    /// The number of the next entry.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Appends `count` entries. Returns the number after that of the last one.
    ///
    /// # Panics
    /// If there is no entry, or more than `MAX_BATCH_BYTES` bytes: no node would take them.
    pub fn append(&mut self, count: u32, bytes: Bytes) -> u64 {
        assert!(count > 0 && bytes.len() <= MAX_BATCH_BYTES, "{count} entries in {} bytes", bytes.len());
        let batch = Batch { first: self.next, count, bytes };
        self.next = batch.end();
        // Without a writer, the machine is fenced. Its progress says so.
        let _ = self.commands.send(Command::Append(batch));
        self.next
    }

    /// A backup gets the entries from `first` on. Returns the orders that must follow them there.
    pub fn relay_from(&self, first: u64) -> Orders {
        let (orders, receiver) = mpsc::unbounded_channel();
        // Without a writer, there are no orders.
        let _ = self.commands.send(Command::Relay { first, orders });
        receiver
    }

    /// What is durable, now and later.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.clone()
    }

    /// How far the nodes are, told once a second.
    pub fn state(&self) -> watch::Receiver<LogState> {
        self.state.clone()
    }

    /// What has old entries dropped and lost nodes replaced, as long as this log is written.
    pub fn upkeep(&self) -> Upkeep {
        Upkeep { access: self.access.clone(), writer: self.commands.downgrade(), state: self.state() }
    }
}

/// Runs the writer's state machine until it is fenced, or its [`MachineLog`] is dropped.
async fn write(
    mut writer: Writer,
    mut connections: Connections,
    mut events: mpsc::Receiver<Event>,
    mut commands: mpsc::UnboundedReceiver<Command>,
    (progress, reports): (watch::Sender<Progress>, watch::Sender<LogState>),
) {
    let mut input = writer::Input::Start;
    let mut router = Router::new(connections.access.log);
    let (mut pulse, mut timer, mut own_node) = (Pulse::default(), Timer::default(), OwnNode::default());
    loop {
        let (mut actions, mut reached) = (Vec::new(), *progress.borrow());
        let (now, token, mut answered) = (connections.now(), writer.token(), None);
        if let writer::Input::Connected(node) = &input {
            router.on_connected(*node);
        } else if let writer::Input::Received { from, reply } = &input
            && let ReplyBody::Stored { end, .. } = reply.body
            && reply.token == token
        {
            answered = Some(*from);
            router.on_stored(now, *from, end);
            router.take_released().into_iter().for_each(|held| connections.send(*from, held));
        }
        writer.on(now, input, &mut actions);
        if writer.token() != token {
            router.on_epoch();
        }
        for action in actions {
            match action {
                writer::Action::Send { to, request } if connections.may_relay_to(to, writer.configuration()) => {
                    let is_question = matches!(request.body, RequestBody::Begin { .. });
                    let direct = router.route(now, to, request);
                    if is_question && direct.is_none() {
                        writer.on_question_withheld(to);
                    }
                    router.take_released().into_iter().chain(direct).for_each(|request| connections.send(to, request));
                }
                writer::Action::Send { to, request } => connections.send(to, request),
                writer::Action::Durable { entries } => reached.durable = Some(entries),
                writer::Action::Stall => reached.is_stalled = true,
                writer::Action::Resume => reached.is_stalled = false,
                writer::Action::SetConfiguration(next) => connections.ask_arbiter(Some(next)),
                writer::Action::ReadConfiguration => connections.ask_arbiter(None),
                writer::Action::Fenced { newer } => reached.fenced = Some(Fenced { newer }),
            }
        }
        connections.defer_answers(&writer, answered);
        own_node.observe(now, &mut writer, || Some(*connections.links.iter().find(|(_, link)| link.is_local())?.0));
        progress.send_if_modified(|known| std::mem::replace(known, reached) != reached);
        if reached.fenced.is_some() {
            return;
        }
        let delay_ns = writer.next_deadline().unwrap_or(u64::MAX).saturating_sub(connections.now());
        input = tokio::select! {
            command = commands.recv() => match command {
                Some(Command::Append(batch)) => writer::Input::Appended(batch),
                Some(Command::Snapshot { start }) => writer::Input::Snapshot { start },
                Some(Command::Prepared { epoch }) => writer::Input::Prepared { epoch },
                Some(Command::Change(replicas)) => writer::Input::Change(replicas),
                Some(Command::Relay { first, orders }) => {
                    router.set_backup(first, orders);
                    writer::Input::Tick
                }
                None => return,
            },
            Some(event) = events.recv() => match event {
                Event::Connected(node) => writer::Input::Connected(node),
                Event::Reply(from, reply) => writer::Input::Received { from, reply },
                Event::Configuration(configuration) => writer::Input::Configuration(configuration),
            },
            () = timer.by(boot_clock_ns().saturating_add(delay_ns)) => writer::Input::Tick,
            () = pulse.tick(REPORT_PAUSE) => {
                reports.send_replace(LogState::of(&writer));
                writer::Input::Tick
            }
        };
    }
}

/// Reads a log in order.
pub struct LogReader {
    reader: Reader,
    connections: Connections,
    events: mpsc::Receiver<Event>,
    is_started: bool,
    ready: VecDeque<Batch>,
}

impl LogReader {
    /// The next batch. Only the first one may begin before the entry that was asked for. `None`: there is nothing left
    /// below the end. Waits as long as no node has more. Cancelling the wait loses nothing.
    pub async fn next(&mut self) -> Result<Option<Batch>, Gone> {
        self.advance(true).await
    }

    /// The same, but `None` also if no node has more now.
    pub async fn next_now(&mut self) -> Result<Option<Batch>, Gone> {
        self.advance(false).await
    }

    async fn advance(&mut self, waits: bool) -> Result<Option<Batch>, Gone> {
        let mut input = (!std::mem::replace(&mut self.is_started, true)).then_some(reader::Input::Start);
        loop {
            let mut actions = Vec::new();
            if let Some(input) = input.take() {
                self.reader.on(self.connections.now(), input, &mut actions);
            }
            for action in actions {
                match action {
                    reader::Action::Send { to, request } => self.connections.send(to, request),
                    reader::Action::ReadConfiguration => self.connections.ask_arbiter(None),
                    reader::Action::Entries(batch) => self.ready.push_back(batch),
                    reader::Action::Gone { start } => return Err(Gone { start }),
                }
            }
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            if self.reader.is_done() || (!waits && self.reader.is_up_to_date()) {
                return Ok(None);
            }
            input = Some(tokio::select! {
                Some(event) = self.events.recv() => match event {
                    Event::Reply(from, reply) => reader::Input::Received { from, reply },
                    Event::Configuration(configuration) => reader::Input::Configuration(configuration),
                    Event::Connected(_) => reader::Input::Tick,
                },
                () = self.connections.wait_until(self.reader.next_deadline()) => reader::Input::Tick,
            });
        }
    }
}
