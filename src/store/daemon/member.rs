//! Runs one node's part of one volume: connects the chain's state machine with the clock, the connections and the disk,
//! and the volume's manager with the arbiter.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use lockstep_transport::timer::Pulse;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;

use super::calm::Calm;
use super::commands::{Commands, Memory};
use super::history::ChainLogger;
use super::writer::{self, Origin, Writer};
use super::{ExtendedFrame, Shared};
use crate::blocks::access::StoredVolume;
use crate::blocks::error::StoreError;
use crate::catalogue::{Catalogue, CatalogueError, VolumeRecord};
use crate::chain::config::{Config, NodeId};
use crate::chain::lineage::{Lineage, LogMark};
use crate::chain::liveness::LateMembers;
use crate::chain::manager::{Manager, PATIENCE_NS, Reason, Verdict};
use crate::chain::message::{Envelope, Message, Refusal, Reply, Request, Wish};
use crate::chain::node::{Action, Input, Node, Settings, Standing, Status};
use crate::chain::pieces;
use crate::chain::slowness::Judge;
use crate::chain::snapshots::Snapshots;
use crate::chain::storage::{self, BLOCK_BYTES, Change, Command, Storage, Version, View};
use crate::chain::window::Window;
use crate::clock::boot_clock_ns;
use crate::extents;
use crate::link::Outgoing;
use crate::wire::{Answer, Answered, Content, CopyState, NodeFrame, VolumeState};

/// The time between two looks at the clock.
const TICK: Duration = Duration::from_millis(50);
/// The same while the volume is [calm](Calm). Each of those ticks has a ping and a report, and a lease lasts for more
/// than two.
const CALM_TICK: Duration = Duration::from_millis(400);
/// The least time between two pings, and between two reports to the managers, ns. Changes are reported at once.
const REPORT_NS: u64 = 180_000_000;
/// For how long a mark that was read lets the volume start from a disk, ns.
const MARK_NS: u64 = 2_000_000_000;

/// A node, its status, and perhaps the history of its copy, with the number of the process that has found it.
pub(super) type Report = (NodeId, Status, Option<(Lineage, u64)>);

/// What a volume's task gets.
pub enum Event {
    /// A message from another node.
    Message(Envelope, Memory),
    /// A client's request.
    Request(Asked),
    /// The storage answers.
    Storage(storage::Event),
    /// The arbiter's register holds this chain.
    Chain(Config),
    /// These nodes shall keep the volume.
    Nodes(Vec<NodeId>),
    /// An attempt to change the catalogue has ended. If the arbiter has answered, this is the chain now.
    Managed(Option<Config>),
    /// Another node's report.
    Status(NodeId, Status),
    /// The same, passed on by a third node.
    Relayed(NodeId, Status),
    /// In this epoch, the chain can begin at this member instead.
    Handover(u64, NodeId),
    /// This node keeps the volume no more.
    End,
}

/// A client's connection, and memory for the answer.
type Asker = (mpsc::UnboundedSender<(Answer, Memory)>, Memory);

/// A client's request, and the way back.
pub struct Asked {
    /// The request.
    pub request: Request,
    /// Where its client runs.
    pub origin: Origin,
    /// The part of a machine log on which a change depends.
    pub log_mark: Option<LogMark>,
    /// Memory for the data of the request, or of its answer.
    pub memory: Memory,
    /// The client's connection.
    pub answers: mpsc::UnboundedSender<(Answer, Memory)>,
}

/// See the module.
pub struct Member {
    number: u64,
    nodes: Vec<NodeId>,
    shared: Arc<Shared>,
    node: Node,
    manager: Manager,
    history: ChainLogger,
    calm: Calm,
    late: LateMembers,
    window: Window,
    /// An attempt to change the catalogue is under way.
    is_managing: bool,
    storage: Arc<StoredVolume>,
    commands: Commands,
    events: mpsc::UnboundedSender<Event>,
    /// The requests without an answer, by client and number.
    asked: BTreeMap<(u64, u64), Asker>,
    /// How many places in the chain this node has taken. A read that began in an earlier one gets no answer: it may
    /// have seen changes that will not be committed.
    places: Arc<AtomicU64>,
    writer: Writer,
    /// The last report, and when it was sent, ns.
    reported: Option<(Status, u64)>,
    /// The reports of the other nodes.
    reports: (mpsc::UnboundedSender<Report>, mpsc::UnboundedReceiver<Report>),
    /// The process of each node that has last told the history of its copy.
    reporters: BTreeMap<NodeId, u64>,
    /// The volume's mark, and when it was read, ns.
    mark: watch::Sender<Option<(Version, u64)>>,
    state: watch::Sender<VolumeState>,
    copy: watch::Sender<CopyState>,
}

impl Member {
    /// This node's part of `volume`, with its data in `storage`, whose events go to `events`.
    pub fn new(
        shared: Arc<Shared>,
        volume: &VolumeRecord,
        storage: Arc<StoredVolume>,
        commands: Commands,
        events: mpsc::UnboundedSender<Event>,
    ) -> Result<Self, StoreError> {
        let now = boot_clock_ns();
        let settings = Settings { ping_ns: REPORT_NS, ..Settings::new(storage.size()? / BLOCK_BYTES) };
        let mut node = Node::new(now, shared.me, settings, storage.contents()?);
        node.keep_lineage(volume.chain.epoch);
        let state = VolumeState { chain: node.config().clone(), status: node.status(now), reads: 0 };
        let mut manager = Manager::on_node(shared.me, now, volume.nodes.clone(), PATIENCE_NS);
        if let Some(mark) =
            shared.forgotten_volumes.lock().unwrap_or_else(PoisonError::into_inner).remove(&volume.number)
        {
            manager.on_gone_back(now, mark);
        }
        let newest = shared.known.newest();
        let name = newest.catalogue.volumes.iter().find(|(_, listed)| listed.number == volume.number);
        let history = ChainLogger::new(name.map_or("", |(name, _)| name), volume.nodes.len(), &volume.chain);
        Ok(Member {
            number: volume.number,
            nodes: volume.nodes.clone(),
            reporters: BTreeMap::from([(shared.me, shared.process)]),
            shared,
            node,
            manager,
            history,
            calm: Calm::default(),
            late: LateMembers::default(),
            window: Window::default(),
            is_managing: false,
            storage,
            commands,
            events,
            asked: BTreeMap::new(),
            places: Arc::default(),
            writer: Writer::default(),
            reported: None,
            reports: mpsc::unbounded_channel(),
            mark: watch::Sender::default(),
            state: watch::Sender::new(state),
            copy: watch::Sender::default(),
        })
    }

    /// The state, for people.
    pub fn state(&self) -> watch::Receiver<VolumeState> {
        self.state.subscribe()
    }

    pub(super) fn copy(&self) -> watch::Receiver<CopyState> {
        self.copy.subscribe()
    }

    pub(super) fn reports(&self) -> mpsc::UnboundedSender<Report> {
        self.reports.0.clone()
    }

    /// Handles events until [`Event::End`].
    pub async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Event>) {
        let mut pulse = Pulse::default();
        self.on_tick();
        loop {
            let period = if self.calm.holds() { CALM_TICK } else { TICK };
            let event = tokio::select! {
                event = inbox.recv() => event,
                Some(report) = self.reports.1.recv() => {
                    self.on_report(report);
                    continue;
                }
                () = pulse.tick(period) => {
                    self.shared.detector().on_tick(boot_clock_ns(), period.as_nanos() as u64);
                    self.on_tick();
                    continue;
                }
            };
            if let Some(event) = &event {
                self.note(event);
            }
            match event {
                Some(Event::Message(envelope, memory)) => self.on(Input::Message(envelope), memory),
                Some(Event::Request(asked)) => self.on_request(asked),
                Some(Event::Storage(event)) => self.on_storage(event),
                Some(Event::Chain(chain)) => self.on(Input::Config(chain), None),
                Some(Event::Nodes(nodes)) => {
                    self.manager.set_nodes(&nodes);
                    (self.history.wanted, self.nodes) = (nodes.len(), nodes);
                }
                Some(Event::Managed(chain)) => {
                    self.is_managing = false;
                    if let Some(chain) = chain {
                        self.history.on_chain(&chain);
                        self.node.on_proposal_answered(chain.epoch);
                        self.on(Input::Config(chain), None);
                    }
                }
                Some(Event::Status(node, status)) => self.on_report((node, status, None)),
                Some(Event::Relayed(node, status)) => self.manager.on_relayed(boot_clock_ns(), node, status),
                Some(Event::Handover(epoch, to)) => {
                    self.node.begin_handover(boot_clock_ns(), epoch, to);
                    self.on(Input::Tick, None);
                }
                Some(Event::End) | None => {
                    self.shared.copy_slots().request(self.number, None);
                    return self.commands.end().await;
                }
            }
            self.propose_handover();
        }
    }

    /// Everything but the routine of a whole chain ends the calm.
    fn note(&mut self, event: &Event) {
        match event {
            Event::Message(Envelope { from, message: Message::Pong { .. }, .. }, _) => {
                let now = boot_clock_ns();
                self.calm.on_pong(now, *from);
                self.shared.detector().on_answer(now, *from);
            }
            Event::Message(
                Envelope { message: Message::Ping { .. } | Message::Ack { .. } | Message::Follow { .. }, .. },
                _,
            ) => {}
            // An idle guest reads the size of its disk now and then.
            Event::Request(Asked { request: Request { wish: Wish::Read { .. }, .. }, .. }) => {}
            // Each change of the catalogue is told to all volumes.
            Event::Chain(chain) if chain.epoch <= self.node.config().epoch => {}
            Event::Nodes(nodes) if *nodes == self.nodes => {}
            // Its content decides.
            Event::Status(..) => {}
            Event::Message(..)
            | Event::Request(_)
            | Event::Storage(_)
            | Event::Chain(_)
            | Event::Nodes(_)
            | Event::Managed(_)
            | Event::Relayed(..)
            | Event::Handover(..)
            | Event::End => self.calm.end(),
        }
    }

    fn on_tick(&mut self) {
        let now = boot_clock_ns();
        self.calm.on_status(now, self.shared.me, &self.node.status(now), self.node.config());
        self.calm.on_tick(now, self.shared.me, &self.nodes, self.node.config());
        let disk_works = self.shared.disk.works();
        let mut spare_room = self.shared.spare_room.borrow().clone();
        spare_room.extend(self.shared.disk.has_spare_room().then_some(self.shared.me));
        self.node.set_disk_works(disk_works);
        self.node.set_shared(self.nodes.len() > 1);
        self.node.set_spare_room(&spare_room);
        self.manager.set_spare_room(&spare_room);
        self.on(Input::Tick, None);
        if disk_works {
            self.report();
        } else {
            let (chain, status) = (self.node.config().clone(), self.node.status(boot_clock_ns()));
            self.state.send_modify(|state| (state.chain, state.status) = (chain, status));
        }
    }

    fn on_storage(&mut self, event: storage::Event) {
        let has_become_full = event == storage::Event::Full(true);
        self.on(Input::Storage(event), None);
        if has_become_full {
            // The head accepts writes until it has the report.
            self.reported = None;
            self.on_tick();
        }
    }

    fn on_report(&mut self, (node, status, lineage): Report) {
        self.calm.on_status(boot_clock_ns(), node, &status, self.node.config());
        if matches!(status.standing, Standing::Entering { .. }) && status.epoch == self.node.config().epoch {
            // It answers pings when its disk has noted the membership. Removing it would only repeat that wait.
            self.shared.detector().on_answer(boot_clock_ns(), node);
        }
        if status.is_full {
            self.node.on_full(node);
        }
        let (lineage, process) = lineage.unzip();
        self.reporters.extend(process.map(|process| (node, process)));
        self.manager.on_report(boot_clock_ns(), node, status.clone(), lineage);
        for other in self.manager.relays(self.node.config(), node) {
            self.send(other, Outgoing::Now(self.frame(Content::Status(node, status.clone()))));
        }
    }

    fn on_request(&mut self, asked: Asked) {
        let Asked { request, origin, log_mark, memory, answers } = asked;
        if let Wish::Change { change: Change::Write { data, .. }, .. } = &request.wish
            && let Some(address) = self.writer.on_write(boot_clock_ns(), origin, data.len() as u64)
        {
            self.follow_writer(address);
        }
        if request.asks_for_chain() {
            self.manager.on_wait(boot_clock_ns());
            self.shared.trials.tell(Judge::on_wait);
        }
        let (for_answer, for_data) = match request.wish {
            Wish::Read { .. } => (memory, None),
            Wish::Change { .. } | Wish::Flush => (None, memory),
        };
        self.asked.insert((request.client, request.id), (answers, for_answer));
        self.node.set_promised(self.shared.keeps_promise(self.number, self.node.config(), &request));
        self.node.set_log_mark(log_mark);
        self.on(Input::Request(request), for_data);
    }

    /// Has the chain begin at this address, if a member is there.
    fn follow_writer(&self, address: IpAddr) {
        let (known, chain, events) = (self.shared.known.clone(), self.node.config().clone(), self.events.clone());
        let Some(to) = writer::better_head(&known.newest().catalogue, &chain, address) else { return };
        tokio::spawn(async move {
            if writer::may_reorder(&known, &chain).await {
                let _ = events.send(Event::Handover(chain.epoch, to));
            }
        });
    }

    fn propose_handover(&mut self) {
        let next = if self.is_managing { None } else { self.node.take_next_chain(boot_clock_ns()) };
        let Some((next, until_ns)) = next else { return };
        let (number, chain) = (self.number, self.node.config().clone());
        self.history.on_proposal(next.clone(), "it begins on the host of its writer".into());
        self.manage(move |catalogue| {
            catalogue.change_chain(number, &chain, if boot_clock_ns() < until_ns { &next } else { &chain }.clone())
        });
    }

    /// Gives the state machine an input, and does what it says. `memory` is for the input's data.
    fn on(&mut self, input: Input, mut memory: Memory) {
        let mut actions = Vec::new();
        self.node.on(boot_clock_ns(), input, &mut actions);
        self.history.on_chain(self.node.config());
        let last_command = actions.iter().rposition(|action| matches!(action, Action::Store(_)));
        if last_command.is_some() {
            self.shared.disk.note_use();
        }
        for (index, action) in actions.into_iter().enumerate() {
            match action {
                Action::Send(to, envelope) => self.send(to, Outgoing::Now(self.frame(Content::Chain(envelope)))),
                Action::Store(command) => {
                    if matches!(command, Command::Enter { .. }) {
                        self.places.fetch_add(1, SeqCst);
                    }
                    let memory = if Some(index) == last_command { memory.take() } else { None };
                    self.commands.give(command, memory);
                }
                Action::Reply { client, id, reply } => self.answer(client, id, Answered::Reply(reply)),
                Action::Read { client, id, at: LogMark::QUESTION, length: 0, .. } => {
                    self.answer(client, id, Answered::Data(LogMark::encode(self.node.log_mark())));
                }
                Action::Read { client, id, at, length, view } => self.read(client, id, (at, length), view),
                Action::Fetch { to, epoch, snapshot, blocks } => {
                    self.send_later(to, epoch, move |storage| {
                        let unwritten = |first| storage.unwritten(first, View::Newest);
                        pieces::fetch(snapshot, blocks.start, storage.versions(blocks)?, unwritten)
                    });
                }
                Action::Copy { to, epoch, snapshot, first, versions } => {
                    let asked = first..first.saturating_add(versions.len() as u64);
                    let window = self.window.on_fetch(boot_clock_ns(), asked);
                    self.send_later(to, epoch, move |storage| {
                        let view = snapshot.map_or(View::Newest, View::Snapshot);
                        let differing = |first, versions: &[_]| storage.differing(first, versions, view);
                        let unwritten = |first| storage.unwritten(first, view);
                        pieces::piece(window, snapshot, first, versions, differing, unwritten)
                    });
                }
            }
        }
    }

    fn frame(&self, content: Content) -> ExtendedFrame {
        (NodeFrame { volume: self.number, content }, self.shared.disk.has_spare_room(), self.shared.store.room(), None)
    }

    fn send(&self, to: NodeId, frame: Outgoing<ExtendedFrame>) {
        if let Some(peer) = self.shared.links().get(&to) {
            peer.link.send(frame);
        }
    }

    /// Sends what the storage says when the message's turn has come. Then it has every record that was sent before.
    fn send_later(
        &self,
        to: NodeId,
        epoch: u64,
        look: impl FnOnce(&StoredVolume) -> Result<Message, StoreError> + Send + 'static,
    ) {
        let (done, storage, from, volume) = (self.commands.done(), self.storage.clone(), self.shared.me, self.number);
        let (has_spare_room, store) = (self.shared.disk.has_spare_room(), self.shared.store.clone());
        let frame = async move {
            if !done.await {
                return None;
            }
            match spawn_blocking(move || look(&storage)).await.ok()? {
                Ok(message) => Some((
                    NodeFrame { volume, content: Content::Chain(Envelope { from, epoch, message }) },
                    has_spare_room,
                    store.room(),
                    None,
                )),
                Err(error) => {
                    tracing::error!(error = &error as &dyn std::error::Error, "blocks cannot be copied");
                    None
                }
            }
        };
        self.send(to, Outgoing::Later(Box::pin(frame)));
    }

    fn answer(&mut self, client: u64, id: u64, result: Answered) {
        if let Some((answers, memory)) = self.asked.remove(&(client, id)) {
            // Without a receiver, the connection is gone.
            let _ = answers.send((Answer { id, result }, memory));
        }
    }

    fn read(&mut self, client: u64, id: u64, (at, length): (u64, u32), view: View) {
        let Some((answers, memory)) = self.asked.remove(&(client, id)) else { return };
        self.state.send_modify(|state| state.reads += 1);
        let (done, storage, places) = (self.commands.done(), self.storage.clone(), self.places.clone());
        let (place, node) = (places.load(SeqCst), self.shared.me);
        tokio::spawn(async move {
            if !done.await {
                return;
            }
            let read = move || match extents::is_question(at, length) {
                true => storage.allocation(at / BLOCK_BYTES, view).map(extents::encode),
                false => storage.read(at, length, view),
            };
            match spawn_blocking(read).await {
                Ok(Ok(_)) if places.load(SeqCst) != place => {}
                Ok(Ok(data)) => drop(answers.send((Answer { id, result: Answered::Data(data) }, memory))),
                Ok(Err(error)) => {
                    tracing::error!(error = &error as &dyn std::error::Error, "a read has failed");
                    // Other errors pass, or end this node. The client asks again.
                    if let StoreError::Corrupt(block) = error {
                        let reply = Reply::Refused(Refusal::Unreadable { node, reason: block.to_string() });
                        drop(answers.send((Answer { id, result: Answered::Reply(reply) }, memory)));
                    }
                }
                Err(_) => {}
            }
        });
    }

    /// Tells the managers of all nodes how this one is, and lets its own manager work.
    fn report(&mut self) {
        let now = boot_clock_ns();
        let chain = self.node.config().clone();
        let mut status = self.node.status(now);
        self.retain_suspects(now, &mut status.silent);
        let lineage = self.manager.needs_lineage(&chain, &status).then(|| self.node.lineage());
        self.learn_from_arbiter();
        let status = self.manager.report(now, &chain, status, lineage.clone());
        let has_slot = self.shared.copy_slots().request(self.number, self.manager.copy_need(now, &chain));
        self.manager.set_copy_slot(has_slot);
        let is_known = self.reported.as_ref().is_some_and(|(old, at)| {
            (old.epoch, old.standing, &old.silent) == (status.epoch, status.standing, &status.silent)
                && now < at + REPORT_NS
        });
        if !is_known {
            for node in self.nodes.iter().filter(|node| **node != self.shared.me) {
                let (frame, has_spare_room, room, _) = self.frame(Content::Status(self.shared.me, status.clone()));
                self.send(*node, Outgoing::Now((frame, has_spare_room, room, lineage.clone())));
            }
            self.reported = Some((status.clone(), now));
            let status = Status { epoch: chain.epoch, ..status };
            self.state.send_modify(|state| (state.chain, state.status) = (chain.clone(), status));
        }
        self.judge_copy(now, &chain, lineage);
        if self.is_managing {
            return;
        }
        let number = self.number;
        if let Some(proposal) = self.manager.decide(now, &chain) {
            let has_mark = self.mark.borrow().is_some_and(|(_, read_at)| now < read_at + MARK_NS);
            if matches!(proposal.reason, Reason::Recovered(_)) && !has_mark {
                return self.read_mark();
            }
            let next = proposal.config.clone();
            let reporter = |node| (node, self.reporters.get(&node).copied());
            let reporters = Vec::from_iter(proposal.equal_copies().into_iter().map(reporter));
            // A node with a sick link may not have been able to read what the others think of it.
            let opinions = matches!(proposal.reason, Reason::Joins(_))
                .then(|| self.shared.known.newest().catalogue.opinions.clone());
            self.history.on_proposal(proposal.config, self.manager.explain(&proposal.reason));
            self.manage(move |catalogue| {
                let process = |node| catalogue.nodes.get(node).map(|record| record.process);
                let still_holds = reporters.iter().all(|(node, reporter)| process(node) == *reporter)
                    && opinions.as_ref().is_none_or(|known| *known == catalogue.opinions);
                catalogue.change_chain(number, &chain, if still_holds { &next } else { &chain }.clone())
            });
        } else if let Some(snapshots) = self.unlisted_snapshots() {
            self.manage(move |catalogue| catalogue.list_snapshots(number, &chain, &snapshots));
        }
    }

    /// Keeps those of the members with late pings that the node's failure detector suspects.
    fn retain_suspects(&mut self, now: u64, silent: &mut Vec<NodeId>) {
        // A node that has withdrawn from this volume still answers for others.
        let has_withdrawn = |node: &mut NodeId| {
            self.shared.known.newest().catalogue.withdrawals(*node).any(|volume| volume == self.number)
        };
        let withdrawn = Vec::from_iter(silent.extract_if(.., has_withdrawn));
        let mut detector = self.shared.detector();
        // A ping cannot pass a record that is partly sent, and a share of a slow link may need seconds for one.
        silent.iter().for_each(|node| detector.on_answer(self.shared.progress_ns(*node), *node));
        detector.retain_suspects(silent, &mut self.late);
        silent.extend(withdrawn);
        self.manager.set_starved(detector.is_starved(now));
    }

    /// Tells the manager the volume's mark, what an operator has chosen, and what is slow.
    fn learn_from_arbiter(&mut self) {
        self.mark.borrow().inspect(|(mark, _)| self.manager.set_mark(*mark));
        let catalogue = &self.shared.known.newest().catalogue;
        catalogue.choice(self.number).inspect(|choice| self.manager.set_choice(choice));
        self.manager.set_culprits(catalogue.opinions.culprits(), self.writer.is_on_this_host());
    }

    fn read_mark(&mut self) {
        self.is_managing = true;
        let (events, shared, mark, number) = (self.events.clone(), self.shared.clone(), self.mark.clone(), self.number);
        tokio::spawn(async move {
            if let Some(marks) = shared.proposals.marks().await {
                mark.send_replace(Some((marks.get(&number).copied().unwrap_or_default(), boot_clock_ns())));
            }
            let _ = events.send(Event::Managed(None));
        });
    }

    /// Publishes what the manager thinks of this node's copy, and has it deleted if it cannot be brought up to date.
    fn judge_copy(&mut self, now: u64, chain: &Config, lineage: Option<Lineage>) {
        let doubt = self.manager.doubt(now, chain);
        self.history.on_doubt(doubt);
        self.copy.send_replace(CopyState { lineage, doubt, confirmed: self.node.confirmed() });
        if self.manager.verdict(chain) == Some(Verdict::Discard)
            && self.shared.discarded.send_if_modified(|numbers| numbers.insert(self.number))
        {
            self.history.on_discard();
        }
    }

    /// The snapshots of the volume, if this node is its head, and the catalogue has others.
    fn unlisted_snapshots(&self) -> Option<Snapshots> {
        let snapshots = self.node.snapshots()?;
        let newest = self.shared.known.newest();
        (!newest.catalogue.numbered(self.number)?.lists(snapshots)).then(|| snapshots.clone())
    }

    /// Changes the catalogue. `change` returns the chain that the volume has after that.
    fn manage(&mut self, change: impl FnMut(&mut Catalogue) -> Result<Config, CatalogueError> + Send + 'static) {
        self.is_managing = true;
        let (events, shared) = (self.events.clone(), self.shared.clone());
        tokio::spawn(async move {
            let _ = events.send(Event::Managed(shared.proposals.change(change).await));
        });
    }
}
