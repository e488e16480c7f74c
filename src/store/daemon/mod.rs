//! A storage node: keeps its part of the volumes of a store, serves all volumes by NBD, and keeps logs of virtual
//! machines.
//!
//! | module | what it does |
//! | --- | --- |
//! | `disk` | watches whether the disk completes writes, and has room |
//! | `calm` | tells when a volume needs few looks at the clock |
//! | [`member`] | runs one node's part of one volume |
//! | [`commands`] | carries out the commands to a volume's storage |
//! | `damage` | puts damaged files aside, so that the node gets new copies |
//! | `history` | logs the changes of a volume's chain |
//! | `intake` | limits the data that waits for the disk |
//! | `logs` | has machine logs repaired that nobody writes, and removes their old copies and snapshots of volumes |
//! | `marks` | tells the arbiter now and then what is durable |
//! | [`number`] | finds the number of a node that is started without one |
//! | `progress` | finds out whether the disk is an earlier image |
//! | `promises` | promises room to clients whose writes complete early |
//! | `proposals` | writes the changes of all chains to the catalogue, in batches |
//! | `trials` | tries the speed of the other nodes |
//! | [`writer`] | finds out where a volume's writer runs |
//! | [`serve`] | accepts connections of other nodes and of clients |
//! | [`export`] | a volume as NBD clients get it |
//! | [`repair`] | finds damaged blocks, and gets them from other nodes |
//!
//! ```text
//!  nodes, clients ──► serve ──► member (chain::node, chain::manager) ──► commands ──► blocks
//!                                 │ ▲                                                   │
//!  other nodes ◄──── link ◄───────┘ └───────────────────── events ──────────────────────┘
//! ```

mod calm;
pub mod commands;
mod damage;
mod disk;
pub mod export;
mod history;
mod intake;
mod logs;
mod marks;
pub mod member;
pub mod number;
mod progress;
mod promises;
mod proposals;
pub mod repair;
pub mod serve;
mod trials;
pub mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use lockstep_arbiter::SharedValue;
use lockstep_transport::Listener;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::blocks::error::StoreError;
use crate::blocks::open::LOGS;
use crate::blocks::store::{Options, Store};
use crate::catalogue::{CatalogueError, Known, NodeRecord, Numbered, VolumeRecord};
use crate::chain::config::NodeId;
use crate::chain::copy_slots::CopySlots;
use crate::chain::lineage::Lineage;
use crate::chain::liveness::FailureDetector;
use crate::client::LocalNode;
use crate::clock::random;
use crate::link::{NodeConnection, Progress};
use crate::machine_log;
use crate::machine_log::files::FilesError;
use crate::machine_log::server::Logs;
use crate::marks::Marks;
use crate::nbd;
use crate::wire::{Caller, Content, CopyState, NodeFrame, NodeState, VolumeState};
use commands::Commands;
use disk::Disk;
use member::{Asked, Event, Member, Report};
use progress::DiskProgress;

/// The time between two looks at the catalogue.
const CATALOGUE_PAUSE: Duration = Duration::from_millis(500);
/// How long a new NBD client waits for a look at the catalogue. After that, it gets what this node knows.
const CATALOGUE_PATIENCE: Duration = Duration::from_secs(1);
/// The pause after a log could not be deleted.
const DELETION_PAUSE: Duration = Duration::from_secs(10);
/// The most bytes that wait for the disk or for their receiver: of data to be written, of other messages from nodes,
/// and of other requests and answers of clients.
const MEMORY: usize = 64 << 20;

/// A storage node.
pub struct Plan {
    /// Its number.
    pub id: u32,
    /// The directory of its data.
    pub data: PathBuf,
    /// Name of the site where it is.
    pub site: String,
    /// The URL of its archive.
    pub archive: Option<String>,
    /// Where it accepts other nodes and clients, and the address that they use.
    pub listener: (Listener, String),
    /// The same for NBD.
    pub nbd: (TcpListener, String),
    /// The arbiter's register with the store's catalogue.
    pub register: Arc<dyn SharedValue>,
}

/// Why a storage node has ended.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// Its disk cannot be used.
    #[error("the node's data cannot be used")]
    Store(#[from] StoreError),
    /// The same for logs of virtual machines.
    #[error("the logs of virtual machines cannot be used")]
    Logs(#[from] FilesError),
    /// A thread cannot be started.
    #[error("cannot start a thread")]
    Thread(#[from] std::io::Error),
    /// The arbiter cannot be used.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// The arbiter has no catalogue, and this node has volumes or logs.
    #[error(
        "this node has volumes or logs of virtual machines, but the arbiter has no catalogue of them: is its storage \
         mounted, and was it not emptied?"
    )]
    NoCatalogue,
    /// There is another process with this number.
    #[error("another process runs as storage node {0} now")]
    Replaced(NodeId),
    /// Somebody took this node for lost.
    #[error("storage node {0} was removed from the catalogue (lockstep store --remove): start it again to add it")]
    Removed(NodeId),
    /// Another disk has this number now.
    #[error("storage node {0} has another disk now, and the volumes on this one are old: use an empty directory")]
    OtherDisk(NodeId),
}

/// What the tasks of a node share.
pub struct Shared {
    me: NodeId,
    /// See [`NodeRecord::process`].
    process: u64,
    store: Arc<Store>,
    disk: Arc<Disk>,
    logs: Logs,
    /// See [`DiskProgress::forgotten_volumes`]. A volume's task takes its own.
    forgotten_volumes: std::sync::Mutex<Marks>,
    known: Known,
    links: RwLock<BTreeMap<NodeId, Peer>>,
    /// The progress of the connections from other nodes.
    incoming: RwLock<BTreeMap<NodeId, Progress>>,
    /// The other nodes that have said that they have room to spare.
    spare_room: watch::Sender<BTreeSet<NodeId>>,
    promises: std::sync::Mutex<promises::Promises>,
    proposals: proposals::Proposals,
    detector: std::sync::Mutex<FailureDetector>,
    copy_slots: std::sync::Mutex<CopySlots>,
    trials: trials::Trials,
    /// Counts the connections to other nodes.
    connections: Arc<AtomicU64>,
    volumes: RwLock<BTreeMap<u64, Running>>,
    intake: intake::Intake,
    memory_for_nodes: Arc<Semaphore>,
    memory_for_clients: Arc<Semaphore>,
    /// Whoever has this reads the catalogue for a client. So clients cause one read at a time.
    reads_catalogue: Arc<Mutex<()>>,
    failures: mpsc::UnboundedSender<DaemonError>,
    /// See [`NodeState::catalogue`].
    served: watch::Sender<u64>,
    /// The volumes whose copies on this node are to be deleted and made anew.
    discarded: watch::Sender<BTreeSet<u64>>,
}

/// Another node.
struct Peer {
    /// See [`NodeRecord::process`].
    process: u64,
    link: NodeConnection<ExtendedFrame>,
}

/// A frame, whether its sender has room to spare, for which writes it has slots, and with a report its lineage.
type ExtendedFrame = (NodeFrame, bool, crate::blocks::space::Room, Option<Lineage>);

/// Prepares a frame to pass others that wait for a disk or a link. `false`: it must stay behind them.
fn overtake(frame: &mut NodeFrame) -> bool {
    match &mut frame.content {
        Content::Chain(envelope) => envelope.message.overtake(),
        Content::Status(..) => true,
    }
}

/// A volume that this node keeps.
struct Running {
    events: mpsc::UnboundedSender<Event>,
    reports: mpsc::UnboundedSender<Report>,
    state: watch::Receiver<VolumeState>,
    copy: watch::Receiver<CopyState>,
    task: JoinHandle<()>,
}

impl Shared {
    fn links(&self) -> RwLockReadGuard<'_, BTreeMap<NodeId, Peer>> {
        self.links.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn volumes(&self) -> RwLockReadGuard<'_, BTreeMap<u64, Running>> {
        self.volumes.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn detector(&self) -> MutexGuard<'_, FailureDetector> {
        self.detector.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn copy_slots(&self) -> MutexGuard<'_, CopySlots> {
        self.copy_slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a volume's task an event. `false`: this node does not keep the volume.
    fn tell(&self, volume: u64, event: Event) -> bool {
        self.volumes().get(&volume).is_some_and(|running| running.events.send(event).is_ok())
    }

    /// Gives a volume's task the report of another node.
    fn report(&self, volume: u64, report: Report) {
        // A task that has ended needs none.
        self.volumes().get(&volume).inspect(|running| drop(running.reports.send(report)));
    }

    /// Whether a machine has the log with this number. A host that was stopped for long may still write one that was
    /// deleted, and nothing of it may become durable again.
    async fn has_log(&self, log: u64) -> bool {
        let is_known = || self.known.newest().catalogue.log(log).is_ok();
        if is_known() {
            return true;
        }
        // It may have begun a moment ago.
        let _turn = self.reads_catalogue.lock().await;
        is_known() || (self.known.renew().await.is_ok() && is_known())
    }

    /// Waits until this node serves what the arbiter holds now. A volume may have been created, resized or given up by
    /// its virtual machine a moment ago.
    async fn catch_up(self: Arc<Self>) {
        let current = async {
            let (turn, known) = (self.reads_catalogue.clone().lock_owned().await, self.known.clone());
            // The turn lasts as long as the read, even if nobody waits for it any more.
            let _ = spawn_blocking(move || (known.renew_blocking(), drop(turn))).await;
            let number = self.known.newest().number;
            let _ = self.served.subscribe().wait_for(|served| *served >= number).await;
        };
        let _ = timeout(CATALOGUE_PATIENCE, current).await;
    }

    /// The copies that may have to be compared, by volume.
    fn compared_copies(&self) -> BTreeMap<u64, CopyState> {
        let volumes = self.volumes();
        let copies = volumes.iter().map(|(number, running)| (*number, running.copy.borrow().clone()));
        copies.filter(|(_, copy)| copy.lineage.is_some()).collect()
    }

    /// The state of the node, for people. This never waits for the disk.
    fn state(&self) -> NodeState {
        let volumes =
            self.volumes().iter().map(|(number, running)| (*number, running.state.borrow().clone())).collect();
        let (log_node, catalogue) = (self.logs.identity(), *self.served.borrow());
        NodeState { is_full: self.disk.store_is_full(), volumes, log_node, catalogue }
    }
}

/// Runs a storage node until it fails or `stopped` ends. Some of its tasks end with the runtime. `snapshots` makes the
/// snapshots of virtual machines: it gets the catalogue, and the name that their logs have for this node.
pub async fn run<F: Future<Output = ()> + Send + 'static>(
    plan: Plan,
    snapshots: impl FnOnce(Known, machine_log::NodeId) -> F,
    stopped: impl Future<Output = ()>,
) -> Result<(), DaemonError> {
    let (me, process) = (NodeId::from(plan.id), random());
    let options = Options { node: plan.id, identity: random(), ..Options::default() };
    let data = plan.data.join(LOGS);
    let known = Known::read(plan.register).await?;
    let store = damage::open_store(&known, &plan.data, &plan.listener.1, options).await?;
    let addresses = machine_log::catalogue::addresses(&known);
    let watched = store.clone();
    let open = move || Ok::<_, DaemonError>((Logs::open(&data, addresses)?, Disk::open(data, watched)?));
    let (logs, disk) = spawn_blocking(open).await.expect("opening does not panic")?;
    if known.newest().number == 0 && !(store.volumes()?.is_empty() && logs.is_empty()?) {
        return Err(DaemonError::NoCatalogue);
    }
    // Its places in the chains are those of the other disk. This process would take them, with older data.
    let known_as = known.newest().catalogue.nodes.get(&me).map(|record| record.log_node);
    if known_as.is_some_and(|log_node| log_node != logs.identity()) && !store.volumes()?.is_empty() {
        return Err(DaemonError::OtherDisk(me));
    }
    let (address, nbd, log_node) = (plan.listener.1, plan.nbd.1, logs.identity());
    let record = NodeRecord { address, nbd, process, log_node, site: plan.site, archive: plan.archive };
    let kept: Vec<String> = store.volumes()?.into_iter().map(|(name, _)| name).collect();
    let progress = DiskProgress::check(&known, me, plan.data.join(LOGS), &logs).await?;
    let has_gone_back = progress.has_gone_back();
    let enter = known.change(move |new| {
        new.catalogue.nodes.insert(me, record.clone());
        new.catalogue.forget_copies(me, |volume| has_gone_back && progress::has_other_copy(volume, me));
        // A node makes a volume on its disk before it joins the chain. So these places were those of another disk.
        Ok(new.catalogue.forget_copies(me, |volume| !kept.contains(&volume.number.to_string())))
    });
    for (name, chain) in enter.await? {
        match chain.copies() {
            0 => tracing::error!("volume `{name}` has no copy left: node {me} has lost its disk"),
            _ => tracing::warn!(
                epoch = chain.epoch,
                "volume `{name}` has the chain `{chain}`: node {me} has lost its disk"
            ),
        }
    }
    let (failures, mut failed) = mpsc::unbounded_channel();
    let (proposals, proposing) = proposals::Proposals::new(known.clone());
    let shared = Arc::new(Shared {
        me,
        process,
        intake: intake::Intake::new(store.clone()),
        store,
        disk,
        logs,
        forgotten_volumes: progress.forgotten_volumes().into(),
        known: known.clone(),
        links: RwLock::default(),
        spare_room: watch::Sender::default(),
        promises: Default::default(),
        proposals,
        detector: Default::default(),
        copy_slots: Default::default(),
        trials: Default::default(),
        connections: Arc::default(),
        volumes: RwLock::default(),
        memory_for_nodes: Arc::new(Semaphore::new(MEMORY)),
        memory_for_clients: Arc::new(Semaphore::new(MEMORY)),
        reads_catalogue: Arc::default(),
        failures,
        served: watch::Sender::default(),
        discarded: watch::Sender::default(),
        incoming: RwLock::default(),
    });
    let asked = shared.clone();
    let ask = move |volume, request, answers| {
        // The client limits what it has under way. It asks again if this node does not keep the volume.
        asked.tell(
            volume,
            Event::Request(Asked { request, origin: writer::Origin::ThisHost, log_mark: None, memory: None, answers }),
        );
    };
    let local = LocalNode { node: me, ask: Arc::new(ask) };
    let exports = watch::Sender::default();
    let mut tasks = JoinSet::new();
    tasks.spawn(known.clone().follow(CATALOGUE_PAUSE));
    tasks.spawn(proposing);
    tasks.spawn(serve::serve(plan.listener.0, shared.clone(), exports.subscribe()));
    let asked = shared.clone();
    tasks.spawn(nbd::server::serve_after(plan.nbd.0, exports.subscribe(), move || asked.clone().catch_up()));
    tasks.spawn(shared.disk.clone().watch_progress());
    tasks.spawn(shared.disk.clone().watch_space());
    tasks.spawn(damage::clean_up(known.clone(), plan.data, me));
    tasks.spawn(repair::repair(shared.clone()));
    tasks.spawn(shared.clone().delete_logs());
    tasks.spawn(trials::give(shared.clone()));
    tasks.spawn(trials::publish(shared.clone()));
    tasks.spawn(marks::write(shared.clone(), progress));
    tasks.spawn(logs::repair(shared.clone()));
    tasks.spawn(logs::remove_old_copies(shared.clone()));
    tasks.spawn(logs::delete_left_snapshots(shared.clone()));
    tasks.spawn(snapshots(known.clone(), log_node));
    let scrubbed = shared.clone();
    tasks.spawn(async move { scrubbed.logs.scrub_snapshots().await });
    let mut changes = known.changes();
    let exported = watch::Sender::new(known.newest());
    let failure = async {
        let error = tokio::select! {
            error = shared.follow_volumes(exported.subscribe()) => error,
            Some(error) = failed.recv() => error,
        };
        shared.disk.wait_after_failure().await;
        error
    };
    let (mut stopped, mut failure) = (std::pin::pin!(stopped), std::pin::pin!(failure));
    // This loop never waits for the disk: the node serves the copies of other nodes while its own disk hangs.
    loop {
        let newest = changes.borrow_and_update().clone();
        match newest.catalogue.nodes.get(&me) {
            Some(record) if record.process != process => return Err(DaemonError::Replaced(me)),
            Some(_) => {}
            None => return Err(DaemonError::Removed(me)),
        }
        shared.connect(&newest);
        export::renew(&exports, &local, &known, &newest);
        exported.send_replace(newest);
        tokio::select! {
            _ = changes.changed() => {}
            error = &mut failure => return Err(error),
            () = &mut stopped => break,
        }
    }
    shared.end_volumes(|_| false).await;
    // Otherwise, writes that were not flushed would be lost if all nodes are stopped.
    let store = shared.store.clone();
    Ok(spawn_blocking(move || store.flush()).await.expect("a flush does not panic")?)
}

impl Shared {
    /// Deletes the logs of virtual machines that the catalogue says are deleted.
    async fn delete_logs(self: Arc<Self>) {
        let mut changes = self.known.changes();
        loop {
            let deleted = changes.borrow_and_update().catalogue.deleted.iter().copied().collect();
            if let Err(error) = self.logs.delete(deleted).await {
                // A snapshot may have arrived meanwhile.
                tracing::warn!(error = &error as &dyn std::error::Error, "a log is not deleted yet");
                sleep(DELETION_PAUSE).await;
                continue;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn progress_from(&self, node: NodeId) -> Progress {
        self.incoming.write().unwrap_or_else(PoisonError::into_inner).entry(node).or_default().clone()
    }

    /// When bulk data last moved to or from a node, ns.
    fn progress_ns(&self, node: NodeId) -> u64 {
        let sent_ns = self.links().get(&node).map_or(0, |peer| peer.link.progress().last_ns());
        sent_ns.max(self.progress_from(node).last_ns())
    }

    /// Connects to the nodes that are new, or have a new process. The connection to the earlier one may lead to another
    /// node by now, or to a host that is gone.
    fn connect(self: &Arc<Self>, newest: &Numbered) {
        let process = self.process;
        let mut links = self.links.write().unwrap_or_else(PoisonError::into_inner);
        links
            .retain(|node, peer| newest.catalogue.nodes.get(node).is_some_and(|record| record.process == peer.process));
        for (&node, record) in newest.catalogue.nodes.iter().filter(|(node, _)| **node != self.me) {
            links.entry(node).or_insert_with(|| {
                let (me, address, connections) = (self.me, record.address.clone(), self.connections.clone());
                let caller = move |_| Caller::Node { node: me, process, connection: connections.fetch_add(1, SeqCst) };
                let overtake = |(frame, ..): &mut ExtendedFrame| overtake(frame);
                let link =
                    NodeConnection::with_overtaking(move || Some(address.clone()), caller, |(): (), _| (), overtake);
                Peer { process: record.process, link }
            });
        }
    }

    /// Keeps the volumes of each catalogue whose exports are renewed, until the store fails.
    async fn follow_volumes(self: &Arc<Self>, mut exported: watch::Receiver<Arc<Numbered>>) -> DaemonError {
        // The catalogue forgets them when another host takes the volume.
        let (mut withdrawn, mut discarded) = (BTreeSet::new(), self.discarded.subscribe());
        loop {
            let numbers = discarded.borrow_and_update().clone();
            if let Err(error) = self.discard(numbers).await {
                return error;
            }
            let newest = exported.borrow_and_update().clone();
            withdrawn.extend(newest.catalogue.withdrawals(self.me));
            if let Err(error) = self.keep_volumes(&newest, &withdrawn).await {
                return error;
            }
            self.served.send_replace(newest.number);
            let changed = tokio::select! {
                changed = exported.changed() => changed,
                changed = discarded.changed() => changed,
            };
            changed.expect("the senders outlive this call");
        }
    }

    /// Ends the tasks of these volumes, and deletes this node's copies.
    async fn discard(&self, numbers: BTreeSet<u64>) -> Result<(), DaemonError> {
        self.end_volumes(|number| !numbers.contains(&number)).await;
        for number in numbers {
            let store = self.store.clone();
            match spawn_blocking(move || store.delete_volume(&number.to_string())).await.expect("it does not panic") {
                Ok(()) | Err(StoreError::NoVolume(_)) => self.discarded.send_modify(|all| _ = all.remove(&number)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Starts and ends the tasks of volumes, and deletes the data of deleted ones.
    async fn keep_volumes(self: &Arc<Self>, newest: &Numbered, withdrawn: &BTreeSet<u64>) -> Result<(), DaemonError> {
        let own = |volume: &&VolumeRecord| volume.nodes.contains(&self.me) && !withdrawn.contains(&volume.number);
        let wanted: BTreeMap<u64, &VolumeRecord> =
            newest.catalogue.volumes.values().filter(own).map(|volume| (volume.number, volume)).collect();
        for volume in wanted.values() {
            if !self.volumes().contains_key(&volume.number) {
                self.start(volume).await?;
            }
            self.tell(volume.number, Event::Nodes(volume.nodes.clone()));
            self.tell(volume.number, Event::Chain(volume.chain.clone()));
        }
        self.end_volumes(|number| wanted.contains_key(&number)).await;
        promises::lock(&self.promises).retain(|number| wanted.contains_key(&number));
        let (store, deleted) = (self.store.clone(), newest.catalogue.deleted.clone());
        let in_use = wanted.values().filter(|volume| volume.owner.as_ref().is_some_and(|owner| owner.is_live)).count();
        let delete = move || {
            store.reserve_for_promises(in_use as u64 * promises::BYTES_FOR_A_VOLUME)?;
            let is_deleted = |name: &String| name.parse().is_ok_and(|number: u64| deleted.contains(&number));
            let names = store.volumes()?.into_iter().map(|(name, _)| name);
            names.filter(is_deleted).try_for_each(|name| store.delete_volume(&name))
        };
        Ok(spawn_blocking(delete).await.expect("deleting does not panic")?)
    }

    /// Ends the tasks of all volumes but the wanted ones.
    async fn end_volumes(&self, is_wanted: impl Fn(u64) -> bool) {
        let ended: Vec<Running> = {
            let mut volumes = self.volumes.write().unwrap_or_else(PoisonError::into_inner);
            volumes.extract_if(.., |number, _| !is_wanted(*number)).map(|(_, running)| running).collect()
        };
        for Running { events, task, .. } in ended {
            let _ = events.send(Event::End);
            let _ = task.await;
        }
    }

    /// Starts the task of a volume.
    async fn start(self: &Arc<Self>, volume: &VolumeRecord) -> Result<(), DaemonError> {
        let (events, inbox) = mpsc::unbounded_channel();
        let (store, answers) = (self.store.clone(), events.clone());
        let (name, size, epoch) = (volume.number.to_string(), volume.size, volume.chain.epoch);
        let open = move || {
            if !store.volumes()?.iter().any(|(known, _)| *known == name) {
                store.create_volume(&name, size, epoch)?;
            }
            store.volume(&name, move |event| drop(answers.send(Event::Storage(event))))
        };
        let storage = Arc::new(spawn_blocking(open).await.expect("opening does not panic")?);
        let failures = self.failures.clone();
        let commands = Commands::start(storage.clone(), move |error| drop(failures.send(error.into())))?;
        let (shared, record, own_events) = (self.clone(), volume.clone(), events.clone());
        let new = move || Member::new(shared, &record, storage, commands, own_events);
        let member = spawn_blocking(new).await.expect("opening does not panic")?;
        let (state, copy, reports) = (member.state(), member.copy(), member.reports());
        let task = tokio::spawn(member.run(inbox));
        let mut volumes = self.volumes.write().unwrap_or_else(PoisonError::into_inner);
        volumes.insert(volume.number, Running { events, reports, state, copy, task });
        Ok(())
    }
}
