//! One connection of the logging channel: sends and receives messages without blocking. Data that the socket does not
//! accept at once waits in the outbox, whose size the protocol's window limits.

mod features;
mod relay;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use lockstep_machine::log::frame::{self, Frame, FrameError, FrameKind};
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_replication::message::{Envelope, Head, Kind, MessageError};
use lockstep_transport::Stream;
use lockstep_transport::accept::Acceptor;
use lockstep_transport::deferral::Deferral;
use lockstep_transport::features::Features;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::terms::Terms;

/// Bytes read from the socket at a time.
const READ_BYTES: usize = 256 << 10;

/// From this size of the outbox on, messages that can wait are not added.
const CONGESTED_BYTES: usize = 128 << 10;

/// The maximum size of the first message, in bytes.
const MAX_HELLO_BYTES: usize = 64 << 10;

/// Why a connection has failed.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The peer closed it, or the network failed.
    #[error("the connection was closed")]
    Closed,
    /// The network failed.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The received data is not a frame.
    #[error("the peer sent data that is not a frame of the logging channel")]
    Frame(#[from] FrameError),
    /// A frame that belongs to the log file or the console port.
    #[error("the peer sent a frame of kind {0:?}, which is not valid on the logging channel")]
    Kind(FrameKind),
    /// A frame that is not a valid message.
    #[error("the peer sent a frame that is not a valid message")]
    Message(#[from] MessageError),
    /// The primary's guest has these images attached, and this host has not opened all of them.
    #[error("this host must first open the guest's attached images")]
    LacksImages(Vec<RootImageId>),
}

/// One connection.
pub struct Connection {
    stream: Stream,
    /// Buffer for received data. It keeps its length, because clearing it for every read costs more than the read.
    inbox: Vec<u8>,
    /// The first `used` bytes of the inbox have been handled, and `filled` bytes have been received; `used <= filled`.
    used: usize,
    filled: usize,
    outbox: BytesMut,
    /// See [`take_orders`](Self::take_orders).
    orders: Vec<Vec<u8>>,
    payload: Vec<u8>,
    /// Messages stay in the outbox until [`arrived`](Self::arrived) sends them, together.
    pub collects: bool,
    traffic: Traffic,
    /// What the peer has announced.
    features: Features,
    pub(super) peer_terms: Option<Terms>,
    /// What this host announces.
    pub(super) terms: Terms,
    /// Decides when a primary reads the acknowledgements.
    pub(super) deferral: Deferral,
}

/// An event on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelEvent {
    /// Bytes have arrived.
    Arrived,
    /// Much data was waiting to be sent, and now it is less.
    Drained,
}

/// Number of bytes that a connection has transferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// To the peer.
    pub sent: u64,
    /// From the peer.
    pub received: u64,
}

fn frame_kind(kind: Kind) -> FrameKind {
    match kind {
        Kind::Boot => FrameKind::Boot,
        Kind::Transfer => FrameKind::Transfer,
        Kind::Chunk => FrameKind::Chunk,
        Kind::State => FrameKind::State,
        Kind::Entries => FrameKind::Entries,
        Kind::Hello => FrameKind::Hello,
        Kind::Welcome => FrameKind::Welcome,
        Kind::Refuse => FrameKind::Refuse,
        Kind::Ack => FrameKind::Ack,
        Kind::Horizon => FrameKind::Horizon,
        Kind::Heartbeat => FrameKind::Heartbeat,
        Kind::Diverged => FrameKind::Diverged,
        Kind::Goodbye => FrameKind::Goodbye,
        Kind::Handover => FrameKind::Handover,
        Kind::Took => FrameKind::Took,
        Kind::Forwarded => FrameKind::Forwarded,
        Kind::Operate => FrameKind::Operate,
    }
}

impl Connection {
    /// Takes over a connected stream.
    pub fn new(stream: Stream) -> Self {
        Self::with_terms(stream, Terms::default())
    }

    pub(super) fn with_terms(mut stream: Stream, terms: Terms) -> Self {
        let deferral = Deferral::default();
        stream.defer_answers(&deferral);
        Connection {
            stream,
            inbox: Vec::new(),
            used: 0,
            filled: 0,
            outbox: BytesMut::new(),
            orders: Vec::new(),
            payload: Vec::new(),
            collects: false,
            traffic: Traffic::default(),
            features: Features::default(),
            peer_terms: None,
            terms,
            deferral,
        }
    }

    /// Takes over a stream, and waits for the peer's hello.
    async fn greeted(stream: Stream, terms: Terms) -> Result<Self, ChannelError> {
        let mut connection = Self::with_terms(stream, terms);
        loop {
            let arrived = &connection.inbox[connection.used..connection.filled];
            match frame::parse(arrived)? {
                Some((frame, _)) if frame.kind == FrameKind::Hello => {
                    // Only now are the certificates checked.
                    connection.stream.defer_answers(&connection.deferral);
                    return connection.exchange_features().await;
                }
                Some((frame, _)) => return Err(ChannelError::Kind(frame.kind)),
                None if arrived.len() > MAX_HELLO_BYTES => return Err(ChannelError::Closed),
                None => drop(connection.arrived().await?),
            }
        }
    }

    /// Sends a message, as far as the socket accepts it. The part of the bulk data that the socket accepts at once is
    /// not copied.
    pub fn send(&mut self, envelope: &Envelope) -> Result<(), ChannelError> {
        self.payload.clear();
        let (Head { kind, number, count }, bulk) = envelope.encode(&mut self.payload);
        let header = frame::header(frame_kind(kind), number, count, [&self.payload, bulk])?;
        let parts = [&header[..], &self.payload, bulk];
        let mut sent = 0;
        if self.outbox.is_empty() && !self.collects {
            let slices = parts.map(io::IoSlice::new);
            sent = match now(|context| Pin::new(&mut self.stream).poll_write_vectored(context, &slices)) {
                Poll::Ready(Ok(0)) => return Err(ChannelError::Closed),
                Poll::Ready(sent) => sent?,
                Poll::Pending => 0,
            };
        }
        self.traffic.sent += sent as u64;
        for part in parts {
            let whole = sent.min(part.len());
            self.outbox.extend_from_slice(&part[whole..]);
            sent -= whole;
        }
        if self.collects { Ok(()) } else { now(|context| self.flush(context)) }
    }

    /// Sends as much of the outbox as the socket accepts.
    fn flush(&mut self, context: &mut Context<'_>) -> Result<(), ChannelError> {
        let mut sent = 0;
        while sent < self.outbox.len() {
            match Pin::new(&mut self.stream).poll_write(context, &self.outbox[sent..]) {
                Poll::Ready(Ok(0)) => return Err(ChannelError::Closed),
                Poll::Ready(written) => sent += written?,
                Poll::Pending => break,
            }
        }
        self.outbox.advance(sent);
        self.traffic.sent += sent as u64;
        Ok(())
    }

    /// Whether the outbox is so full that messages that can wait should not be added.
    pub(crate) fn is_congested(&self) -> bool {
        self.outbox.len() > CONGESTED_BYTES
    }

    /// The number of bytes transferred.
    pub(crate) fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Waits until data has been received, and reads it. Meanwhile sends what is in the outbox, and reports when the
    /// outbox is no longer too full.
    pub async fn arrived(&mut self) -> Result<ChannelEvent, ChannelError> {
        poll_fn(|context| {
            let was_congested = self.is_congested();
            self.flush(context)?;
            if let Poll::Ready(read) = self.read(context) {
                return Poll::Ready(read.map(|()| ChannelEvent::Arrived));
            }
            if was_congested && !self.is_congested() {
                return Poll::Ready(Ok(ChannelEvent::Drained));
            }
            Poll::Pending
        })
        .await
    }

    /// Reads the available data.
    fn read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ChannelError>> {
        if self.used > 0 {
            self.inbox.copy_within(self.used..self.filled, 0);
            self.filled -= std::mem::take(&mut self.used);
        }
        if self.inbox.len() < self.filled + READ_BYTES {
            self.inbox.resize(self.filled + READ_BYTES, 0);
        }
        let mut space = ReadBuf::new(&mut self.inbox[self.filled..]);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut space))?;
        let read = space.filled().len();
        self.filled += read;
        self.traffic.received += read as u64;
        Poll::Ready(if read == 0 { Err(ChannelError::Closed) } else { Ok(()) })
    }

    /// The next complete message that was received.
    pub fn next_message(&mut self) -> Result<Option<Envelope>, ChannelError> {
        self.take_announcement()?;
        while let Some((frame, length)) = frame::parse(&self.inbox[self.used..self.filled])? {
            self.used += length;
            if (frame.kind, frame.count) != (FrameKind::Hello, relay::ORDER) {
                return envelope_of(&frame).map(Some);
            }
            self.orders.push(frame.payload.to_vec());
        }
        Ok(None)
    }
}

/// The first message in `received` and its length in bytes; `None`: it is not complete.
pub fn decode(received: &[u8]) -> Result<Option<(Envelope, usize)>, ChannelError> {
    let Some((frame, length)) = frame::parse(received)? else { return Ok(None) };
    Ok(Some((envelope_of(&frame)?, length)))
}

fn envelope_of(frame: &Frame<'_>) -> Result<Envelope, ChannelError> {
    let kind =
        Kind::ALL.into_iter().find(|kind| frame_kind(*kind) == frame.kind).ok_or(ChannelError::Kind(frame.kind))?;
    let head = Head { kind, number: frame.number, count: frame.count };
    Ok(Envelope::decode(head, frame.payload)?)
}

/// Accepts connections of backups.
pub struct Listener {
    socket: lockstep_transport::Listener,
    acceptor: Acceptor<Connection>,
}

impl Listener {
    /// Listens on this socket.
    pub fn new(socket: lockstep_transport::Listener) -> Self {
        Listener { socket, acceptor: Acceptor::new("the logging channel") }
    }

    /// The address on which it listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// The next connection whose hello has been received, but not handled. Cancelling the wait loses nothing.
    /// This host announces `terms` to the peer.
    pub(super) async fn accept(&mut self, terms: &Terms) -> Connection {
        let greet = |stream, address| {
            let greeted = Connection::greeted(stream, terms.clone());
            let failed = move |error: &ChannelError| {
                tracing::debug!(%address, error = error as &dyn std::error::Error, "no hello on the logging channel");
            };
            async move { greeted.await.inspect_err(failed).ok() }
        };
        self.acceptor.next(|| self.socket.accept(), greet).await
    }
}

/// Does what is possible at once. What has to wait is tried again by [`Connection::arrived`], which every driver awaits
/// before it sleeps.
fn now<T>(mut what: impl FnMut(&mut Context<'_>) -> T) -> T {
    // Without the limit that tokio has for the operations of a task's turn: it would keep messages back.
    let once = pin!(tokio::task::unconstrained(poll_fn(|context| Poll::Ready(what(context)))));
    match once.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => unreachable!("it is always ready"),
    }
}

/// Waits for an event on `connection`; forever without a connection.
pub async fn arrived(connection: &mut Option<Connection>) -> Result<ChannelEvent, ChannelError> {
    match connection {
        Some(connection) => connection.arrived().await,
        None => std::future::pending().await,
    }
}

impl Connection {
    /// Sends the outbox, then shuts the connection down and reads the remaining input. If there were unread input, the
    /// kernel would reset the connection and could discard the last data sent.
    pub async fn close(mut self) {
        let patience = std::time::Duration::from_secs(1);
        let _ = tokio::time::timeout(patience, async {
            self.stream.write_all(&self.outbox).await?;
            self.stream.shutdown().await?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        })
        .await;
    }
}
