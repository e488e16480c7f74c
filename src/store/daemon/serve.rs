//! Accepts connections of other nodes and of clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lockstep_transport::accept::{Acceptor, with_write_timeout};
use lockstep_transport::features::{Feature, Features};
use lockstep_transport::{Listener, Stream, program_version};
use serde::Serialize;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufReader, copy, split};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::commands::Memory;
use super::export::{self, Export};
use super::member::{Asked, Event};
use super::writer::Origin;
use super::{Shared, intake, overtake, promises, trials};
use crate::blocks::error::StoreError;
use crate::blocks::repair::DamagedBlock;
use crate::blocks::space::Room;
use crate::chain::config::NodeId;
use crate::chain::lineage::{Lineage, LogMark};
use crate::chain::message::{Refusal, Reply, Request, Wish};
use crate::chain::storage::Change;
use crate::link;
use crate::nbd::handshake::Exports;
use crate::wire::{
    ACCEPTED, Answer, Answered, Caller, Content, FrameError, Hello, MAX_DATA, NodeFrame, put, read_with_raw_extension,
};

/// The most connections that are served at a time.
const CONNECTIONS: usize = 1024;
/// The most bytes from one node that wait for memory: twice what the head of a volume leaves uncommitted.
const BACKLOG: usize = 128 << 20;
/// Replies are sent together up to this many bytes.
const JOINED: usize = 256 << 10;

/// The pause before a client learns that its connection cannot be passed on. It would try again at once.
const RELAY_PAUSE: Duration = Duration::from_secs(1);

type Connection = BufReader<Stream>;

/// The newest connection of a node.
struct FromNode {
    process: u64,
    connection: u64,
    task: JoinHandle<()>,
}

/// Accepts connections until it is cancelled.
pub(super) async fn serve(listener: Listener, shared: Arc<Shared>, exports: watch::Receiver<Arc<Exports<Export>>>) {
    // Each client of a volume holds a clone.
    let mut connected: BTreeMap<u64, Arc<()>> = BTreeMap::new();
    let mut acceptor = Acceptor::new("storage nodes and their clients");
    let mut clients = JoinSet::new();
    let mut nodes: BTreeMap<NodeId, FromNode> = BTreeMap::new();
    let greet = |stream, from: SocketAddr| async move {
        let mut stream = BufReader::new(stream);
        let (hello, about, _) = read_with_raw_extension::<Hello>(&mut stream).await.ok()?;
        ACCEPTED.contains(&hello.format).then_some((hello.caller, about, stream, from))
    };
    loop {
        let (caller, about, stream, from) = tokio::select! {
            accepted = acceptor.next(|| listener.accept(), greet) => accepted,
            Some(_) = clients.join_next() => continue,
        };
        match caller {
            Caller::Node { node, process, connection } => {
                if let Some(old) = nodes.remove(&node) {
                    if old.process == process && old.connection > connection {
                        nodes.insert(node, old);
                        continue;
                    }
                    // Nothing may arrive from the old connection once there is a new one.
                    old.task.abort();
                    let _ = old.task.await;
                }
                let shared = shared.clone();
                let task = tokio::spawn(async move { log(hear_node(stream, node, process, &shared).await) });
                nodes.insert(node, FromNode { process, connection, task });
            }
            // They turn to another node at once, and their connections do not pile up here.
            Caller::Client { .. } | Caller::MachineLog { .. } | Caller::Snapshots { .. } | Caller::Block { .. }
                if !shared.disk.works() => {}
            Caller::Client { .. }
            | Caller::MachineLog { .. }
            | Caller::Snapshots { .. }
            | Caller::State
            | Caller::Version
            | Caller::Block { .. }
                if clients.len() >= CONNECTIONS =>
            {
                tracing::warn!("refused a client: {CONNECTIONS} are connected");
            }
            Caller::Client { .. } if let Some(target) = about.decode::<NodeId>() => {
                let address = shared.known.newest().catalogue.nodes.get(&target).map(|record| record.address.clone());
                clients.spawn(async move { log(relay(stream, address, caller).await) });
            }
            Caller::Client { volume } => {
                connected.retain(|_, token| Arc::strong_count(token) > 1);
                let (shared, token) = (shared.clone(), connected.entry(volume).or_default().clone());
                clients.spawn(async move {
                    log(serve_client(stream, from, volume, &shared).await);
                    drop(token);
                });
            }
            Caller::State if let Some(volume) = about.decode::<u64>() => {
                // Otherwise this node would count as a client long after its last NBD client has left.
                export::disconnect(&exports.borrow(), volume);
                let count = connected.get(&volume).map_or(0, |token| Arc::strong_count(token) as u64 - 1);
                let shared = shared.clone();
                clients.spawn(async move { log(tell(stream, Ok((shared.state(), count))).await) });
            }
            Caller::MachineLog { node, log } => {
                let shared = shared.clone();
                clients.spawn(async move {
                    if !shared.has_log(log).await {
                        return tracing::debug!(log, "refused a client: no machine has this log");
                    }
                    if let Err(error) = shared.logs.serve((node, log), stream).await {
                        tracing::debug!(error = &error as &dyn std::error::Error, log, "a connection has ended");
                    }
                });
            }
            Caller::Snapshots { node, log, request } => {
                let shared = shared.clone();
                clients.spawn(async move {
                    if !shared.has_log(log).await {
                        return tracing::debug!(log, "refused a client: no machine has this log");
                    }
                    let (reader, writer) = split(stream);
                    let served = shared.logs.serve_qualified((node, log), (request, about.decode()), reader, writer);
                    if let Err(error) = served.await {
                        tracing::debug!(error = &error as &dyn std::error::Error, log, "a request has failed");
                    }
                });
            }
            Caller::State => {
                let Shared { disk, logs, .. } = &*shared;
                let state = (
                    shared.state(),
                    disk.health(),
                    logs.new_copies(),
                    shared.compared_copies(),
                    disk.room_for_growth(),
                );
                clients.spawn(async move { log(tell(stream, Ok(state)).await) });
            }
            Caller::Version => {
                let answer = (program_version(), Features::from(Feature::OF_NODES).to_string());
                let (shared, gives_trials, mut stream) = (shared.clone(), about.decode() == Some(true), stream);
                clients.spawn(async move {
                    match tell(&mut stream, Ok(answer)).await {
                        Ok(()) if gives_trials => log(trials::answer(stream, &shared).await),
                        ended => log(ended),
                    }
                });
            }
            Caller::Block { volume, block, version } => {
                let (store, wanted) =
                    (shared.store.clone(), DamagedBlock { volume: volume.to_string(), block, version });
                clients.spawn(async move {
                    let found = spawn_blocking(move || store.read_version(&wanted)).await;
                    log(tell(stream, found.expect("reading does not panic")).await);
                });
            }
        }
    }
}

fn log(ended: Result<(), FrameError>) {
    if let Err(error) = ended {
        tracing::debug!(error = &error as &dyn std::error::Error, "a connection has ended");
    }
}

/// Takes memory for as many bytes, and waits if too much is in use.
async fn take(memory: &Arc<Semaphore>, bytes: u32) -> Memory {
    memory.clone().acquire_many_owned(bytes).await.ok()
}

/// Hands on what a node says. Records wait while this node's disk is behind, and are not acknowledged meanwhile, which
/// slows the writers down. The connection is still read, so that pings and reports pass them.
async fn hear_node(stream: Connection, sender: NodeId, process: u64, shared: &Shared) -> Result<(), FrameError> {
    let mut stream = shared.progress_from(sender).watch(stream);
    let hand_on = |NodeFrame { volume, content }, memory| {
        // As if it were lost: it is repeated until there is room, or until this node has left the chain.
        if shared.store.is_exhausted() && intake::bytes_of_frame(&content, 0).is_some() {
            return;
        }
        let event = match content {
            Content::Chain(envelope) => Event::Message(envelope, memory),
            Content::Status(node, status) => Event::Relayed(node, status),
        };
        // A node that does not know the volume yet gets everything again.
        shared.tell(volume, event);
    };
    let ((queue, mut waiting), backlog) = (mpsc::unbounded_channel(), Arc::new(Semaphore::new(BACKLOG)));
    let reading = async {
        loop {
            let (mut frame, extension, length) = read_with_raw_extension::<NodeFrame>(&mut stream).await?;
            let room = extension.decode::<(bool, Room)>().map(|(_, room)| room);
            promises::lock(&shared.promises).on_room(sender, room.unwrap_or_default());
            if let Content::Status(node, status) = &frame.content
                && *node == sender
            {
                shared.spare_room.send_if_modified(|nodes| match extension.decode() {
                    Some(true) => nodes.insert(sender),
                    Some(false) | None => nodes.remove(&sender),
                });
                shared.trials.tell(|judge, now| judge.on_heard(now, sender));
                // A report never waits for the disk.
                let lineage = extension.decode::<(bool, Room, Option<Lineage>)>().and_then(|(.., lineage)| lineage);
                shared.report(frame.volume, (sender, status.clone(), lineage.map(|it| (it, process))));
                continue;
            }
            let try_take = || match intake::bytes_of_frame(&frame.content, length) {
                Some(bytes) => shared.intake.try_admit(bytes),
                None => shared.memory_for_nodes.clone().try_acquire_many_owned(length).ok(),
            };
            if backlog.available_permits() == BACKLOG
                && let Some(memory) = try_take()
            {
                hand_on(frame, Some(memory));
            } else if overtake(&mut frame) {
                hand_on(frame, None);
            } else {
                let place = take(&backlog, length + size_of::<NodeFrame>() as u32).await;
                let expected = intake::bytes_of_frame(&frame.content, length).map(|it| shared.store.expect(it.into()));
                // The receiver lives as long as this loop.
                let _ = queue.send((frame, length, place, expected));
            }
        }
    };
    let handing_on = async {
        while let Some((frame, length, _place, _expected)) = waiting.recv().await {
            let memory = match intake::bytes_of_frame(&frame.content, length) {
                Some(bytes) => Some(shared.intake.admit(bytes).await),
                None => take(&shared.memory_for_nodes, length).await,
            };
            hand_on(frame, memory);
        }
        Ok(())
    };
    tokio::select! {
        ended = reading => ended,
        ended = handing_on => ended,
    }
}

/// Passes the connection of a client on to the node at `address`, which the client does not reach.
async fn relay(client: Connection, address: Option<String>, caller: Caller) -> Result<(), FrameError> {
    let node = link::call(address, caller).await;
    if node.is_err() {
        sleep(RELAY_PAUSE).await;
    }
    let ((mut requests, back), (mut answers, on)) = (split(client), split(node?));
    let (mut back, mut on) = (with_write_timeout(back), with_write_timeout(on));
    tokio::select! {
        ended = copy(&mut requests, &mut on) => ended?,
        ended = copy(&mut answers, &mut back) => ended?,
    };
    Ok(())
}

async fn serve_client(
    mut stream: Connection,
    from: SocketAddr,
    volume: u64,
    shared: &Shared,
) -> Result<(), FrameError> {
    let origin = if stream.get_mut().is_within_host() { Origin::ThisHost } else { Origin::Address(from.ip()) };
    let (mut reader, writer) = split(stream);
    let (answers, ready) = mpsc::unbounded_channel();
    let reading = async {
        loop {
            let (request, extension, length) = read_with_raw_extension::<Request>(&mut reader).await?;
            let log_mark = extension.decode::<(bool, Option<LogMark>)>().and_then(|(_, mark)| mark);
            if extension.decode() == Some(true) {
                promises::lock(&shared.promises).on_promised(volume, &request);
            }
            let id = request.id;
            let refuse = |refusal| {
                let _ = answers.send((Answer { id, result: Answered::Reply(Reply::Refused(refusal)) }, None));
            };
            let (bytes, data) = match &request.wish {
                // A read of no bytes may be answered with extents.
                Wish::Read { length, .. } => ((*length).max(4 << 10), *length as usize),
                Wish::Change { change: Change::Write { data, .. }, .. } => (length, data.len()),
                Wish::Change {
                    change:
                        Change::Clear { .. } | Change::Claim | Change::Snapshot { .. } | Change::DeleteSnapshot { .. },
                    ..
                }
                | Wish::Flush => (length, 0),
            };
            // The next node would not take a longer record.
            if data > MAX_DATA as usize {
                refuse(Refusal::TooLong);
                continue;
            }
            let memory = if let Wish::Change { change, .. } = &request.wish
                && let Some(bytes) = intake::bytes_of_change(change)
            {
                let permit = shared.intake.admit(bytes).await;
                // The chain refuses the others.
                if !change.needs_space() && shared.store.is_exhausted() {
                    refuse(Refusal::NotNow);
                    continue;
                }
                Some(permit)
            } else {
                take(&shared.memory_for_clients, bytes).await
            };
            if !shared
                .tell(volume, Event::Request(Asked { request, origin, log_mark, memory, answers: answers.clone() }))
            {
                refuse(Refusal::NotNow);
            }
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = write_answers(ready, writer, || shared.promises_room(volume)) => ended,
    }
}

async fn write_answers(
    mut ready: mpsc::UnboundedReceiver<(Answer, Memory)>,
    writer: impl AsyncWrite,
    promises_room: impl Fn() -> bool,
) -> Result<(), FrameError> {
    let mut writer = with_write_timeout(writer);
    let mut buffer = Vec::new();
    // The memory of answers that are in the buffer.
    let mut memory = Vec::new();
    while let Some((answer, taken)) = ready.recv().await {
        put(&mut buffer, &(answer, promises_room()));
        memory.push(taken);
        if buffer.len() < JOINED && !ready.is_empty() {
            continue;
        }
        writer.write_all(&buffer).await?;
        buffer.clear();
        memory.clear();
    }
    Ok(())
}

/// Sends the first answer of a connection.
async fn tell(
    mut stream: impl AsyncWrite + Unpin,
    answer: Result<impl Serialize, StoreError>,
) -> Result<(), FrameError> {
    let mut buffer = Vec::new();
    put(&mut buffer, &answer.map_err(std::io::Error::other)?);
    Ok(stream.write_all(&buffer).await?)
}
