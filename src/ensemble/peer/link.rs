//! Keeps one connection to another member open, and carries requests and replies over it in any order.
//!
//! When the connection is lost, all frames in transit are lost. Requests then fail at once. Frames without a reply get
//! no error: their sender (the forwarder of proposals) watches the number of connections, and sends them again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::frame::{self, FrameError, Kind};
use super::message::{Hello, Refusal, VERSION};
use crate::log::entry;
use crate::looks::{IDLE_LOOK, Looks};
use crate::member::{Address, MemberId};
use crate::net::Net;

/// The most frames that may wait to be sent.
const QUEUE: usize = 1024;
/// Time limit for connecting and greeting.
const CONNECT_TIME: Duration = Duration::from_millis(1000);
/// The times without an answer after which the peer is pinged, and after which the connection is closed. With this, a
/// repaired network is used again soon. TCP alone would wait longer and longer before it retransmits.
const PING: Duration = Duration::from_millis(250);
const SILENCE: Duration = Duration::from_millis(1000);
/// Pause between two attempts to connect: the first and the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Why there is no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    /// There is no connection, or it was lost.
    #[error("not connected")]
    Down,
    /// The send queue is full.
    #[error("the queue is full")]
    Full,
    /// The other member could not process the request.
    #[error("refused: {0}")]
    Failure(String),
}

struct Outgoing {
    kind: Kind,
    payload: Bytes,
    answer: Option<oneshot::Sender<Result<Bytes, LinkError>>>,
}

/// The link to one member.
pub struct PeerConnection {
    outgoing: mpsc::Sender<Outgoing>,
    /// Increases when a connection is made and when it is lost. So it is odd while connected.
    connections: watch::Receiver<u64>,
    address: String,
    task: AbortHandle,
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PeerConnection {
    fn new<N: Net>(net: N, me: MemberId, to: MemberId, address: String) -> Self {
        let (outgoing, queue) = mpsc::channel(QUEUE);
        let (count, connections) = watch::channel(0);
        let hello = Hello { version: VERSION, from: Some(me), to: Some(to) };
        let task = tokio::spawn(keep_connected(net, hello, address.clone(), queue, count)).abort_handle();
        PeerConnection { outgoing, connections, address, task }
    }

    /// Sends a request and waits for the reply.
    pub async fn call(&self, kind: Kind, payload: Bytes) -> Result<Bytes, LinkError> {
        let (answer, answered) = oneshot::channel();
        self.put(kind, payload, Some(answer))?;
        answered.await.unwrap_or(Err(LinkError::Down))
    }

    /// Sends a frame that has no reply.
    pub fn send(&self, kind: Kind, payload: Bytes) -> Result<(), LinkError> {
        self.put(kind, payload, None)
    }

    fn put(
        &self,
        kind: Kind,
        payload: Bytes,
        answer: Option<oneshot::Sender<Result<Bytes, LinkError>>>,
    ) -> Result<(), LinkError> {
        if !self.is_up() {
            return Err(LinkError::Down);
        }
        self.outgoing.try_send(Outgoing { kind, payload, answer }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => LinkError::Full,
            mpsc::error::TrySendError::Closed(_) => LinkError::Down,
        })
    }

    /// Whether it is connected.
    pub fn is_up(&self) -> bool {
        *self.connections.borrow() % 2 == 1
    }

    /// Changes whenever the connection is made or lost.
    pub(crate) fn connections(&self) -> watch::Receiver<u64> {
        self.connections.clone()
    }
}

async fn keep_connected<N: Net>(
    net: N,
    hello: Hello,
    address: String,
    mut queue: mpsc::Receiver<Outgoing>,
    count: watch::Sender<u64>,
) {
    let mut pause = FIRST_PAUSE;
    loop {
        let connected = tokio::time::timeout(CONNECT_TIME, greet(&net, &hello, &address)).await;
        match connected {
            Ok(Ok((stream, buffer))) => {
                pause = FIRST_PAUSE;
                count.send_modify(|count| *count += 1);
                let end = talk(stream, buffer, &mut queue, Looks::on(&net)).await;
                count.send_modify(|count| *count += 1);
                tracing::debug!(%address, reason = &end as &dyn std::error::Error, "connection to a member lost");
                // Do not send old frames over the next connection.
                while queue.try_recv().is_ok() {}
            }
            Ok(Err(error)) => tracing::trace!(%address, error = &error as &dyn std::error::Error, "not reached"),
            Err(_) => tracing::trace!(%address, "no answer"),
        }
        if queue.is_closed() {
            return;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Why a connection cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum GreetError {
    /// The peer cannot be reached, or its answer is invalid.
    #[error("no connection")]
    Frame(#[from] FrameError),
    /// The peer refuses the greeting.
    #[error("refused")]
    Refused(#[from] Refusal),
}

/// Connects and sends the greeting. Returns the connection, and data that was read after the welcome.
pub async fn greet<N: Net>(net: &N, hello: &Hello, address: &str) -> Result<(N::Stream, BytesMut), GreetError> {
    let mut stream = net.connect(address).await.map_err(FrameError::Io)?;
    let (mut out, mut buffer) = (BytesMut::new(), BytesMut::new());
    frame::write(&mut out, Kind::Hello, 0, &entry::to_bincode(hello));
    stream.write_all(&out).await.map_err(FrameError::Io)?;
    let answer = frame::read(&mut stream, &mut buffer, frame::MAX_BYTES).await?;
    match answer.kind {
        Kind::Welcome => Ok((stream, buffer)),
        Kind::Refuse => Err(entry::from_bincode::<Refusal>(&answer.payload).unwrap_or(Refusal::Greeting).into()),
        other => Err(FrameError::Kind(other as u8).into()),
    }
}

/// Sends requests and distributes replies, until the connection is lost.
async fn talk<S>(stream: S, mut buffer: BytesMut, queue: &mut mpsc::Receiver<Outgoing>, mut looks: Looks) -> FrameError
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let (mut reading, mut writing) = tokio::io::split(stream);
    let mut asked: BTreeMap<u64, oneshot::Sender<Result<Bytes, LinkError>>> = BTreeMap::new();
    let mut number = 0;
    let mut out = BytesMut::new();
    let mut heard = Instant::now();
    loop {
        tokio::select! {
            biased;
            () = looks.tick(IDLE_LOOK) => {
                if heard.elapsed() > SILENCE {
                    return FrameError::Io(std::io::ErrorKind::TimedOut.into());
                }
                if out.is_empty() && heard.elapsed() > PING {
                    number += 1;
                    frame::write(&mut out, Kind::Ping, number, &[]);
                }
            }
            written = writing.write_buf(&mut out), if !out.is_empty() => match written {
                Ok(0) => return FrameError::Closed,
                Ok(_) => {}
                Err(error) => return error.into(),
            },
            read = frame::read(&mut reading, &mut buffer, frame::MAX_BYTES) => {
                let answer = match read {
                    Ok(answer) => answer,
                    Err(error) => return error,
                };
                heard = Instant::now();
                let result = match answer.kind {
                    Kind::Reply => Ok(answer.payload),
                    Kind::Failure => Err(LinkError::Failure(String::from_utf8_lossy(&answer.payload).into_owned())),
                    other => return FrameError::Kind(other as u8),
                };
                if let Some(waiting) = asked.remove(&answer.number) {
                    // The caller may have stopped waiting.
                    let _ = waiting.send(result);
                }
            }
            outgoing = queue.recv(), if out.len() < frame::MAX_BYTES => {
                let Some(outgoing) = outgoing else { return FrameError::Closed };
                let mut next = Some(outgoing);
                while let Some(Outgoing { kind, payload, answer }) = next {
                    number += 1;
                    frame::write(&mut out, kind, number, &payload);
                    if let Some(answer) = answer {
                        asked.insert(number, answer);
                    }
                    next = if out.len() < frame::MAX_BYTES { queue.try_recv().ok() } else { None };
                }
                // Forget requests whose callers have stopped waiting.
                asked.retain(|_, answer| !answer.is_closed());
            }
        }
    }
}

/// The links to all other members.
pub struct Links<N> {
    net: N,
    me: MemberId,
    links: Mutex<BTreeMap<MemberId, Arc<PeerConnection>>>,
    /// When each member last answered this one as the leader.
    answered: Mutex<BTreeMap<MemberId, Instant>>,
    answer: Notify,
}

impl<N: Net> Links<N> {
    /// The links of the member `me`.
    pub fn new(net: N, me: MemberId) -> Self {
        Links { net, me, links: Mutex::default(), answered: Mutex::default(), answer: Notify::new() }
    }

    /// The link to a member. Creates it if necessary.
    pub fn to(&self, member: MemberId, address: &Address) -> Arc<PeerConnection> {
        let address = member.address(address);
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(&member).filter(|link| link.address == address.peer) {
            return link.clone();
        }
        let link = Arc::new(PeerConnection::new(self.net.clone(), self.me, member, address.peer.clone()));
        links.insert(member, link.clone());
        link
    }

    /// Drops the links to all members for which `is_member` is false.
    pub fn keep(&self, is_member: impl Fn(&MemberId) -> bool) {
        self.links.lock().unwrap_or_else(PoisonError::into_inner).retain(|member, _| is_member(member));
    }

    /// The network.
    pub fn net(&self) -> &N {
        &self.net
    }
}

impl<N> Links<N> {
    /// Records that a member has answered this one as the leader.
    pub(crate) fn note_answer(&self, member: MemberId) {
        self.answered.lock().unwrap_or_else(PoisonError::into_inner).insert(member, Instant::now());
        self.answer.notify_one();
    }

    /// Waits for such an answer, which may have come a moment ago.
    pub(crate) async fn next_answer(&self) {
        self.answer.notified().await;
    }

    /// How long ago a member last answered this one as the leader.
    pub fn answered(&self, member: MemberId) -> Option<Duration> {
        self.answered.lock().unwrap_or_else(PoisonError::into_inner).get(&member).map(Instant::elapsed)
    }
}
