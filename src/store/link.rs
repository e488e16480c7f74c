//! A connection to a node that is made again whenever it is lost. What was sent shortly before, or while the node
//! cannot be reached, is lost with it: the state machines repeat what still matters.

mod progress;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use lockstep_transport::accept::with_write_timeout;
use lockstep_transport::deferral::Deferral;
use lockstep_transport::features::{Feature, Features};
use lockstep_transport::{Service, Stream, Traffic};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::catalogue::NodeRecord;
use crate::machine_log::NodeId;
use crate::wire::{
    Caller, CopyState, DiskHealth, FORMAT, FrameError, Hello, NodeState, RawExtension, put, read, read_extended,
    read_with_raw_extension,
};
pub(crate) use progress::Progress;

/// How long a node may take to accept a connection.
const CONNECT_TIME: Duration = Duration::from_secs(1);
/// How long a node may take to tell its state.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a connection has failed.
const PAUSE: Duration = Duration::from_millis(100);
/// Frames are sent together up to this many bytes.
const JOINED: usize = 256 << 10;

/// What is to be sent.
pub enum Outgoing<T> {
    /// This.
    Now(T),
    /// What this returns when its turn has come. `None`: nothing.
    Later(Pin<Box<dyn Future<Output = Option<T>> + Send>>),
}

/// See the module. Dropping it ends the connection.
pub struct NodeConnection<T> {
    queue: mpsc::UnboundedSender<Outgoing<T>>,
    task: AbortHandle,
    is_local: Arc<AtomicBool>,
    progress: Progress,
    deferral: Deferral,
}

impl<T> Drop for NodeConnection<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<T: Serialize + Send + Sync + 'static> NodeConnection<T> {
    /// A connection to the node that has the address `address` when it is called. `caller` is asked with the number of
    /// the attempt, and `received` gets the node's answers.
    pub fn new<R: DeserializeOwned + Send + 'static>(
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
        caller: impl Fn(u64) -> Caller + Send + Sync + 'static,
        received: impl Fn(R) + Send + Sync + 'static,
    ) -> Self {
        Self::with_overtaking(address, caller, move |answer, _| received(answer), |_| false)
    }

    /// Like [`new`](Self::new). An item for which `overtake` returns true waits neither for an [`Outgoing::Later`] nor for
    /// a backlog. `received` also gets the extension of each answer.
    pub(crate) fn with_overtaking<R: DeserializeOwned + Send + 'static>(
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
        caller: impl Fn(u64) -> Caller + Send + Sync + 'static,
        received: impl Fn(R, RawExtension) + Send + Sync + 'static,
        overtake: fn(&mut T) -> bool,
    ) -> Self {
        // Through a Unix socket, the answers of a machine log could not be deferred.
        Self::relayed_to(None, Traffic::Light, address, caller, received, overtake)
    }

    /// The same. With a `target`, the node at `address` passes a client's connection on to that one.
    pub(crate) fn relayed_to<R: DeserializeOwned + Send + 'static>(
        target: Option<u64>,
        traffic: Traffic,
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
        caller: impl Fn(u64) -> Caller + Send + Sync + 'static,
        received: impl Fn(R, RawExtension) + Send + Sync + 'static,
        overtake: fn(&mut T) -> bool,
    ) -> Self {
        let (queue, mut waiting) = mpsc::unbounded_channel();
        let (is_local, progress) = (Arc::new(AtomicBool::new(false)), Progress::default());
        let (found_local, own_progress) = (is_local.clone(), progress.clone());
        let deferral = Deferral::default();
        let own_deferral = deferral.clone();
        let keep = async move {
            for attempt in 1.. {
                let failed = match connect(address(), traffic).await {
                    Ok(mut stream) => {
                        found_local.store(target.is_none() && stream.is_within_host(), Relaxed);
                        own_deferral.stop();
                        stream.defer_answers(&own_deferral);
                        talk(stream, &own_progress, (caller(attempt), target), &mut waiting, &received, overtake).await
                    }
                    Err(error) => Err(error.into()),
                };
                if let Err(error) = failed {
                    tracing::debug!(error = &error as &dyn std::error::Error, address = ?address(), "no connection");
                }
                while waiting.try_recv().is_ok() {}
                sleep(PAUSE).await;
            }
        };
        NodeConnection { queue, task: tokio::spawn(keep).abort_handle(), is_local, progress, deferral }
    }

    /// Decides when its answers are read.
    pub(crate) fn deferral(&self) -> &Deferral {
        &self.deferral
    }

    /// Whether the node was found on this host.
    pub(crate) fn is_local(&self) -> bool {
        self.is_local.load(Relaxed)
    }

    /// The progress of what it sends.
    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Sends something after everything that was given before.
    pub fn send(&self, item: Outgoing<T>) {
        // The queue is open as long as the link is there.
        let _ = self.queue.send(item);
    }
}

/// Connects to a node.
async fn connect(address: Option<String>, traffic: Traffic) -> io::Result<Stream> {
    let address = address.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the node has no address"))?;
    lockstep_transport::connect_for(traffic, address, Service::Storage, CONNECT_TIME).await
}

/// Asks the node at `address` for its state.
pub async fn state(address: Option<String>) -> Result<NodeState, FrameError> {
    ask(address, Caller::State).await
}

/// Asks a node for its state. `None`: it does not answer, or another node has its address now.
pub async fn state_of(node: &NodeRecord) -> Option<NodeState> {
    Some(health_of(node).await?.0)
}

/// Like [`state`], with the condition of the node's disk. A node answers even while its disk hangs.
pub async fn health(address: Option<String>) -> Result<(NodeState, DiskHealth), FrameError> {
    let (state, disk, _) = read_extended::<NodeState, _>(&mut call(address, Caller::State).await?).await?;
    Ok((state, disk.unwrap_or(DiskHealth::Ok)))
}

/// Like [`state_of`], with the condition of the node's disk.
pub async fn health_of(node: &NodeRecord) -> Option<(NodeState, DiskHealth)> {
    health(Some(node.address.clone())).await.ok().filter(|(state, _)| state.log_node == node.log_node)
}

/// The machine logs of which the node at `address` has begun a new copy, each with the identity of that copy. `None`: it
/// does not answer.
pub async fn new_copies(address: String) -> Option<BTreeMap<u64, NodeId>> {
    let mut stream = call(Some(address), Caller::State).await.ok()?;
    let (_, extension, _) = read_extended::<NodeState, (DiskHealth, _)>(&mut stream).await.ok()?;
    Some(extension?.1)
}

/// The state of a node, and its copies that may have to be compared, by volume. `None`: it does not answer.
pub async fn copies(node: &NodeRecord) -> Option<(NodeState, BTreeMap<u64, CopyState>)> {
    let mut stream = call(Some(node.address.clone()), Caller::State).await.ok()?;
    let (state, extension, _) =
        read_extended::<NodeState, (DiskHealth, BTreeMap<u64, NodeId>, _)>(&mut stream).await.ok()?;
    (state.log_node == node.log_node).then(|| (state, extension.map(|(.., copies)| copies).unwrap_or_default()))
}

/// The bytes by which a node lets volumes grow. `None`: it does not answer.
pub(crate) async fn room(node: &NodeRecord) -> Option<u64> {
    type Extension = (DiskHealth, BTreeMap<u64, NodeId>, BTreeMap<u64, CopyState>, u64);
    let mut stream = call(Some(node.address.clone()), Caller::State).await.ok()?;
    let (state, extension, _) = read_extended::<NodeState, Extension>(&mut stream).await.ok()?;
    extension.filter(|_| state.log_node == node.log_node).map(|(.., room)| room)
}

/// What the node at `address` can do. `None`: it does not answer.
async fn features(address: String) -> Option<Features> {
    let mut stream = call(Some(address), Caller::Version).await.ok()?;
    let (_, names, _) = read_extended::<String, String>(&mut stream).await.ok()?;
    Some(Features::parse(&names?))
}

/// Whether all these nodes answer in time, and have the feature.
pub(crate) async fn all_have(nodes: impl IntoIterator<Item = &NodeRecord>, feature: Feature) -> bool {
    let asked = nodes.into_iter().map(|node| timeout(NODE_TIMEOUT, features(node.address.clone())));
    let answers = JoinSet::from_iter(asked).join_all().await;
    answers.into_iter().all(|answer| answer.ok().flatten().is_some_and(|features| features.has(feature)))
}

/// How many clients of a volume are connected to a node. `None`: it does not answer.
pub(crate) async fn clients(node: NodeRecord, volume: u64) -> Option<u64> {
    let mut stream = call_extended(Some(node.address), Caller::State, volume).await.ok()?;
    let (state, clients, _) = read_extended::<NodeState, u64>(&mut stream).await.ok()?;
    clients.filter(|_| state.log_node == node.log_node)
}

/// Asks the node at `address` for what it tells this caller.
pub async fn ask<T: DeserializeOwned>(address: Option<String>, caller: Caller) -> Result<T, FrameError> {
    Ok(read(&mut call(address, caller).await?).await?.0)
}

/// Connects to the node at `address`, and says who calls.
pub async fn call(address: Option<String>, caller: Caller) -> io::Result<Stream> {
    call_extended(address, caller, ()).await
}

/// Like [`call`], with an extension behind the [`Hello`].
pub(crate) async fn call_extended(
    address: Option<String>,
    caller: Caller,
    extension: impl Serialize,
) -> io::Result<Stream> {
    let mut hello = Vec::new();
    put(&mut hello, &(Hello { format: FORMAT, caller }, extension));
    let traffic = if matches!(caller, Caller::Snapshots { .. }) { Traffic::Heavy } else { Traffic::Light };
    let mut stream = connect(address, traffic).await?;
    stream.write_all(&hello).await?;
    Ok(stream)
}

async fn talk<T: Serialize, R: DeserializeOwned>(
    stream: Stream,
    progress: &Progress,
    (caller, target): (Caller, Option<u64>),
    waiting: &mut mpsc::UnboundedReceiver<Outgoing<T>>,
    received: &impl Fn(R, RawExtension),
    overtake: fn(&mut T) -> bool,
) -> Result<(), FrameError> {
    let (reader, writer) = tokio::io::split(stream);
    let reading = async {
        let mut reader = BufReader::new(reader);
        loop {
            let (answer, extension, _) = read_with_raw_extension(&mut reader).await?;
            received(answer, extension);
        }
    };
    let pass_or_hold = |item: Outgoing<T>, buffer: &mut Vec<u8>, held: &mut VecDeque<Outgoing<T>>| match item {
        Outgoing::Now(mut value) => match overtake(&mut value) {
            true => put(buffer, &value),
            false => held.push_back(Outgoing::Now(value)),
        },
        Outgoing::Later(_) => held.push_back(item),
    };
    let writing = async {
        let mut writer = with_write_timeout(progress.watch(writer));
        let mut buffer = Vec::new();
        // What has arrived behind an item that was not ready, or behind a backlog.
        let mut held = VecDeque::new();
        let hello = Hello { format: FORMAT, caller };
        match target {
            Some(target) => put(&mut buffer, &(hello, target)),
            None => put(&mut buffer, &hello),
        }
        loop {
            writer.write_all(&buffer).await?;
            let has_backlog = buffer.len() >= JOINED;
            buffer.clear();
            while has_backlog && let Ok(arrived) = waiting.try_recv() {
                pass_or_hold(arrived, &mut buffer, &mut held);
            }
            let mut next = held.pop_front();
            if next.is_none() && buffer.is_empty() {
                let Some(item) = waiting.recv().await else { return Ok(()) };
                next = Some(item);
            }
            while let Some(item) = next {
                match item {
                    Outgoing::Now(value) => put(&mut buffer, &value),
                    Outgoing::Later(mut value) => loop {
                        writer.write_all(&buffer).await?;
                        buffer.clear();
                        let arrived = tokio::select! {
                            biased;
                            value = &mut value => break value.iter().for_each(|value| put(&mut buffer, value)),
                            Some(arrived) = waiting.recv() => arrived,
                        };
                        pass_or_hold(arrived, &mut buffer, &mut held);
                    },
                }
                next = if buffer.len() < JOINED { held.pop_front().or_else(|| waiting.try_recv().ok()) } else { None };
            }
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = writing => ended,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_transport::Listener;
    use lockstep_transport::accept::Acceptor;
    use tokio::net::TcpListener;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn only_urgent_items_pass_one_that_is_not_ready() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let listener = Listener::new(socket, Service::Storage).unwrap();
        let is_urgent = |item: &mut u32| *item >= 100;
        let link = NodeConnection::with_overtaking(
            move || Some(address.clone()),
            |_| Caller::State,
            |(): (), _| (),
            is_urgent,
        );
        let (ready, later) = oneshot::channel();
        link.send(Outgoing::Now(1));
        link.send(Outgoing::Later(Box::pin(async { later.await.ok() })));
        [3, 100, 4, 101].into_iter().for_each(|item| link.send(Outgoing::Now(item)));
        let mut stream = Acceptor::new("a test").next(|| listener.accept(), |stream, _| async { Some(stream) }).await;
        read::<Hello>(&mut stream).await.unwrap();
        let mut next = async || read::<u32>(&mut stream).await.unwrap().0;
        assert_eq!([next().await, next().await, next().await], [1, 100, 101]);
        ready.send(2).unwrap();
        assert_eq!([next().await, next().await, next().await], [2, 3, 4]);
    }

    #[tokio::test]
    async fn an_urgent_item_passes_a_backlog() {
        let listener = Listener::bind("127.0.0.1:0", Service::Storage).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let is_urgent = |item: &mut String| item.is_empty();
        let link = NodeConnection::with_overtaking(
            move || Some(address.clone()),
            |_| Caller::State,
            |(): (), _| (),
            is_urgent,
        );
        [JOINED, JOINED + 1, JOINED + 2, 0].into_iter().for_each(|bytes| link.send(Outgoing::Now("x".repeat(bytes))));
        let mut stream = Acceptor::new("a test").next(|| listener.accept(), |stream, _| async { Some(stream) }).await;
        read::<Hello>(&mut stream).await.unwrap();
        for bytes in [JOINED, 0, JOINED + 1, JOINED + 2] {
            assert_eq!(read::<String>(&mut stream).await.unwrap().0.len(), bytes);
        }
    }
}
