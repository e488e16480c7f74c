//! A volume that a chain of nodes keeps, as its clients use it. Requests survive the loss of nodes and changes of the
//! chain.

mod probe;
mod retries;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lockstep_transport::Traffic;
use lockstep_transport::timer::Pulse;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::catalogue::{CatalogueError, Known, Numbered};
use crate::chain::client::{Action, Client, FIRST_OTHER_ID};
use crate::chain::config::{Config, NodeId};
use crate::chain::detours::{Detours, Effect};
use crate::chain::lineage::LogMark;
use crate::chain::message::{Consistency, Refusal, Reply, Request, Wish};
use crate::chain::snapshots::{SnapshotError, is_for_log};
use crate::chain::storage::{BLOCK_BYTES, Change};
use crate::clock::{boot_clock_ns, random};
use crate::extents;
use crate::link::{NodeConnection, Outgoing};
use crate::volume::{Extent, Volume};
use crate::wire::{Answer, AnswerHead, Answered, Caller, MAX_DATA};
use retries::Retries;

/// How long a promise of room holds. The chain may get other members meanwhile.
const PROMISE_NS: u64 = 10_000_000_000;

/// The time between two looks at the clock.
const TICK: Duration = Duration::from_millis(50);
/// The time between two looks at the nodes while no request is open.
const IDLE_TICK: Duration = Duration::from_secs(2);
/// A request without an answer is sent again after this time, ns, and then ever more rarely.
const RETRY_NS: u64 = 300_000_000;
/// How long a request may take before its caller gets an error. A change may still take effect after that, but not
/// after later changes.
const PATIENCE: Duration = Duration::from_secs(120);
/// The most bytes of requests without an answer.
const WINDOW: usize = 16 << 20;
/// The number of the request that claims the volume.
const CLAIM: u64 = 1;

/// An answer, and the memory that it takes from its node.
pub type Answering = (Answer, Option<OwnedSemaphorePermit>);

/// A storage node in this process. It gets requests, and answers them, without a connection.
#[derive(Clone)]
pub struct LocalNode {
    /// Its number.
    pub node: NodeId,
    /// Gives it a request for the volume of this number.
    pub ask: Arc<dyn Fn(u64, Request, mpsc::UnboundedSender<Answering>) + Send + Sync>,
}

/// See the module.
pub struct ChainVolume {
    size: u64,
    generation: u64,
    /// How long a request may take.
    patience: Duration,
    asks: mpsc::UnboundedSender<Ask>,
    window: Arc<Semaphore>,
    end: Arc<OnceLock<Refusal>>,
    /// When the last answer's promise of room lapses.
    promised_until_ns: Arc<AtomicU64>,
    log_mark: watch::Sender<Option<LogMark>>,
}

enum Wishes {
    One(Wish),
    /// A stable change that may use the headroom of full nodes.
    Reserved(Change),
    InOrder(Vec<Change>),
}

struct Ask {
    wishes: Wishes,
    answer: oneshot::Sender<io::Result<Bytes>>,
    window: OwnedSemaphorePermit,
}

/// A request without an answer.
struct Waiting {
    answer: oneshot::Sender<io::Result<Bytes>>,
    /// The nodes that cannot read what it asks for.
    unreadable_on: BTreeSet<NodeId>,
    /// See [`Wishes::Reserved`].
    is_reserved: bool,
    _window: Option<OwnedSemaphorePermit>,
}

impl Waiting {
    fn new(answer: oneshot::Sender<io::Result<Bytes>>, window: Option<OwnedSemaphorePermit>) -> Self {
        Waiting { answer, unreadable_on: BTreeSet::new(), is_reserved: false, _window: window }
    }
}

impl ChainVolume {
    /// Opens the volume with this number for a generation of a virtual machine. From then on the nodes refuse older
    /// generations, and this one when there is a newer one. `None`: for the generation that has it.
    pub async fn open(known: Known, number: u64, generation: Option<u64>) -> io::Result<Self> {
        Self::open_near(None, known, number, generation).await
    }

    /// Like [`open`](Self::open), but this call and all requests wait for the nodes however long that takes.
    pub async fn open_without_timeout(known: Known, number: u64, generation: Option<u64>) -> io::Result<Self> {
        Self::open_with(None, known, number, generation, Duration::MAX).await
    }

    /// Like [`open`](Self::open), in the process of a storage node, which answers the reads if it has the volume.
    pub async fn open_near(
        local: Option<LocalNode>,
        known: Known,
        number: u64,
        generation: Option<u64>,
    ) -> io::Result<Self> {
        Self::open_with(local, known, number, generation, PATIENCE).await
    }

    async fn open_with(
        local: Option<LocalNode>,
        known: Known,
        number: u64,
        generation: Option<u64>,
        patience: Duration,
    ) -> io::Result<Self> {
        let mut attempt = generation.unwrap_or(0);
        loop {
            match (Self::claim(local.clone(), &known, number, attempt, patience).await, generation) {
                (Err(error), None) => match refusal(&error) {
                    Some(Refusal::Generation(newer)) => attempt = *newer,
                    Some(_) | None => return Err(error),
                },
                (result, _) => return result,
            }
        }
    }

    async fn claim(
        local: Option<LocalNode>,
        known: &Known,
        number: u64,
        generation: u64,
        patience: Duration,
    ) -> io::Result<Self> {
        let catalogue = known.changes();
        let newest = known.newest();
        let volume = newest.catalogue.numbered(number);
        let volume = volume
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, CatalogueError::NoVolume(format!("{number}"))))?;
        let (asks, inbox) = mpsc::unbounded_channel();
        let (received, answers) = mpsc::unbounded_channel();
        let mut actions = Vec::new();
        let (now, nodes) = (boot_clock_ns(), volume.nodes.clone());
        let mut client = Client::new(now, random(), generation, nodes, RETRY_NS, &mut actions);
        local.iter().for_each(|local| client.read_from(local.node));
        // Nodes that do not know this chain yet may have an older size.
        let chain = Reply::Refused(Refusal::Epoch(volume.chain.clone()));
        client.on_reply(now, 0, chain, &mut actions);
        let (answer, claimed) = oneshot::channel();
        let waiting = BTreeMap::from([(CLAIM, Waiting::new(answer, None))]);
        let (links, (connected, connections), end) = (BTreeMap::new(), mpsc::unbounded_channel(), Arc::default());
        let (known, own_end) = (known.clone(), Arc::clone(&end));
        let (promised_until_ns, log_mark) = (Arc::default(), watch::Sender::default());
        let mut task = Task {
            local,
            known,
            catalogue,
            number,
            client,
            retries: Retries::default(),
            detours: Arc::default(),
            probes: JoinSet::new(),
            links,
            connections,
            connected,
            received,
            waiting,
            end: own_end,
            promised_until_ns: Arc::clone(&promised_until_ns),
            log_mark: log_mark.subscribe(),
        };
        task.act(actions);
        tokio::spawn(task.run(inbox, answers));
        let window = Arc::new(Semaphore::new(WINDOW));
        let volume =
            ChainVolume { size: volume.size, generation, patience, asks, window, end, promised_until_ns, log_mark };
        timeout(patience, claimed).await?.map_err(|_| volume.ended())??;
        Ok(volume)
    }

    /// The generation for which it was opened.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether it can be used no more: another generation has the volume, or changes were lost.
    pub fn has_ended(&self) -> bool {
        self.end.get().is_some()
    }

    /// Whether a recent answer has promised room for a few MiB of [writes in order](Self::write_in_order).
    pub fn promises_room(&self) -> bool {
        boot_clock_ns() < self.promised_until_ns.load(SeqCst)
    }

    /// Makes writes of at most [`MAX_DATA`] bytes stable: offset and data. Whatever fails meanwhile, the volume has a
    /// prefix of them. They wait for room if the promised one is gone.
    pub async fn write_in_order(&self, writes: Vec<(u64, Bytes)>) -> io::Result<()> {
        if writes.is_empty() {
            return Ok(());
        }
        let bytes = writes.iter().map(|(_, data)| data.len()).sum::<usize>().min(WINDOW);
        let changes = writes.into_iter().map(|(at, data)| Change::Write { at, data }).collect();
        self.ask_for(Wishes::InOrder(changes), bytes as u32).await.map(drop)
    }

    /// The next changes depend on this part of a machine log.
    pub fn set_log_mark(&self, mark: LogMark) {
        self.log_mark.send_replace(Some(mark));
    }

    /// The part of a machine log on which the volume's contents depend.
    pub async fn log_mark(&self) -> io::Result<Option<LogMark>> {
        let question = Wish::Read { at: LogMark::QUESTION, length: 0, consistency: Consistency::Strong };
        Ok(LogMark::decode(&self.ask(question, 1).await?))
    }

    /// Makes a write stable that may use the headroom of full nodes, as promised writes do. It is for the metadata with
    /// which a file system frees space. Unlike those writes, it fails once that headroom is used up.
    pub async fn write_to_reserve(&self, at: u64, mut data: Bytes) -> io::Result<()> {
        for (at, length) in parts(at, data.len() as u64) {
            let change = Change::Write { at, data: data.split_to(length as usize) };
            self.ask_for(Wishes::Reserved(change), length).await?;
        }
        Ok(())
    }

    fn ended(&self) -> io::Error {
        self.end.get().map_or_else(|| io::ErrorKind::BrokenPipe.into(), refused)
    }

    /// Keeps the volume as it is now as a snapshot with this name. The snapshot has every change that was completed
    /// before this call, by whatever client, and survives a power failure when this returns.
    pub async fn snapshot(&self, name: &str) -> io::Result<()> {
        self.make_stable(Change::Snapshot { name: users_name(name)?, blocks: self.size / BLOCK_BYTES }).await
    }

    /// Deletes a snapshot.
    pub async fn delete_snapshot(&self, name: &str) -> io::Result<()> {
        self.make_stable(Change::DeleteSnapshot { name: users_name(name)? }).await
    }

    /// Makes a change that carries no data.
    pub(crate) async fn make_stable(&self, change: Change) -> io::Result<()> {
        self.ask(Wish::Change { change, stable: true }, 1).await.map(drop)
    }

    /// Reads `length` bytes from offset `at`, as new as wanted, or from a snapshot.
    pub async fn read_as(&self, at: u64, length: u32, consistency: Consistency) -> io::Result<Bytes> {
        let read = |(at, length)| self.ask(Wish::Read { at, length, consistency }, length);
        if extents::is_question(at, length) {
            return read((at, length)).await.map(|_| Bytes::new());
        }
        if length <= MAX_DATA {
            return read((at, length)).await;
        }
        let mut data = BytesMut::with_capacity(length as usize);
        for part in parts(at, length.into()) {
            data.extend_from_slice(&read(part).await?);
        }
        Ok(data.freeze())
    }

    /// [`Volume::extents`], as new as wanted, or of a snapshot.
    pub(crate) async fn extents_as(&self, at: u64, length: u64, consistency: Consistency) -> io::Result<Vec<Extent>> {
        let answer = self.ask(Wish::Read { at: extents::question(at), length: 0, consistency }, 1).await?;
        Ok(extents::decode(&answer, at, length))
    }

    async fn ask(&self, wish: Wish, bytes: u32) -> io::Result<Bytes> {
        self.ask_for(Wishes::One(wish), bytes).await
    }

    async fn ask_for(&self, wishes: Wishes, bytes: u32) -> io::Result<Bytes> {
        let work = async {
            let window = self.window.clone().acquire_many_owned(bytes.max(1)).await.map_err(io::Error::other)?;
            let (answer, answered) = oneshot::channel();
            self.asks.send(Ask { wishes, answer, window }).map_err(|_| self.ended())?;
            answered.await.map_err(|_| self.ended())?
        };
        timeout(self.patience, work).await?
    }
}

/// Keeps users away from the snapshots of machine logs.
fn users_name(name: &str) -> io::Result<String> {
    if is_for_log(name) { Err(refused(&SnapshotError::Name(name.into()).into())) } else { Ok(name.into()) }
}

fn refused(refusal: &Refusal) -> io::Error {
    let kind = match refusal {
        Refusal::Generation(_) => io::ErrorKind::PermissionDenied,
        Refusal::Range | Refusal::TooLong => io::ErrorKind::InvalidInput,
        Refusal::Full => io::ErrorKind::StorageFull,
        Refusal::Snapshot(SnapshotError::Missing(_) | SnapshotError::Deleted) => io::ErrorKind::NotFound,
        Refusal::Snapshot(SnapshotError::Name(_) | SnapshotError::Exists(_) | SnapshotError::TooMany) => {
            io::ErrorKind::InvalidInput
        }
        Refusal::Epoch(_) | Refusal::NotNow | Refusal::Lost { .. } => io::ErrorKind::Other,
        Refusal::Unreadable { .. } => io::ErrorKind::InvalidData,
    };
    io::Error::new(kind, refusal.clone())
}

/// Why the chain has refused a request, if that is the reason of this error.
pub fn refusal(error: &io::Error) -> Option<&Refusal> {
    error.get_ref()?.downcast_ref()
}

/// The ranges of at most [`MAX_DATA`] bytes that make up this one: offset and length.
fn parts(at: u64, length: u64) -> impl Iterator<Item = (u64, u32)> {
    let end = at + length;
    (at..end).step_by(MAX_DATA as usize).map(move |from| (from, (end - from).min(MAX_DATA.into()) as u32))
}

impl Volume for ChainVolume {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_only(&self) -> bool {
        false
    }

    async fn read(&self, at: u64, length: u32) -> io::Result<Bytes> {
        self.read_as(at, length, Consistency::Strong).await
    }

    async fn extents(&self, at: u64, length: u64) -> io::Result<Vec<Extent>> {
        self.extents_as(at, length, Consistency::Strong).await
    }

    async fn write(&self, at: u64, mut data: Bytes, stable: bool) -> io::Result<()> {
        for (at, length) in parts(at, data.len() as u64) {
            let change = Change::Write { at, data: data.split_to(length as usize) };
            self.ask(Wish::Change { change, stable }, length).await?;
        }
        Ok(())
    }

    async fn clear(&self, at: u64, length: u64, may_free: bool, stable: bool) -> io::Result<()> {
        self.ask(Wish::Change { change: Change::Clear { at, length, may_free }, stable }, 1).await.map(drop)
    }

    async fn flush(&self) -> io::Result<()> {
        self.ask(Wish::Flush, 1).await.map(drop)
    }
}

/// Runs the client's state machine.
struct Task {
    local: Option<LocalNode>,
    known: Known,
    catalogue: watch::Receiver<Arc<Numbered>>,
    number: u64,
    client: Client,
    retries: Retries,
    /// The connections tell it of their answers.
    detours: Arc<Mutex<Detours>>,
    /// Each ends with its node, and whether that has answered.
    probes: JoinSet<(NodeId, bool)>,
    /// Each request says whether it relies on a promise of room, and on which part of a machine log.
    links: BTreeMap<NodeId, NodeConnection<ExtendedRequest>>,
    /// The nodes with a new connection.
    connections: mpsc::UnboundedReceiver<NodeId>,
    connected: mpsc::UnboundedSender<NodeId>,
    received: mpsc::UnboundedSender<Answering>,
    waiting: BTreeMap<u64, Waiting>,
    /// Why the client can go on no more.
    end: Arc<OnceLock<Refusal>>,
    promised_until_ns: Arc<AtomicU64>,
    log_mark: watch::Receiver<Option<LogMark>>,
}

type ExtendedRequest = (Request, bool, Option<LogMark>);

fn lock(detours: &Mutex<Detours>) -> MutexGuard<'_, Detours> {
    detours.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Task {
    async fn run(mut self, mut asks: mpsc::UnboundedReceiver<Ask>, mut answers: mpsc::UnboundedReceiver<Answering>) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut is_open, mut pulse) = (true, Pulse::default());
        // The newest change that is done, and since when.
        let (mut done, mut done_at) = (0, 0);
        while is_open {
            let mut actions = Vec::new();
            tokio::select! {
                ask = asks.recv() => match ask {
                    Some(Ask { wishes, answer, window }) => {
                        self.learn_growth(&mut actions);
                        let is_reserved = matches!(wishes, Wishes::Reserved(_));
                        let id = match wishes {
                            Wishes::Reserved(change) => {
                                self.client.ask(boot_clock_ns(), Wish::Change { change, stable: true }, &mut actions)
                            }
                            Wishes::One(wish) => self.client.ask(boot_clock_ns(), wish, &mut actions),
                            Wishes::InOrder(changes) => self.client.ask_in_order(boot_clock_ns(), changes, &mut actions),
                        };
                        self.waiting.insert(id, Waiting { is_reserved, ..Waiting::new(answer, Some(window)) });
                    }
                    None => is_open = false,
                },
                Some((Answer { id, result }, _memory)) = answers.recv() => match result {
                    Answered::Reply(Reply::Refused(ref refusal @ Refusal::Unreadable { node, .. })) => {
                        self.on_unreadable(id, node, refusal);
                    }
                    Answered::Reply(reply) => {
                        let now = boot_clock_ns();
                        if reply == Reply::Done && done < id && id < FIRST_OTHER_ID {
                            (done, done_at) = (id, now);
                        }
                        self.retries.on_reply(id, &reply);
                        self.client.on_reply(now, id, reply, &mut actions);
                    }
                    Answered::Data(data) => {
                        if self.client.on_data(id) {
                            self.answer(id, Ok(data));
                        }
                    }
                },
                Some(node) = self.connections.recv() => self.on_connection(node),
                Some(Ok((node, is_answered))) = self.probes.join_next() => {
                    self.route(|detours, _, out| detours.on_probe(boot_clock_ns(), node, is_answered, out));
                }
                () = pulse.tick(IDLE_TICK) => self.follow_nodes(),
                _ = ticks.tick(), if self.client.has_work() => {
                    self.follow_nodes();
                    self.route(|detours, chain, out| detours.on_tick(boot_clock_ns(), chain, out));
                    self.client.on_progress(done, done_at);
                    self.client.on_tick(boot_clock_ns(), &mut actions);
                    let has_backlog = |node| self.links.get(&node).is_some_and(|link| link.progress().is_blocked());
                    self.retries.filter(boot_clock_ns(), &mut actions, has_backlog);
                }
            }
            is_open &= self.act(actions);
        }
    }

    /// Gives the detours an input, and does what they say.
    fn route(&mut self, input: impl FnOnce(&mut Detours, &Config, &mut Vec<Effect>)) {
        let mut effects = Vec::new();
        input(&mut lock(&self.detours), self.client.config(), &mut effects);
        for effect in effects {
            match effect {
                Effect::Probe(node) => {
                    let address = self.known.newest().catalogue.nodes.get(&node).map(|record| record.address.clone());
                    let probe = probe::is_answered(address, self.number);
                    self.probes.spawn(async move { (node, probe.await) });
                }
                Effect::Reconnect(node) => {
                    let relay = lock(&self.detours).relay(node);
                    tracing::info!(node, relay, "the route to a storage node has changed");
                    self.links.remove(&node);
                    self.on_connection(node);
                }
            }
        }
    }

    fn on_connection(&mut self, node: NodeId) {
        self.client.on_connection();
        if self.client.config().head() == Some(node) {
            self.retries.suspect_loss();
        }
        // Reads from a node on this host cross no link.
        if self.local.is_none()
            && let Some((node, _)) = self.links.iter().find(|(_, link)| link.is_local())
        {
            self.client.read_from(*node);
        }
    }

    /// The caller may use the size in the catalogue. A node that has an older one would end this client, unless the
    /// request has the epoch in which the volume grew.
    fn learn_growth(&mut self, actions: &mut Vec<Action>) {
        if !self.catalogue.has_changed().unwrap_or(false) {
            return;
        }
        let newest = self.catalogue.borrow_and_update().clone();
        let volume = newest.catalogue.numbered(self.number);
        if let Some(volume) = volume.filter(|volume| volume.chain.blocks > self.client.config().blocks) {
            self.client.on_reply(boot_clock_ns(), 0, Reply::Refused(Refusal::Epoch(volume.chain.clone())), actions);
        }
    }

    /// A volume can move to other nodes, until none is left of those that the client began with.
    fn follow_nodes(&mut self) {
        let newest = self.known.newest();
        if let Some(volume) = newest.catalogue.numbered(self.number) {
            self.client.set_nodes(&volume.nodes);
            self.links.retain(|node, _| newest.catalogue.nodes.contains_key(node));
        }
    }

    fn answer(&mut self, id: u64, result: io::Result<Bytes>) {
        if let Some(waiting) = self.waiting.remove(&id) {
            // The caller may have given up.
            let _ = waiting.answer.send(result);
        }
    }

    /// A read fails when no node of the chain can make it.
    fn on_unreadable(&mut self, id: u64, node: NodeId, refusal: &Refusal) {
        let Some(waiting) = self.waiting.get_mut(&id) else { return };
        waiting.unreadable_on.insert(node);
        let mut complete = self.client.config().members.iter().filter(|member| member.complete);
        if complete.all(|member| waiting.unreadable_on.contains(&member.node)) && self.client.on_data(id) {
            self.answer(id, Err(refused(refusal)));
        }
    }

    /// Does what the state machine says. Returns whether the client can go on.
    fn act(&mut self, actions: Vec<Action>) -> bool {
        for action in actions {
            match action {
                Action::Send(node, request) => self.send(node, request),
                Action::Done(id) => self.answer(id, Ok(Bytes::new())),
                Action::Full(id) => self.answer(id, Err(refused(&Refusal::Full))),
                Action::Failed(refusal) => {
                    let refusal = self.end.get_or_init(|| refusal).clone();
                    while let Some((_, waiting)) = self.waiting.pop_first() {
                        // The caller may have given up.
                        let _ = waiting.answer.send(Err(refused(&refusal)));
                    }
                    return false;
                }
            }
        }
        true
    }

    fn send(&mut self, node: NodeId, request: Request) {
        // Changes go through the node's own port, where memory for them is limited.
        let is_read = matches!(request.wish, Wish::Read { .. });
        if let Some(local) = self.local.as_ref().filter(|local| is_read && local.node == node) {
            return (local.ask)(self.number, request, self.received.clone());
        }
        lock(&self.detours).on_send(boot_clock_ns(), node);
        let link = self.links.entry(node).or_insert_with(|| {
            let (detours, relay) = (self.detours.clone(), lock(&self.detours).relay(node));
            let (known, volume, received) = (self.known.clone(), self.number, self.received.clone());
            let first = relay.unwrap_or(node);
            let address = move || known.newest().catalogue.nodes.get(&first).map(|record| record.address.clone());
            let connected = self.connected.clone();
            let caller = move |_| {
                // The task outlives its links.
                let _ = connected.send(node);
                Caller::Client { volume }
            };
            let promised_until_ns = self.promised_until_ns.clone();
            let received = move |head: AnswerHead, rest| {
                // The request is repeated like one that was lost.
                let Some((answer, promise)) = head.complete(rest) else { return };
                let until_ns = if promise.decode() == Some(true) { boot_clock_ns() + PROMISE_NS } else { 0 };
                promised_until_ns.store(until_ns, SeqCst);
                lock(&detours).on_answer(node);
                drop(received.send((answer, None)));
            };
            NodeConnection::relayed_to(relay.map(|_| node), Traffic::Heavy, address, caller, received, |_| false)
        });
        self.retries.on_send(&request);
        let is_reserved = self.waiting.get(&request.id).is_some_and(|waiting| waiting.is_reserved);
        let is_promised = is_reserved || self.client.is_in_series(request.id);
        link.send(Outgoing::Now((request, is_promised, *self.log_mark.borrow())));
    }
}
