//! Accepts connections of NBD clients, and carries out their requests.
//!
//! A connection's requests run at the same time. Each holds a permit, and one for every byte that it transfers, until
//! its reply is written. So a client that sends much or reads little waits, and takes a limited amount of memory.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use lockstep_transport::accept::{Acceptor, TAKING_TIME, with_write_timeout};
use lockstep_transport::{Service, Stream};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::allocation;
use super::handshake::{Exports, Handshake, Next, hello};
use super::operation::{Operation, Refusal, check};
use super::protocol::{MAX_REQUEST, OptionHeader, Request, command, error_code, reply};
use crate::volume::Volume;

/// The most connections that are served at a time.
const CONNECTIONS: usize = 256;
/// The most requests of one connection that are in flight. Together they transfer at most [`MAX_REQUEST`] bytes.
const REQUESTS: usize = 128;
/// The largest data of a reply that is copied, to be sent together with others.
const SMALL: usize = 16 << 10;
/// How long a connection may be silent before the kernel asks whether the client's host is still there.
const SILENCE: Duration = Duration::from_secs(60);

/// Serves the volumes in `exports` until it is cancelled. A change of `exports` concerns later connections.
pub async fn serve<V: Volume>(listener: TcpListener, exports: watch::Receiver<Arc<Exports<V>>>) {
    serve_after(listener, exports, || async {}).await;
}

/// The same, and each new client waits for `update`, which brings the exports up to date.
pub(crate) async fn serve_after<V: Volume, F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    exports: watch::Receiver<Arc<Exports<V>>>,
    update: impl Fn() -> F,
) {
    let mut acceptor = Acceptor::new("NBD clients");
    let mut connections = JoinSet::new();
    let greet = |stream, from| {
        let (updated, exports) = (update(), exports.clone());
        async move {
            updated.await;
            let exports = exports.borrow().clone();
            let greeted = greet(stream, from, &exports).await;
            greeted.inspect_err(|error| tracing::debug!(%error, %from, "a handshake has failed")).ok().flatten()
        }
    };
    loop {
        tokio::select! {
            connection = acceptor.next(|| listener.accept(), greet) => {
                if connections.len() < CONNECTIONS {
                    connections.spawn(connection.run());
                } else {
                    tracing::warn!(from = %connection.from, "refused an NBD client: {CONNECTIONS} are connected");
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// A client that has chosen an export.
struct Connection<V> {
    stream: Stream,
    from: SocketAddr,
    volume: Arc<V>,
    agreed: Handshake,
}

async fn greet<V: Volume>(
    socket: TcpStream,
    from: SocketAddr,
    exports: &Exports<V>,
) -> io::Result<Option<Connection<V>>> {
    socket.set_nodelay(true)?;
    lockstep_transport::keep_alive(&socket, SILENCE)?;
    let mut must_encrypt = lockstep_transport::must_encrypt(from)? || lockstep_transport::check_peer(&socket).is_err();
    let mut stream = Stream::plain(socket);
    stream.write_all(&hello()).await?;
    let mut handshake = Handshake::new(stream.read_u32().await?)?;
    loop {
        let mut header = [0; OptionHeader::BYTES];
        stream.read_exact(&mut header).await?;
        let header = OptionHeader::decode(&header)?;
        let mut data = vec![0; header.length as usize];
        stream.read_exact(&mut data).await?;
        let mut replies = Vec::new();
        let next = match must_encrypt {
            true => handshake.answer_plain(header.option, &mut replies)?,
            false => handshake.answer(header.option, &data, exports, &mut replies)?,
        };
        stream.write_all(&replies).await?;
        match next {
            Next::Option => {}
            Next::Tls => {
                stream = stream.start_tls(Service::Nbd)?;
                must_encrypt = false;
            }
            Next::End => return Ok(None),
            Next::Requests(volume) => {
                return Ok(Some(Connection { stream, from, volume, agreed: handshake }));
            }
        }
    }
}

/// A reply that is ready, and the permits of its request.
struct Reply {
    head: Vec<u8>,
    data: Bytes,
    _permits: [OwnedSemaphorePermit; 2],
}

impl<V: Volume> Connection<V> {
    async fn run(self) {
        let (reader, writer) = tokio::io::split(self.stream);
        let (replies, ready) = mpsc::unbounded_channel();
        let writing = write_replies(ready, with_write_timeout(writer));
        tokio::pin!(writing);
        let ended = tokio::select! {
            // Requests in flight run to their end, whatever becomes of the connection.
            ended = read_requests(reader, &self.volume, self.agreed, replies) => ended.and(writing.await),
            failed = &mut writing => failed,
        };
        if let Err(error) = ended {
            tracing::debug!(%error, from = %self.from, "the connection of an NBD client has failed");
        }
    }
}

/// Reads requests and begins them, until the client ends the connection.
async fn read_requests<V: Volume>(
    reader: impl AsyncRead + Unpin,
    volume: &Arc<V>,
    agreed: Handshake,
    replies: mpsc::UnboundedSender<Reply>,
) -> io::Result<()> {
    let mut reader = BufReader::new(reader);
    let (requests, bytes) = (Arc::new(Semaphore::new(REQUESTS)), Arc::new(Semaphore::new(MAX_REQUEST as usize)));
    while !reader.fill_buf().await?.is_empty() {
        let mut header = [0; Request::BYTES];
        timeout(TAKING_TIME, reader.read_exact(&mut header)).await??;
        let request = Request::decode(&header)?;
        let transferred = match request.command {
            command::DISCONNECT => break,
            command::WRITE => request.length,
            // A longer read is refused.
            command::READ => request.length.min(MAX_REQUEST),
            _ => 0,
        };
        let permits = [
            requests.clone().acquire_owned().await.map_err(io::Error::other)?,
            bytes.clone().acquire_many_owned(transferred).await.map_err(io::Error::other)?,
        ];
        let data = match request.command {
            command::WRITE => read_data(&mut reader, request.length as usize).await?,
            _ => Bytes::new(),
        };
        let (volume, replies) = (volume.clone(), replies.clone());
        tokio::spawn(async move {
            let (head, data) = answer(&*volume, agreed, &request, data).await.unwrap_or_else(|failure| {
                let (code, why) = failure.code_and_reason();
                (reply(&request, agreed.structured, Err((code, &why))), Bytes::new())
            });
            // Without a receiver, the connection is gone.
            let _ = replies.send(Reply { head, data, _permits: permits });
        });
    }
    Ok(())
}

async fn read_data(reader: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Bytes> {
    let mut data = BytesMut::with_capacity(length);
    while data.len() < length {
        let mut rest = (&mut *reader).take((length - data.len()) as u64);
        if timeout(TAKING_TIME, rest.read_buf(&mut data)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(data.freeze())
}

/// Why a request has failed.
enum Failure {
    Refused(Refusal),
    Volume(io::Error),
}

impl Failure {
    /// The code, and a message of at most 4096 bytes, as the protocol demands.
    fn code_and_reason(self) -> (u32, String) {
        match self {
            Failure::Refused(refusal) => (refusal.code(), refusal.to_string()),
            Failure::Volume(error) => (error_code(&error), error.to_string().chars().take(1024).collect()),
        }
    }
}

/// Carries out a request. Returns the reply, and the data that follows it.
async fn answer(
    volume: &impl Volume,
    agreed: Handshake,
    request: &Request,
    data: Bytes,
) -> Result<(Vec<u8>, Bytes), Failure> {
    if request.command == command::BLOCK_STATUS && agreed.allocation {
        allocation::check(request, volume.size()).map_err(Failure::Refused)?;
        let extents = volume.extents(request.at, request.length.into()).await.map_err(Failure::Volume)?;
        return Ok((allocation::reply(request, &extents), Bytes::new()));
    }
    let operation = check(request, volume.size(), volume.read_only()).map_err(Failure::Refused)?;
    let data = perform(volume, operation, data).await.map_err(Failure::Volume)?;
    Ok((reply(request, agreed.structured, Ok(data.len() as u32)), data))
}

/// Carries out an operation. Returns what a read has found.
async fn perform(volume: &impl Volume, operation: Operation, data: Bytes) -> io::Result<Bytes> {
    match operation {
        Operation::Read { at, length } => return volume.read(at, length).await,
        Operation::Write { at, stable } => volume.write(at, data, stable).await?,
        Operation::Clear { at, length, may_free, stable } => {
            volume.clear(at, length.into(), may_free, stable).await?;
        }
        Operation::Flush => volume.flush().await?,
    }
    Ok(Bytes::new())
}

/// Writes replies until all requests are answered and no more can come.
async fn write_replies(
    mut ready: mpsc::UnboundedReceiver<Reply>,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut replies = Vec::new();
    while ready.recv_many(&mut replies, REQUESTS).await > 0 {
        let mut joined = BytesMut::new();
        for reply in replies.drain(..) {
            joined.extend_from_slice(&reply.head);
            if reply.data.len() <= SMALL {
                joined.extend_from_slice(&reply.data);
            } else {
                writer.write_all_buf(&mut joined.split().chain(reply.data)).await?;
            }
        }
        writer.write_all_buf(&mut joined).await?;
    }
    Ok(())
}
