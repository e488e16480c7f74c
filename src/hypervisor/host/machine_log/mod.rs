//! The machine log of a virtual machine, as the host that runs it uses it (`docs/internals/machine-log.md`).
//!
//! A primary appends its entries, and outputs wait until their entries are durable. A host that takes the machine over
//! first recovers the log, with the entries that it lacks. If it has no machine at all, because all hosts were lost, it
//! also gets the newest snapshot.

mod cut;
pub(super) mod earlier;
mod early_packets;
mod error;
mod floor;
mod growth;
mod pace;
mod recent;
mod recovery;
pub mod replayer;
mod resolver;
pub(super) mod snapshots;
pub mod stream;
mod volume_snapshots;

use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::catalogue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_machine::log::entry::WriterId;
use lockstep_machine::log::file::LogWriter;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_os::task;
use lockstep_replication::ReleaseOn;
use lockstep_replication::dependencies::Fate;
use lockstep_store::catalogue::Known;
use lockstep_store::machine_log::Batch;
use lockstep_store::machine_log::client::{Fenced, LogAccess, LogState, MachineLog, Progress};
use lockstep_store::machine_log::configuration::Replicas;
use lockstep_store::machine_log::relay::Relay;
use lockstep_store::machine_log::snapshots::SnapshotRecord;
use lockstep_store::machine_log::upkeep::Upkeep;
use lockstep_store::machine_log::writer::{NodeProgress, Settings};
use tempfile::NamedTempFile;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use crate::disk::port::DiskPort;
use crate::net::early::Early;
use crate::net::port::Port;
use crate::status::{LogNodePart, LogNodeStatus, LogStatus};

pub use error::MachineLogError;
pub use lockstep_store::machine_log::catalogue::NewLog;

/// News for the driver of a host.
pub enum News {
    /// More entries are durable, or this host must wait or stop.
    Progress(Progress),
    /// The snapshot from which to make the machine, and the position of its entry in the first batch.
    Snapshot(NamedTempFile, SnapshotRecord),
    /// Entries that this host lacks.
    Entries(Batch),
    /// The fate of a dependency in the recovered log, for which the driver has asked. `None`: only a pin can decide.
    Decided(WriterId, Option<Fate>),
    /// This host is the writer, and has all entries.
    Ready(MachineLog),
    /// Another host has won this generation.
    Fenced(Fenced),
    /// The log cannot be used.
    Failed(MachineLogError),
}

/// The time between two looks at the catalogue, which has the addresses of the nodes.
const CATALOGUE_PAUSE: Duration = Duration::from_secs(5);
/// Pause before the arbiter and the nodes are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long the last outputs of a guest that has ended may wait for the storage nodes.
const DURABLE_PATIENCE: Duration = Duration::from_secs(30);
/// How long the end of a machine may wait until the catalogue has noted it.
const END_PATIENCE: Duration = Duration::from_secs(2);
/// Steps that wait for the driver.
const STEPS: usize = 16;

/// Entries that nobody waits for are sent to the nodes with the next one that somebody does, or after this time. On
/// their own they cost each node a flush, also while the guest is idle.
const SEND_PAUSE: Duration = Duration::from_secs(2);
/// The same, from this many bytes on.
const SEND_BYTES: usize = 64 << 10;
/// Fewer bytes than this, which is all that an idle guest logs, wait longer.
const IDLE_BYTES: usize = 16 << 10;
const IDLE_SEND_PAUSE: Duration = Duration::from_secs(30);

/// The machine log of one host.
pub struct HostLog {
    vm: String,
    release_on: ReleaseOn,
    catalogue: Arc<Catalogue>,
    disk: Option<Arc<DiskPort>>,
    log: Option<MachineLog>,
    progress: Option<watch::Receiver<Progress>>,
    /// The progress that the driver was last told. The writer's task may be further.
    reported: Progress,
    state: Option<watch::Receiver<LogState>>,
    steps: Option<mpsc::Receiver<News>>,
    /// They end with this.
    tasks: JoinSet<()>,
    recent: recent::Recent,
    /// Bytes of those entries that the nodes were not sent.
    unsent_bytes: usize,
    sent_at: Instant,
    recovery: watch::Sender<recovery::Recovery>,
    /// When the last recovery began, until somebody has asked how long it took.
    recovering_since: Option<Instant>,
    cut: watch::Sender<cut::Findings>,
    relay: Relay,
    early: Arc<Early>,
    neighbours: early_packets::Neighbours,
}

impl HostLog {
    /// The log of the machine `vm`, whose pair has this `timeout`. The arbiter says which nodes keep it.
    pub fn new(
        vm: &str,
        release_on: ReleaseOn,
        arbiter: ArbiterUri,
        disk: Option<Arc<DiskPort>>,
        early: Arc<Early>,
        timeout: Duration,
    ) -> Self {
        let catalogue = Arc::new(Catalogue { arbiter, known: OnceCell::new() });
        let mut tasks = JoinSet::new();
        let follows = catalogue.clone();
        tasks.spawn(task::any(async move {
            if let Ok(known) = persist(|| follows.get()).await {
                known.follow(CATALOGUE_PAUSE).await;
            }
        }));
        let (is_full, deciding_since) = Default::default();
        let resolver =
            resolver::Resolver { catalogue: catalogue.clone(), vm: vm.into(), timeout, is_full, deciding_since };
        let neighbours = early_packets::Neighbours::start(resolver, early.clone());
        let (log, progress, reported, state, steps, recent) = Default::default();
        HostLog {
            vm: vm.into(),
            release_on,
            catalogue,
            disk,
            log,
            progress,
            reported,
            state,
            steps,
            tasks,
            recent,
            unsent_bytes: 0,
            sent_at: Instant::now(),
            recovery: watch::Sender::default(),
            recovering_since: None,
            cut: watch::Sender::default(),
            relay: Relay::default(),
            early,
            neighbours,
        }
    }

    /// What outputs wait for.
    pub fn release_on(&self) -> ReleaseOn {
        self.release_on
    }

    fn start<F>(&mut self, work: impl FnOnce(Arc<Catalogue>, String, mpsc::Sender<News>) -> F)
    where
        F: Future<Output = Result<(), MachineLogError>> + Send + 'static,
    {
        let (steps, inbox) = mpsc::channel(STEPS);
        let work = work(self.catalogue.clone(), self.vm.clone(), steps.clone());
        self.steps = Some(inbox);
        // A task that has ended keeps its memory until it is joined.
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(task::any(async move {
            if let Err(error) = work.await {
                // The driver has gone if this fails.
                let _ = steps.send(News::Failed(error)).await;
            }
        }));
    }

    /// Begins the log of a machine that is about to boot, for the host that has won `generation`. [`News::Ready`]
    /// follows.
    pub fn begin(&mut self, new: NewLog, boot: Boot, generation: u64, network: Option<Arc<Port>>) {
        self.start(move |catalogue, vm, steps| async move {
            let neighbours = if let Some(port) = network { port.closest_neighbours().await } else { Vec::new() };
            let (catalogue, vm, neighbours) = (&catalogue, &vm, &neighbours);
            let create = persist(move || async move {
                let known = catalogue.get().await?;
                Ok(LogAccess::create(&known, vm, generation, new, neighbours, Settings::default()).await?)
            });
            let log = create.await?;
            let (file, bytes) = spawn_blocking(move || boot_file(&boot)).await.expect("writing does not panic")?;
            let record = SnapshotRecord { entry: 0, batch: 0, skip_bytes: 0, wall_ns: wall_clock_ns(), bytes };
            let (access, path) = (&log, file.path());
            persist(move || async move { Ok(access.store_snapshot(record, path).await?) }).await?;
            let news = log.recover(generation).await.map_or_else(News::Fenced, News::Ready);
            // The driver has gone if this fails.
            let _ = steps.send(news).await;
            Ok(())
        });
    }

    /// This host writes the log from now on. Entries that the nodes lack are appended from those that this host has
    /// received as a backup. Returns the number of the next entry.
    pub fn write(&mut self, log: MachineLog) -> u64 {
        (self.steps, self.relay) = (None, Relay::default());
        self.disk.iter().for_each(|disk| disk.follow_log(&log));
        self.reported = *log.progress().borrow();
        (self.progress, self.state) = (Some(log.progress()), Some(log.state()));
        self.keep(log.upkeep());
        let writer = resolver::writer_of(&log);
        self.log = Some(log);
        self.send();
        let next = self.log.as_ref().map_or(0, MachineLog::next);
        self.early.set_writer(Some((writer, next)));
        self.early.set_durable(self.durable());
        next
    }

    /// Has all entries made safe, because something waits for that.
    pub fn send(&mut self) {
        self.send_own();
        self.early.ask_neighbours();
    }

    /// Sends the nodes all entries that they lack.
    fn send_own(&mut self) {
        (self.unsent_bytes, self.sent_at, self.neighbours.unsent_since) = (0, Instant::now(), None);
        let Some(log) = &mut self.log else { return };
        for Batch { first, count, bytes } in self.recent.starting_at(log.next()) {
            if first == log.next() {
                log.append(count, bytes);
            }
        }
    }

    /// Has old entries dropped and lost nodes replaced, as long as this host writes the log.
    fn keep(&mut self, upkeep: Upkeep) {
        let catalogue = self.catalogue.clone();
        self.tasks.spawn(task::any(async move {
            if let Ok(known) = persist(|| catalogue.get()).await {
                upkeep.run(known).await;
            }
        }));
    }

    /// The machine has ended, if this host writes its log. Another one may use its name.
    pub async fn end(&self) {
        // Another machine may have taken the name, with a log of its own.
        let Some(own) = self.log.as_ref().map(|log| log.configuration().generation) else { return };
        match timeout(END_PATIENCE, self.catalogue.note_end(&self.vm, own)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "cannot note the machine's end at its log");
            }
            Err(_) => tracing::warn!("cannot note the machine's end at its log: no answer from the arbiter"),
        }
    }

    /// The log has these entries now. The host that runs the machine also sends them to the nodes, if something waits
    /// for them, or some time later.
    pub fn append(&mut self, batch: Batch, is_awaited: bool) {
        self.unsent_bytes += batch.bytes.len();
        self.early.set_appended(batch.end());
        self.neighbours.appended = batch.end();
        self.recent.push(batch);
        if is_awaited {
            self.send();
        } else {
            self.send_if_due();
        }
    }

    /// Sends entries that nobody waits for after some time, even if no others follow.
    fn send_if_due(&mut self) {
        let pause = if self.unsent_bytes < IDLE_BYTES { IDLE_SEND_PAUSE } else { SEND_PAUSE };
        let is_old = self.unsent_bytes > 0 && self.sent_at.elapsed() >= pause;
        if self.unsent_bytes >= SEND_BYTES || is_old || self.neighbours.is_flush_due() {
            self.send_own();
        }
    }

    /// Called regularly on the host that runs the machine.
    pub(crate) fn refresh(&mut self) {
        self.send_if_due();
        self.note_room();
    }

    /// Passes entries on to a node, as this backup's primary has ordered.
    pub(super) fn relay(&mut self, order: &[u8]) {
        if let Some(known) = self.catalogue.known.get() {
            self.relay.carry_out(order, self.recent.newest(), known);
        }
    }

    /// This host is not the writer any more.
    pub fn release(&mut self) {
        (self.log, self.progress, self.reported, self.state) = Default::default();
        self.early.set_writer(None);
        self.neighbours.handed_over = self.neighbours.appended;
    }

    /// Waits until the entries below this number are durable, but not for longer than the nodes usually need. `false`:
    /// they are not. A host that does not write the log has nothing to wait for.
    pub(crate) async fn until_durable(&mut self, entries: u64) -> bool {
        self.send();
        let Some(progress) = &mut self.progress else { return true };
        let is_durable = |progress: &Progress| progress.durable.is_some_and(|durable| durable >= entries);
        let is_durable = matches!(timeout(DURABLE_PATIENCE, progress.wait_for(is_durable)).await, Ok(Ok(_)));
        if !is_durable {
            tracing::warn!("too few storage nodes answer: the guest's last outputs are lost");
        }
        is_durable
    }

    /// Whether this host waits for the nodes: to recover the log, or to make entries durable.
    pub fn waits(&self) -> bool {
        self.steps.is_some() || self.log.as_ref().is_some_and(|log| self.durable() < log.next())
    }

    /// The log, if this host writes it.
    pub(super) fn written(&self) -> Option<&MachineLog> {
        self.log.as_ref()
    }

    /// Entries below this number are durable.
    pub fn durable(&self) -> u64 {
        self.progress().durable.unwrap_or(0)
    }

    /// Entries below this number are durable, and so is all that they depend on.
    pub fn safe(&self) -> u64 {
        self.durable().min(self.early.progress().resolved_below)
    }

    /// What the writer has reached. It changes only with [`News`], so that the protocol and the output gates agree.
    /// Otherwise a host could end with outputs that are durable and still held.
    pub fn progress(&self) -> Progress {
        self.reported
    }

    /// How far the nodes are, if this host writes the log.
    pub fn status(&self) -> Option<LogStatus> {
        let state = self.state.as_ref()?.borrow();
        let (known, configuration) = (self.catalogue.known.get()?.newest(), &state.configuration);
        let keeps = |replicas: &Replicas, node| replicas.members().iter().any(|member| member.node == node);
        let node = |progress: &NodeProgress| {
            let found = known.catalogue.nodes.iter().find(|(_, record)| record.log_node.shares_disk(progress.node));
            LogNodeStatus {
                node: found.map(|(number, _)| *number),
                address: found.map(|(_, record)| record.address.clone()),
                is_reachable: !progress.is_unreachable,
                entries: progress.stored,
                is_full: progress.is_full,
                part: match &configuration.next {
                    Some(next) if !keeps(next, progress.node) => LogNodePart::Leaves,
                    Some(_) if !keeps(&configuration.replicas, progress.node) => LogNodePart::Joins,
                    Some(_) | None => LogNodePart::Keeps,
                },
            }
        };
        Some(LogStatus {
            entries: state.end,
            durable_entries: state.durable.unwrap_or(0),
            write_quorum: configuration.replicas.write_quorum(),
            nodes: state.nodes.iter().map(node).collect(),
        })
    }
}

impl Drop for HostLog {
    fn drop(&mut self) {
        self.early.reset();
    }
}

/// The store's catalogue, read when it is needed first.
struct Catalogue {
    arbiter: ArbiterUri,
    known: OnceCell<Known>,
}

impl Catalogue {
    /// Ends the VM's log if it belongs to generation `own`. Returns the generation to which it belongs.
    async fn note_end(&self, vm: &str, own: u64) -> Result<Option<u64>, MachineLogError> {
        let (known, vm) = (self.get().await?, vm.to_owned());
        let change = known.change(move |new| {
            Ok(new.catalogue.logs.get_mut(&vm).map(|log| {
                log.has_ended |= log.configuration.generation == own;
                log.configuration.generation
            }))
        });
        Ok(change.await?)
    }

    async fn get(&self) -> Result<Known, MachineLogError> {
        let read = async {
            let arbiter = self.arbiter.clone();
            let register = spawn_blocking(move || catalogue::open(&arbiter)).await.expect("opening does not panic")?;
            Ok(Known::read(register).await?)
        };
        self.known.get_or_try_init(|| read).await.cloned()
    }
}

/// Repeats `work` while the arbiter or the nodes do not answer. The machine cannot go on without them, and they may come
/// back.
async fn persist<T, F>(work: impl Fn() -> F) -> Result<T, MachineLogError>
where
    F: Future<Output = Result<T, MachineLogError>>,
{
    let mut said = String::new();
    loop {
        let error = match work().await {
            Err(error) if error.is_passing() => error,
            result => return result,
        };
        let text = format!("{:#}", anyhow::Error::new(error));
        if text != said {
            tracing::warn!("the machine waits for its log: {text}");
            said = text;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// An empty file for a snapshot on its way to or from the nodes.
fn snapshot_file() -> std::io::Result<NamedTempFile> {
    let directory = std::env::temp_dir();
    // With the file's random name, each attempt would seem to have a new problem.
    lockstep_image::scratch::create(&directory, ".lockstep-snapshot-").map_err(|error| {
        let text = error.to_string();
        let cause = text.split(" at path ").next().unwrap_or_default();
        std::io::Error::new(error.kind(), format!("cannot create a file in {}: {cause}", directory.display()))
    })
}

/// Writes the snapshot of a machine that has not started.
fn boot_file(boot: &Boot) -> Result<(NamedTempFile, u64), MachineLogError> {
    let file = snapshot_file()?;
    LogWriter::new(file.reopen()?, boot)?.close()?;
    let bytes = file.as_file().metadata()?.len();
    Ok((file, bytes))
}

/// Waits for news of the machine log; forever without one. Cancelling the wait loses nothing.
pub async fn news(log: &mut Option<HostLog>) -> News {
    let Some(log) = log else { return std::future::pending().await };
    let is_deciding = log.neighbours.is_deciding();
    tokio::select! {
        biased;
        news = step(&mut log.steps), if !is_deciding => news,
        progress = changed(&mut log.progress) => {
            log.reported = progress;
            log.early.set_durable(log.durable());
            News::Progress(progress)
        }
        requested = log.early.next_request() => {
            if log.written().is_some_and(|written| written.next() < requested) {
                log.send_own();
            }
            News::Progress(log.reported)
        }
        news = log.neighbours.news() => news,
    }
}

async fn step(steps: &mut Option<mpsc::Receiver<News>>) -> News {
    if let Some(inbox) = steps {
        if let Some(news) = inbox.recv().await {
            return news;
        }
        *steps = None;
    }
    std::future::pending().await
}

async fn changed(progress: &mut Option<watch::Receiver<Progress>>) -> Progress {
    if let Some(progress) = progress
        && progress.changed().await.is_ok()
    {
        return *progress.borrow_and_update();
    }
    // There is no log, or the last news was that another host writes it.
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn host_log() -> HostLog {
        HostLog::new("vm", ReleaseOn::Quorum, "/register".parse().unwrap(), None, Arc::default(), Duration::ZERO)
    }

    #[tokio::test]
    async fn entries_that_nobody_waits_for_are_sent_even_if_no_others_follow() {
        for (bytes, pause) in [(1, IDLE_SEND_PAUSE), (IDLE_BYTES, SEND_PAUSE)] {
            let mut log = host_log();
            log.append(Batch { first: 0, count: 1, bytes: vec![0; bytes].into() }, false);
            log.sent_at = Instant::now();
            log.send_if_due();
            assert_eq!(log.unsent_bytes, bytes);
            log.sent_at -= pause;
            log.send_if_due();
            assert_eq!(log.unsent_bytes, 0);
        }
    }

    #[tokio::test]
    async fn entries_count_as_durable_only_with_the_news_that_releases_their_outputs() {
        let mut log = host_log();
        let (writer, progress) = watch::channel(Progress::default());
        log.progress = Some(progress);
        writer.send_modify(|progress| progress.durable = Some(7));
        assert_eq!(log.durable(), 0);
        let mut log = Some(log);
        assert!(matches!(news(&mut log).await, News::Progress(_)));
        assert_eq!(log.unwrap().durable(), 7);
    }
}
