//! The logs of virtual machines on a storage node: connects the state machine of each log with its files and with the
//! connections of those who use it.
//!
//! Each log has a thread, since it waits for the disk. The same thread serves the log's connections, and a request is
//! read, stored and answered by one task: outputs of a machine wait for it, and to wake others takes longer than the
//! work. If a client does not read its replies, they get lost; the protocol allows that.

use super::files::{self, Flaw, LogFiles, Scrub, copies};
use super::message::{Reply, ReplyBody, Request, RequestBody, RequestError};
use super::node::{Action, Input, Node, Peer, Record};
use super::snapshots::server::SnapshotServer;
use super::snapshots::{Qualifier, SnapshotRequest};
use super::{Addresses, Batch, MESSAGE_BYTES, NodeId, Token};
use crate::chain::storage::Version;
use crate::clock::boot_clock_ns;
use crate::link::{NodeConnection, Outgoing};
use crate::wire::{Caller, FrameError, put, read};
use lockstep_os::maxima::maximum;
use lockstep_transport::Stream;
use lockstep_transport::accept::with_write_timeout;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, split};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking, yield_now};
use tokio::time::{Instant, timeout};

pub use super::files::FilesError;

/// A segment that has reached this length gets no more entries.
const SEGMENT_BYTES: u64 = 64 << 20;
/// Pause before the next step of a log's scrub.
const SCRUB_PAUSE: Duration = Duration::from_secs(1);
/// A pass is followed by a rest of a quarter of the time for which the log has been open, up to this.
const LONGEST_REST: Duration = Duration::from_secs(3600);
/// Pause before a log is opened again. It doubles with each fault of the disk, up to the longest one.
const OPENING_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(64);
/// The most logs of a node.
const LOGS: usize = 4096;
/// The most requests of a connection that share a flush.
const REQUESTS: usize = 32;
/// Replies that may wait for a connection. Those after them get lost.
const REPLIES: usize = 64;
/// The most bytes of entries that wait for connections.
const MEMORY_BYTES: usize = 64 << 20;
/// Replies are sent together up to this many bytes.
const JOINED_BYTES: usize = 256 << 10;

/// Why a connection has ended.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The connection has failed, or the client has sent something else than a request.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The client has sent a request that no writer sends.
    #[error("a request is not valid")]
    Request(#[from] RequestError),
    /// The client wants another node, which had this address.
    #[error("node {0:?} is not here any more")]
    Another(NodeId),
    /// The log was deleted.
    #[error("log {0:016x} was deleted")]
    Deleted(u64),
    /// The node has no room for this log.
    #[error("there are {LOGS} logs already")]
    TooMany,
    /// The thread of the log cannot be started.
    #[error("cannot start the thread of a log")]
    Thread(#[source] io::Error),
    /// The files of the log cannot be used. The node has reported why.
    #[error("log {0} cannot be used")]
    Unusable(u64),
}

/// A part of the memory for messages. It is given back when this is dropped.
type Memory = Option<OwnedSemaphorePermit>;

/// The logs in which a node has not caught up since its disk went back, each with its [fence](Node::go_back).
type Forgotten = Arc<Mutex<BTreeMap<u64, Token>>>;

fn lock(forgotten: &Forgotten) -> MutexGuard<'_, BTreeMap<u64, Token>> {
    forgotten.lock().unwrap_or_else(PoisonError::into_inner)
}

type SharedLog = Arc<Mutex<Result<ServedLog, Closed>>>;

/// Why a log is not served.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Closed {
    /// It is not open yet, or its state did not fit on the disk.
    ForNow,
    /// An operation has failed. The files hold all that was acknowledged.
    Failed,
    /// This copy may lack what was acknowledged. The node needs a new one.
    Left,
    /// The node cannot keep it any more.
    ForGood,
}

/// The thread of a log.
#[derive(Clone)]
struct LogThread {
    /// Only this thread uses it.
    log: SharedLog,
    /// Runs the tasks of this thread.
    runtime: Handle,
    /// Ends it.
    end: mpsc::Sender<()>,
    /// When the last request other than a read has arrived, ns.
    asked_ns: Arc<AtomicU64>,
    /// The number of the newest copy that has been open.
    copy: Arc<AtomicU16>,
}

#[derive(Default)]
struct Numbers {
    open: BTreeMap<u64, LogThread>,
    deleted: BTreeSet<u64>,
}

/// See the module.
pub struct Logs {
    identity: NodeId,
    directory: PathBuf,
    addresses: Addresses,
    numbers: Mutex<Numbers>,
    snapshots: SnapshotServer,
    connections: AtomicU64,
    memory: Arc<Semaphore>,
    opened_ns: u64,
    forgotten: Forgotten,
}

impl Logs {
    /// Keeps logs below `directory`. Nodes that have missed entries are reached at `addresses`.
    pub fn open(directory: &Path, addresses: Addresses) -> Result<Self, FilesError> {
        let identity = files::identity(directory)?;
        let snapshots = SnapshotServer::open(directory, addresses.clone())?;
        let logs = Logs {
            identity,
            directory: directory.to_owned(),
            snapshots,
            addresses,
            numbers: Mutex::default(),
            connections: AtomicU64::new(0),
            memory: Arc::new(Semaphore::new(MEMORY_BYTES)),
            opened_ns: boot_clock_ns(),
            forgotten: Forgotten::default(),
        };
        // These may wait for a new copy, and nobody asks for a log whose machine has ended.
        for (log, _) in files::logs(directory)?.iter().filter(|(_, log)| copies::is_left(log).unwrap_or(false)) {
            if let Err(error) = logs.thread(*log) {
                tracing::warn!(error = &error as &dyn std::error::Error, log, "a log is not opened yet");
            }
        }
        Ok(logs)
    }

    /// The node that this is.
    pub fn identity(&self) -> NodeId {
        self.identity
    }

    /// The logs of which this node has left a copy, each with the identity of its newest one.
    pub(crate) fn new_copies(&self) -> BTreeMap<u64, NodeId> {
        let numbers = self.numbers();
        let copies = numbers.open.iter().map(|(log, thread)| (*log, thread.copy.load(Ordering::Relaxed)));
        copies.filter(|(_, copy)| *copy > 0).map(|(log, copy)| (log, self.identity.of_copy(copy))).collect()
    }

    /// The marks of the open logs, and how far this node has them. This never waits for the disk, so a log that does is
    /// left out.
    pub(crate) fn marks_and_ends(&self) -> (BTreeMap<u64, Version>, BTreeMap<u64, Version>) {
        let (mut marks, mut ends) = (BTreeMap::new(), BTreeMap::new());
        for (number, thread) in &self.numbers().open {
            let Ok(log) = thread.log.try_lock() else { continue };
            let Ok(ServedLog { node, .. }) = &*log else { continue };
            marks.extend(node.mark().map(|mark| (*number, mark)));
            ends.insert(*number, Version { epoch: node.state().fence.epoch, number: node.state().log.end });
        }
        (marks, ends)
    }

    /// The disk has [gone back](Node::go_back) in these logs. Must be called before a connection is served.
    pub(crate) fn set_forgotten(&self, fences: BTreeMap<u64, Token>) {
        *lock(&self.forgotten) = fences;
    }

    /// Whether this is one of those logs, and the node has not caught up in it.
    pub(crate) fn has_forgotten(&self, log: u64) -> bool {
        lock(&self.forgotten).contains_key(&log)
    }

    /// Removes the copies of a log that the one with this identity has replaced.
    pub(crate) async fn remove_old_copies(&self, log: u64, new: NodeId) -> Result<(), FilesError> {
        let Some(copy) = (1..=u16::MAX).find(|copy| self.identity.of_copy(*copy) == new) else { return Ok(()) };
        let directory = self.directory.join(format!("{log:016x}"));
        spawn_blocking(move || copies::remove_before(&directory, copy)).await.expect("removing does not panic")
    }

    /// For how long no writer, recovery or repair has sent this node a request for the log with this number.
    pub fn silence(&self, log: u64) -> Duration {
        let asked_ns = self.numbers().open.get(&log).map_or(0, |thread| thread.asked_ns.load(Ordering::Relaxed));
        Duration::from_nanos(boot_clock_ns().saturating_sub(asked_ns.max(self.opened_ns)))
    }

    /// Serves a connection that wants to use the log with this number on `node`, until it ends. A log that does not
    /// exist is created.
    pub async fn serve(&self, (node, log): (NodeId, u64), stream: BufReader<Stream>) -> Result<(), ServeError> {
        if !node.shares_disk(self.identity) {
            return Err(ServeError::Another(node));
        }
        let LogThread { log: shared, runtime, asked_ns, .. } = self.thread(log)?;
        let peer = Peer(self.connections.fetch_add(1, Ordering::Relaxed));
        // Ends the connection when this call is cancelled.
        let mut connection = JoinSet::new();
        connection.spawn_on(async move { talk(stream, peer, (node, &shared), &asked_ns).await }, &runtime);
        match connection.join_next().await {
            Some(Ok(Err(error))) => Err(error),
            // The thread has ended.
            Some(Ok(Ok(())) | Err(_)) | None => Err(ServeError::Unusable(log)),
        }
    }

    /// Answers a request for snapshots of the machine whose log has this number.
    pub async fn serve_snapshots(
        &self,
        (node, log): (NodeId, u64),
        request: SnapshotRequest,
        reader: impl AsyncRead + Unpin,
        writer: impl AsyncWrite + Unpin,
    ) -> Result<(), ServeError> {
        self.serve_qualified((node, log), (request, None), reader, writer).await
    }

    /// The same for a request that may have a qualifier.
    pub(crate) async fn serve_qualified(
        &self,
        (node, log): (NodeId, u64),
        request: (SnapshotRequest, Option<Qualifier>),
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
    ) -> Result<(), ServeError> {
        if !node.shares_disk(self.identity) {
            return Err(ServeError::Another(node));
        }
        if self.numbers().deleted.contains(&log) {
            return Err(ServeError::Deleted(log));
        }
        Ok(self.snapshots.serve(log, request, &mut reader, &mut writer).await?)
    }

    /// Looks for damage in the snapshots again and again.
    pub(crate) async fn scrub_snapshots(&self) {
        self.snapshots.scrub().await;
    }

    /// Whether the node has no log.
    pub fn is_empty(&self) -> Result<bool, FilesError> {
        Ok(files::logs(&self.directory)?.is_empty())
    }

    /// These logs are deleted, all others are not. Deletes those that are here, with their snapshots.
    pub async fn delete(&self, deleted: BTreeSet<u64>) -> Result<(), FilesError> {
        let ended: Vec<_> = {
            let mut numbers = self.numbers();
            // From now on nobody can open them.
            numbers.deleted.clone_from(&deleted);
            numbers.open.extract_if(.., |log, _| deleted.contains(log)).collect()
        };
        for (_, LogThread { end, .. }) in ended {
            // The thread may have ended before.
            let _ = end.send(()).await;
            end.closed().await;
        }
        let directory = self.directory.clone();
        let remove = move || {
            for (log, path) in files::logs(&directory)?.into_iter().filter(|(log, _)| deleted.contains(log)) {
                tracing::info!("log {log:016x} is deleted");
                fs::remove_dir_all(&path).map_err(FilesError::io("delete", &path))?;
            }
            Ok(())
        };
        spawn_blocking(remove).await.expect("deleting does not panic")
    }

    fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn thread(&self, log: u64) -> Result<LogThread, ServeError> {
        let mut numbers = self.numbers();
        if let Some(thread) = numbers.open.get(&log) {
            return Ok(thread.clone());
        }
        if numbers.deleted.contains(&log) {
            return Err(ServeError::Deleted(log));
        }
        if numbers.open.len() >= LOGS {
            return Err(ServeError::TooMany);
        }
        let (end, ended) = mpsc::channel(1);
        let runtime = Builder::new_current_thread().enable_io().enable_time().build().map_err(ServeError::Thread)?;
        let closed = Arc::new(Mutex::new(Err(Closed::ForNow)));
        let (asked_ns, copy) = Default::default();
        let thread = LogThread { log: closed, runtime: runtime.handle().clone(), end, asked_ns, copy };
        let (directory, addresses) = (self.directory.join(format!("{log:016x}")), self.addresses.clone());
        let (shared, memory) = (thread.log.clone(), self.memory.clone());
        let (identity, opened, forgotten) = (self.identity, thread.copy.clone(), self.forgotten.clone());
        // It stays among the logs if it ends, so nobody opens these files again before the node is started again.
        let work = move || {
            let open = |is_left: &mut bool| {
                let mut copy = copies::newest(&directory)?;
                if *is_left {
                    // The mark may have failed with the flush. Without it, the disk does not work yet.
                    copies::leave(&copies::directory(&directory, copy))?;
                    // The last copy stays left.
                    (copy, *is_left) = (copy.saturating_add(1), false);
                }
                let files = LogFiles::open(&copies::directory(&directory, copy), maximum(SEGMENT_BYTES, 256 << 10))?;
                opened.store(copy, Ordering::Relaxed);
                Ok(ServedLog::new(
                    (identity.of_copy(copy), log),
                    files,
                    addresses.clone(),
                    memory.clone(),
                    forgotten.clone(),
                ))
            };
            runtime.block_on(keep(log, &shared, open, ended));
        };
        std::thread::Builder::new().name("machine log".into()).spawn(work).map_err(ServeError::Thread)?;
        numbers.open.insert(log, thread.clone());
        Ok(thread)
    }
}

/// What an error means for a log.
fn close(log: u64, error: &FilesError) -> Closed {
    if matches!(error, FilesError::Full(_)) {
        // The node says once that its disk is full. This is repeated until there is room.
        tracing::debug!(error = error as &dyn std::error::Error, log, "a log waits for room");
        return Closed::ForNow;
    }
    let (closed, consequence) = match error {
        FilesError::Damaged { flaw: Flaw::Version(_), .. } => (Closed::ForGood, "this node cannot keep a log"),
        FilesError::Left(_) | FilesError::Damaged { .. } => (Closed::Left, "this node needs a new copy of a log"),
        FilesError::Io { .. } | FilesError::Full(_) => (Closed::Failed, "a log is closed until its disk works"),
    };
    tracing::error!(error = error as &dyn std::error::Error, log, "{consequence}");
    closed
}

/// Works with a log. An error closes it, with its connections. So does a panic, which may have left it half changed.
fn with<T>(log: &SharedLog, work: impl FnOnce(&mut ServedLog) -> Result<T, FilesError>) -> Option<T> {
    let mut held = log.lock().ok()?;
    let log = held.as_mut().ok()?;
    match work(log) {
        Ok(done) => Some(done),
        Err(error) => {
            *held = Err(close(log.number, &error));
            None
        }
    }
}

/// Opens a log, again whenever it was closed, and looks for damage in it. `open` gets a flag that is set until it has
/// left the newest copy. Returns when the log is to end, or cannot be used any more.
async fn keep(
    number: u64,
    log: &SharedLog,
    open: impl Fn(&mut bool) -> Result<ServedLog, FilesError>,
    mut ended: mpsc::Receiver<()>,
) {
    let mut goes_on = async |pause| timeout(pause, ended.recv()).await.is_err();
    let (mut is_left, mut after_fault) = (false, OPENING_PAUSE);
    loop {
        *log.lock().expect("a panic ends this loop") = open(&mut is_left).map_err(|error| close(number, &error));
        let opened_at = Instant::now();
        let mut rests_until = opened_at;
        while let Some(mut served) = with(log, |log| Ok(log.is_served.subscribe())) {
            if rests_until <= Instant::now() && !scrub(log).await {
                rests_until = Instant::now() + LONGEST_REST.min(opened_at.elapsed() / 4);
            }
            tokio::select! {
                goes_on = goes_on(SCRUB_PAUSE.max(rests_until - Instant::now())) => if !goes_on {
                    return;
                },
                _ = served.changed() => {}
            }
        }
        if opened_at.elapsed() > LONGEST_PAUSE {
            after_fault = OPENING_PAUSE;
        }
        let closed = log.lock().ok().and_then(|log| log.as_ref().err().copied());
        is_left |= closed == Some(Closed::Left);
        let pause = match closed {
            Some(Closed::ForNow) => OPENING_PAUSE,
            Some(Closed::Failed | Closed::Left) => {
                let next = LONGEST_PAUSE.min(2 * after_fault);
                std::mem::replace(&mut after_fault, next)
            }
            Some(Closed::ForGood) | None => return,
        };
        if !goes_on(pause).await {
            return;
        }
    }
}

/// Does the next step of a scrub. `false`: that has ended a pass.
async fn scrub(log: &SharedLog) -> bool {
    let next = |log: &mut ServedLog| {
        let last = log.scrub.take();
        Ok(log.files.continue_scrub(last).map(|step| (step, log.number)))
    };
    let Some(Some((mut step, number))) = with(log, next) else { return false };
    let read = move || {
        if let Err(error) = step.step() {
            tracing::error!(error = &error as &dyn std::error::Error, log = number, "cannot read entries");
        }
        step
    };
    let done = spawn_blocking(read).await.ok();
    let settle = |log: &mut ServedLog| {
        log.scrub = log.files.continue_scrub(done);
        log.report_damage().map(|()| log.scrub.is_some())
    };
    with(log, settle) == Some(true)
}

/// Serves a connection until it fails, or the log cannot be used any more. This blocks the thread while the disk works.
async fn talk(
    mut stream: BufReader<Stream>,
    peer: Peer,
    (node, log): (NodeId, &SharedLog),
    asked_ns: &AtomicU64,
) -> Result<(), ServeError> {
    stream.get_mut().move_to_this_runtime().map_err(FrameError::from)?;
    let (mut reader, writer) = split(stream);
    let (replies, ready) = mpsc::channel(REPLIES);
    let note = |request: &Request| {
        if !matches!(request.body, RequestBody::Read { .. }) {
            asked_ns.store(boot_clock_ns(), Ordering::Relaxed);
        }
    };
    let accept = |log: &mut ServedLog| Ok((log.identity == node).then(|| log.connect(peer, replies)));
    if with(log, accept).flatten().is_none() {
        // A log whose writer asks in vain still has one.
        note(&read(&mut reader).await?.0);
        return Ok(());
    }
    let reading = async {
        let mut unflushed = 0;
        loop {
            let mut next = pin!(read::<Request>(&mut reader));
            // One flush is enough for all requests that have arrived. But it must not wait until there are none.
            let arrived = if unflushed < REQUESTS { now(next.as_mut()).await } else { None };
            let (request, _) = match arrived {
                Some(request) => request?,
                None => {
                    if with(log, ServedLog::flush).is_none() {
                        return Ok(());
                    }
                    if unflushed >= REQUESTS {
                        // A client that never pauses gets its replies, too.
                        yield_now().await;
                    }
                    unflushed = 0;
                    next.await?
                }
            };
            request.check()?;
            note(&request);
            unflushed += 1;
            // A log that was opened again has none of its old connections, and may be another copy.
            let handle = |log: &mut ServedLog| {
                let is_connected = log.connections.contains_key(&peer);
                is_connected.then(|| log.on(Input::Received { from: peer, request })).transpose()
            };
            if with(log, handle).flatten().is_none() {
                return Ok(());
            }
        }
    };
    let ended = tokio::select! {
        // A reply is ready when this waits for the next request.
        biased;
        ended = reading => ended,
        ended = write_replies(ready, writer) => ended,
    };
    with(log, |log| {
        log.connections.remove(&peer);
        log.flush()
    });
    ended
}

/// The result of a future, if it has one now.
async fn now<T>(mut future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

async fn write_replies(mut ready: mpsc::Receiver<(Reply, Memory)>, writer: impl AsyncWrite) -> Result<(), ServeError> {
    let mut writer = with_write_timeout(writer);
    let mut buffer = Vec::new();
    // The memory of replies that are in the buffer.
    let mut taken = Vec::new();
    while let Some((reply, memory)) = ready.recv().await {
        put(&mut buffer, &reply);
        taken.push(memory);
        if buffer.len() < JOINED_BYTES && !ready.is_empty() {
            continue;
        }
        writer.write_all(&buffer).await.map_err(FrameError::from)?;
        buffer.clear();
        taken.clear();
    }
    Ok(())
}

/// What the thread of a log has.
struct ServedLog {
    /// That of this copy.
    identity: NodeId,
    number: u64,
    node: Node,
    files: LogFiles,
    /// Records that are stable.
    flushed: u64,
    /// `None`: no pass is under way.
    scrub: Option<Scrub>,
    /// The node knows that this entry is damaged.
    damaged: Option<u64>,
    connections: BTreeMap<Peer, mpsc::Sender<(Reply, Memory)>>,
    memory: Arc<Semaphore>,
    /// To nodes that have missed entries.
    links: BTreeMap<NodeId, NodeConnection<Request>>,
    addresses: Addresses,
    /// Its receivers learn that the log was closed.
    is_served: watch::Sender<()>,
    forgotten: Forgotten,
}

impl ServedLog {
    fn new(
        (identity, number): (NodeId, u64),
        files: LogFiles,
        addresses: Addresses,
        memory: Arc<Semaphore>,
        forgotten: Forgotten,
    ) -> Self {
        ServedLog {
            identity,
            number,
            node: Node::new(files.state().clone()),
            files,
            flushed: 0,
            scrub: None,
            damaged: None,
            connections: BTreeMap::new(),
            memory,
            links: BTreeMap::new(),
            addresses,
            is_served: watch::Sender::default(),
            forgotten,
        }
    }

    fn connect(&mut self, peer: Peer, replies: mpsc::Sender<(Reply, Memory)>) {
        // The log may have been opened before the node knew this.
        if let Some(fence) = lock(&self.forgotten).get(&self.number) {
            self.node.go_back(*fence);
        }
        self.connections.insert(peer, replies);
    }

    /// Handles an event. What it writes is stable after the next [`flush`](Self::flush).
    fn on(&mut self, input: Input) -> Result<(), FilesError> {
        self.tell(input)?;
        self.report_damage()
    }

    fn report_damage(&mut self) -> Result<(), FilesError> {
        let damaged = self.files.damaged();
        if std::mem::replace(&mut self.damaged, damaged) != damaged
            && let Some(entry) = damaged
        {
            self.tell(Input::Damaged { entry })?;
        }
        Ok(())
    }

    /// Makes stable what was written, and has it answered. This thread does it itself, because handing it to another
    /// one and back was not faster.
    fn flush(&mut self) -> Result<(), FilesError> {
        while self.files.records() > self.flushed {
            self.flushed = self.files.flush()?;
            self.tell(Input::Stable { records: self.flushed })?;
        }
        Ok(())
    }

    /// Gives the state machine an input, and does what it says.
    fn tell(&mut self, input: Input) -> Result<(), FilesError> {
        let mut next = Some(input);
        while let Some(input) = next.take() {
            let mut actions = Vec::new();
            let had_gap = self.node.has_gap();
            self.node.on(input, &mut actions);
            if had_gap && !self.node.has_gap() {
                lock(&self.forgotten).remove(&self.number);
            }
            let mut actions = actions.into_iter().peekable();
            while let Some(action) = actions.next() {
                match action {
                    // They follow others that did not fit.
                    Action::Write(Record::Entries(_)) if next.is_some() => {}
                    Action::Write(record @ Record::Entries(_)) => {
                        let (mut records, has_entries) =
                            (vec![record], |it: &_| matches!(it, Action::Write(Record::Entries(_))));
                        while let Some(Action::Write(record)) = actions.next_if(has_entries) {
                            records.push(record);
                        }
                        match self.files.write_entries(&records) {
                            Err(FilesError::Full(_)) => {
                                let (records, end) = (self.files.records(), self.files.state().log.end);
                                next = Some(Input::Full { records, end });
                            }
                            written => written?,
                        }
                    }
                    Action::Write(record) => self.files.write(&record)?,
                    Action::Repair(batch) => {
                        self.files.repair(&batch)?;
                        tracing::warn!(log = self.number, entry = batch.first, "a damaged entry was repaired");
                    }
                    Action::Reply { to, reply } => self.reply(to, reply, None),
                    Action::Copy { to, first, mut request } => {
                        if let RequestBody::Append { batches, .. } = &mut request.body
                            && let Some(found) = self.read(first, u64::MAX)
                        {
                            *batches = found;
                            self.send(to, request);
                        }
                    }
                    Action::Serve { to, first, below, mut reply } => {
                        if let ReplyBody::Entries { batches, .. } = &mut reply.body
                            && let Some(found) = self.read(first, below)
                        {
                            let bytes = found.iter().map(|batch| batch.bytes.len()).sum::<usize>() as u32;
                            *batches = found;
                            // If clients do not take what they have asked for, others ask again later.
                            if let Ok(memory) = self.memory.clone().try_acquire_many_owned(bytes) {
                                self.reply(to, reply, Some(memory));
                            }
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Entries for others. If they are damaged here, another node has them.
    fn read(&mut self, first: u64, below: u64) -> Option<Vec<Batch>> {
        let read = self.files.read(first, below, MESSAGE_BYTES);
        let log = self.number;
        read.inspect_err(|error| tracing::error!(error = error as &dyn std::error::Error, log, "cannot read entries"))
            .ok()
    }

    fn reply(&self, to: Peer, reply: Reply, memory: Memory) {
        if let Some(replies) = self.connections.get(&to) {
            // A client that does not read its replies asks again.
            let _ = replies.try_send((reply, memory));
        }
    }

    fn send(&mut self, to: NodeId, request: Request) {
        let (log, addresses) = (self.number, &self.addresses);
        let link = self.links.entry(to).or_insert_with(|| {
            let addresses = addresses.clone();
            // The other node replies to the writer.
            NodeConnection::new(move || addresses(to), move |_| Caller::MachineLog { node: to, log }, |_: Reply| {})
        });
        link.send(Outgoing::Now(request));
    }
}
