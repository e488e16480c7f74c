//! The console port's server: one task for each connection, between its socket and the [`ConsoleBuffer`].
//!
//! ```text
//!   accepted ──Attach──> parked ──host is live──> attached ──ended, lost, superseded──> closed
//!      │ StatusRequest, Control: answered in every state
//! ```
//!
//! A [`Stranger`] gets only the status. Status requests and commands are possible even when the maximum number of
//! clients has attached. If there are too many connections that have not attached, the oldest of them is closed.
//!
//! A client that attaches to a host which is not live stays connected, and is attached as soon as the host goes live.
//! So a failover needs no polling and no extra round trip. Connections do not affect each other: an error is reported
//! to the client that caused it, and closes its connection only.

use super::buffer::{Admission, Attachment, ConsoleBuffer};
use super::input::InputError;
use crate::console_port::wire::{
    Answer, Attach, Attached, ClientMessage, Command, NotLive, PAYLOAD_MAX, Purpose, Reader, Refusal, ServerMessage,
    WireError,
};
use crate::control::handler::{ControlHandler, Pending, Requester, Tunnel};
use crate::status::Role;
use lockstep_machine::machine::Backend;
use lockstep_os::task;
use lockstep_transport::accept::{Acceptor, with_write_timeout};
use lockstep_transport::{Listener, Stranger, Stream};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

mod attached;
mod exec;
mod hold;

/// The most clients attached to one host at a time. (For connections that have not attached, the limit is
/// [`GREETINGS`](lockstep_transport::accept::GREETINGS).)
pub const ATTACHED_MAX: usize = 64;
/// The most tunnels of one host. Each VM that sends to this one has two.
const TUNNELS_MAX: usize = 1024;
/// A server that has nothing else to send sends a keep-alive at this interval.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(50);
/// A client must send a whole message at least this often (keep-alives count).
pub const CLIENT_SILENCE_MAX: Duration = Duration::from_secs(10);
/// How long a shutdown waits for clients to read the remaining output.
const GRACE: Duration = Duration::from_millis(500);

/// Why a connection was closed early.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// It could not be read, or a message was malformed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// No whole message came in time.
    #[error("the client was silent for {} s", CLIENT_SILENCE_MAX.as_secs())]
    Silent,
    /// The input does not fit the earlier input.
    #[error(transparent)]
    Input(#[from] InputError),
    /// Input, or a second attach, at the wrong time.
    #[error("{0} at the wrong time")]
    OutOfPlace(&'static str),
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        ConnectionError::Wire(WireError::Io(error))
    }
}

/// What a connection works with.
#[derive(Clone)]
struct Shared {
    console: Arc<ConsoleBuffer>,
    control: Arc<dyn ControlHandler>,
    closing: watch::Receiver<bool>,
    /// Why this connection's client may only read the status.
    stranger: Option<Stranger>,
}

/// Serves the console port until `shutdown` completes. Then it sends clients the output that has been released, and
/// closes the connections.
pub async fn serve(
    listener: Listener,
    console: Arc<ConsoleBuffer>,
    control: Arc<dyn ControlHandler>,
    shutdown: impl Future<Output = ()>,
) {
    let (close, closing) = watch::channel(false);
    let shared = Shared { console, control, closing, stranger: None };
    // No time limit here: each message has its own.
    let mut acceptor = Acceptor::with_time("the console port", Duration::MAX);
    let mut attached = tokio::task::JoinSet::new();
    let mut tunnels = tokio::task::JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let greet = |mut stream: Stream, address| {
        let mut shared = shared.clone();
        async move {
            let mut closing = shared.closing.clone();
            shared.stranger = tokio::select! {
                biased;
                () = closed(&mut closing) => return None,
                stranger = timeout(CLIENT_SILENCE_MAX, stream.stranger()) => stranger.ok()?.ok()?,
            };
            let (reader, writer) = tokio::io::split(stream);
            let mut client = Client {
                reader: Reader::new(reader),
                writer: with_write_timeout(writer),
                requester: Requester { address },
                shared,
            };
            let wanted = client.until_it_attaches().await.inspect_err(|error| closed_with(address, error)).ok()??;
            Some((client, wanted))
        }
    };
    loop {
        let (mut client, wanted) = tokio::select! {
            () = &mut shutdown => break,
            greeted = acceptor.next(|| listener.accept_strangers_too(), &greet) => greeted,
            Some(_) = attached.join_next() => continue,
            Some(_) = tunnels.join_next() => continue,
        };
        let attach = match wanted {
            Wanted::Console(attach) => attach,
            Wanted::Tunnel(tunnel) => {
                if tunnels.len() < TUNNELS_MAX {
                    tunnels.spawn(tunnel(client.reader, client.writer));
                }
                continue;
            }
        };
        let busy = attached.len() >= ATTACHED_MAX;
        attached.spawn(task::any(async move {
            let result = match busy {
                false => client.serve(attach).await,
                true => refuse(&mut client.writer, Refusal::Busy(ATTACHED_MAX as u32)).await,
            };
            let _ = result.inspect_err(|error| closed_with(client.requester.address, error));
        }));
    }
    drop(listener);
    close.send_replace(true);
    // Connections that are still open after this time are dropped with the set.
    let _ = timeout(GRACE, async {
        acceptor.finish().await;
        while attached.join_next().await.is_some() {}
    })
    .await;
}

fn closed_with(address: SocketAddr, error: &ConnectionError) {
    tracing::debug!(%address, %error, "console connection closed");
}

/// Serves one connection over any stream.
pub async fn serve_connection(
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    requester: Requester,
    console: Arc<ConsoleBuffer>,
    control: Arc<dyn ControlHandler>,
) -> Result<(), ConnectionError> {
    let (_open, closing) = watch::channel(false);
    let mut client = Client {
        reader: Reader::new(reader),
        writer,
        requester,
        shared: Shared { console, control, closing, stranger: None },
    };
    match client.until_it_attaches().await? {
        Some(Wanted::Console(attach)) => client.serve(attach).await,
        Some(Wanted::Tunnel(_)) => Err(ConnectionError::OutOfPlace("a tunnel")),
        None => Ok(()),
    }
}

/// What a client stays for.
enum Wanted {
    Console(Attach),
    Tunnel(Tunnel),
}

/// A connection.
struct Client<R, W> {
    reader: Reader<R>,
    writer: W,
    requester: Requester,
    shared: Shared,
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> Client<R, W> {
    /// Answers requests until the client attaches. `None`: it has left.
    async fn until_it_attaches(&mut self) -> Result<Option<Wanted>, ConnectionError> {
        let result = accepted(&mut self.reader, &mut self.writer, &self.requester, &self.shared).await;
        if !matches!(result, Ok(Some(_))) {
            self.close(result.as_ref().err()).await;
        }
        result
    }

    /// Serves the client once it has attached.
    async fn serve(&mut self, attach: Attach) -> Result<(), ConnectionError> {
        let Client { reader, writer, requester, shared } = &mut *self;
        let result = async {
            let purpose = reader.purpose();
            let Some((attachment, attached)) = parked(reader, writer, requester, shared, attach, purpose).await? else {
                return Ok(());
            };
            let attachment = AttachmentGuard { console: shared.console.clone(), attachment, purpose };
            let attachment = &attachment.attachment;
            match purpose {
                Purpose::Console => attached::serve(reader, writer, requester, shared, attachment, attached).await,
                Purpose::Exec => exec::serve(reader, writer, shared, attachment, attached).await,
            }
        }
        .await;
        self.close(result.as_ref().err()).await;
        result
    }

    /// Closes the connection, and first tells the client the reason if that takes little time. If a socket is closed
    /// while it has unread data, the kernel resets the connection and the last message may be lost. So the data is read
    /// first.
    async fn close(&mut self, error: Option<&ConnectionError>) {
        let last_message = async {
            match error {
                Some(error) => refuse(&mut self.writer, Refusal::BadMessage(error.to_string())).await,
                None => Ok(self.writer.shutdown().await?),
            }
        };
        let _ = timeout(GRACE, async { last_message.await.is_ok() && self.reader.discard().await.is_ok() }).await;
    }
}

/// Detaches the client when dropped, also when the task is cancelled.
struct AttachmentGuard {
    console: Arc<ConsoleBuffer>,
    attachment: Attachment,
    purpose: Purpose,
}

impl Drop for AttachmentGuard {
    fn drop(&mut self) {
        match self.purpose {
            Purpose::Console => self.console.detach(&self.attachment),
            Purpose::Exec => self.console.detach_exec(&self.attachment),
        }
    }
}

/// Answers requests until the client attaches. `None`: it has left.
async fn accepted(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    requester: &Requester,
    shared: &Shared,
) -> Result<Option<Wanted>, ConnectionError> {
    let (mut out, mut closing) = (Vec::new(), shared.closing.clone());
    loop {
        let message = tokio::select! {
            biased;
            () = closed(&mut closing) => return Ok(None),
            message = timeout(CLIENT_SILENCE_MAX, reader.client_message()) => {
                message.map_err(|_| ConnectionError::Silent)??
            }
        };
        if let Some(stranger) = shared.stranger
            && !matches!(message, Some(ClientMessage::StatusRequest | ClientMessage::KeepAlive) | None)
        {
            return refuse(writer, Refusal::Denied(stranger.to_string())).await.map(|()| None);
        }
        match message {
            Some(ClientMessage::Attach(attach)) => return Ok(Some(Wanted::Console(attach))),
            Some(ClientMessage::Input { .. }) => return Err(ConnectionError::OutOfPlace("input")),
            Some(ClientMessage::StatusRequest) => match (reader.was_marked(), shared.stranger) {
                (false, _) => answer_status(shared, &mut out),
                (true, None) => return hold::serve(reader, writer, &*shared.control).await.map(|()| None),
                (true, Some(stranger)) => {
                    return refuse(writer, Refusal::Denied(stranger.to_string())).await.map(|()| None);
                }
            },
            Some(ClientMessage::Control(Command::Snapshot)) => {
                return send_snapshot(writer, requester, shared).await.map(|()| None);
            }
            Some(ClientMessage::Control(Command::Tunnel)) => return open_tunnel(writer, shared).await,
            Some(ClientMessage::Control(command)) => answer_control(shared, requester, command, &mut out).await,
            Some(ClientMessage::KeepAlive) => {}
            None => return Ok(None),
        }
        writer.write_all(&out).await?;
        out.clear();
    }
}

/// Waits until the server closes.
async fn closed(closing: &mut watch::Receiver<bool>) {
    // An error means that the server is gone.
    let _ = closing.wait_for(|&closing| closing).await;
}

/// Waits until this host is live. `None`: the client has left or was refused.
async fn parked(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    requester: &Requester,
    shared: &Shared,
    attach: Attach,
    purpose: Purpose,
) -> Result<Option<(Attachment, Attached)>, ConnectionError> {
    let (console, mut closing) = (&shared.console, shared.closing.clone());
    let mut reported: Option<NotLive> = None;
    let mut out = Vec::new();
    let (mut last_received, mut last_sent) = (Instant::now(), Instant::now());
    loop {
        let mut changed = pin!(console.changed());
        changed.as_mut().enable();
        let admission = if purpose == Purpose::Exec { console.attach_exec(&attach) } else { console.attach(&attach) };
        match admission {
            Admission::Attached(attachment, attached) => return Ok(Some((attachment, attached))),
            Admission::Refused(refusal) => {
                refuse(writer, refusal).await?;
                return Ok(None);
            }
            Admission::NotLive(not_live) if reported.as_ref() == Some(&not_live) => {}
            Admission::NotLive(not_live) => {
                ServerMessage::NotLive(not_live.clone()).encode(&mut out);
                reported = Some(not_live);
            }
        }
        if !out.is_empty() {
            writer.write_all(&out).await?;
            out.clear();
            last_sent = Instant::now();
        }
        tokio::select! {
            biased;
            () = closed(&mut closing) => return Ok(None),
            () = changed => {}
            message = timeout_at(last_received + CLIENT_SILENCE_MAX, reader.client_message()) => {
                last_received = Instant::now();
                match message.map_err(|_| ConnectionError::Silent)?? {
                    Some(ClientMessage::Attach(_)) => return Err(ConnectionError::OutOfPlace("a second attach")),
                    Some(ClientMessage::Input { .. }) => return Err(ConnectionError::OutOfPlace("input")),
                    Some(ClientMessage::StatusRequest) => answer_status(shared, &mut out),
                    Some(ClientMessage::Control(command)) => answer_control(shared, requester, command, &mut out).await,
                    Some(ClientMessage::KeepAlive) => {}
                    None => return Ok(None),
                }
            }
            () = sleep_until(last_sent + KEEP_ALIVE) => ServerMessage::KeepAlive.encode(&mut out),
        }
    }
}

fn answer_status(shared: &Shared, out: &mut Vec<u8>) {
    let mut status = shared.control.status();
    status.console = shared.console.console_status();
    status.backend = Some(Backend::current().name().into());
    status.kernel = shared.console.kernel();
    status.storing = shared.console.storing_status();
    if matches!(status.role, Role::Primary | Role::Unprotected) {
        status.guest_memory = shared.console.guest_memory();
    }
    if status.role != Role::Backup {
        status.services = shared.console.with_services(|services| services.now.clone());
    }
    let json = status.to_wire().ok().filter(|json| json.len() <= PAYLOAD_MAX);
    ServerMessage::Status(json.as_deref().unwrap_or(b"{}")).encode(out);
}

async fn answer_control(shared: &Shared, requester: &Requester, command: Command, out: &mut Vec<u8>) {
    let answer = match shared.control.command(command, requester) {
        Ok(Pending::Done(text)) => Answer { accepted: true, text },
        Ok(Pending::Later(answer)) => answer
            .await
            .unwrap_or_else(|_| Answer { accepted: false, text: "the host did not answer; it may have ended".into() }),
        Err(error) => Answer { accepted: false, text: error.to_string() },
    };
    tracing::info!(address = %requester.address, ?command, accepted = answer.accepted, "control");
    ServerMessage::Answer(answer).encode(out);
}

/// Answers the request for a tunnel. `None`: it is refused.
async fn open_tunnel(
    writer: &mut (impl AsyncWrite + Unpin),
    shared: &Shared,
) -> Result<Option<Wanted>, ConnectionError> {
    let (tunnel, text) = match shared.control.tunnel() {
        Ok((vm, tunnel)) => (Some(tunnel), vm),
        Err(error) => (None, error.to_string()),
    };
    let mut out = Vec::new();
    ServerMessage::Answer(Answer { accepted: tunnel.is_some(), text }).encode(&mut out);
    writer.write_all(&out).await?;
    Ok(tunnel.map(Wanted::Tunnel))
}

/// Sends a snapshot, if the host can take one. Then the connection ends.
async fn send_snapshot(
    writer: &mut (impl AsyncWrite + Unpin),
    requester: &Requester,
    shared: &Shared,
) -> Result<(), ConnectionError> {
    let (mut out, mut closing) = (Vec::new(), shared.closing.clone());
    let (mut frames, answer) = match shared.control.snapshot(requester) {
        Ok(frames) => (Some(frames), Answer { accepted: true, text: "a snapshot is being taken".into() }),
        Err(error) => (None, Answer { accepted: false, text: error.to_string() }),
    };
    ServerMessage::Answer(answer).encode(&mut out);
    writer.write_all(&out).await?;
    while let Some(receiver) = &mut frames {
        // A client that does not read is disconnected, because the guest's pages wait in memory for it.
        let next = tokio::select! {
            biased;
            _ = closing.wait_for(|&closing| closing) => None,
            next = receiver.recv() => next,
        };
        match next {
            Some(frame) => {
                timeout(CLIENT_SILENCE_MAX, writer.write_all(&frame)).await.map_err(|_| ConnectionError::Silent)??;
            }
            None => frames = None,
        }
    }
    Ok(())
}

async fn refuse(mut writer: impl AsyncWrite + Unpin, refusal: Refusal) -> Result<(), ConnectionError> {
    let mut out = Vec::new();
    ServerMessage::Refused(refusal).encode(&mut out);
    writer.write_all(&out).await?;
    writer.shutdown().await?;
    Ok(())
}
