//! Finds the host that runs the machine.
//!
//! All addresses are called at the same time, and the first host that attaches the session wins. A host that is not
//! live keeps the connection open and attaches the session as soon as it goes live, so a failover needs no polling.

use super::client::Timing;
use super::status::Role;
use super::wire::{Attach, Attached, ClientMessage, Reader, Refusal, ServerMessage, WireError};
use crate::log::frame::FrameError;
use crate::os::task;
use lockstep_transport::{Service, Stream};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Why a host could not be used.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No connection.
    #[error("cannot connect ({0}): is lockstep running there, and is this its console port?")]
    Connect(io::Error),
    /// The connection was accepted, but nothing was received.
    #[error("connected, but got no answer: is this lockstep's console port?")]
    Silent,
    /// Another program or service uses the port.
    #[error("another program answers there, not lockstep's console port")]
    NotLockstep,
    /// The other end has another version.
    #[error("{0}: use the same version of lockstep on both hosts")]
    Version(FrameError),
    /// The host refuses.
    #[error("the host refuses: {0}")]
    Refused(Refusal),
    /// The connection failed, or a message was malformed.
    #[error(transparent)]
    Wire(WireError),
    /// The host closed the connection.
    #[error("the host closed the connection")]
    Closed,
}

impl DialError {
    /// Whether it is useless to try again.
    pub fn is_final(&self) -> bool {
        match self {
            DialError::NotLockstep | DialError::Version(_) => true,
            DialError::Refused(refusal) => !matches!(refusal, Refusal::Busy(_) | Refusal::Superseded),
            DialError::Connect(_) | DialError::Silent | DialError::Wire(_) | DialError::Closed => false,
        }
    }
}

impl From<WireError> for DialError {
    fn from(error: WireError) -> Self {
        match error {
            WireError::Frame(FrameError::Magic(_)) => DialError::NotLockstep,
            WireError::Frame(version @ FrameError::Version(_)) => DialError::Version(version),
            other => DialError::Wire(other),
        }
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        DialError::Wire(WireError::Io(error))
    }
}

/// A connection to the live host, attached.
pub(super) struct Link {
    pub address: String,
    pub reader: Reader<ReadHalf<Stream>>,
    pub writer: WriteHalf<Stream>,
    pub attached: Attached,
}

/// An intermediate result of a call.
pub(super) enum Note {
    /// It failed, and will be tried again.
    Failed { address: String, error: DialError },
    /// The host answers, but is not live yet.
    Waiting { address: String, role: Role, peer: Option<String> },
}

/// What [`Dials::next`] reports.
pub(super) enum News {
    /// A host has attached the session.
    Attached(Box<Link>),
    /// An intermediate result of a call.
    Note(Note),
}

/// Calls to several hosts. Dropping this closes them.
pub(super) struct Dials {
    calls: JoinSet<Link>,
    notes: mpsc::UnboundedReceiver<Note>,
    note: mpsc::UnboundedSender<Note>,
    attach: Attach,
    timing: Timing,
}

impl Dials {
    /// Calls `addresses` to attach a session. `attach` must stay valid until this is dropped.
    pub fn start<'a>(addresses: impl Iterator<Item = &'a String>, attach: Attach, timing: Timing) -> Self {
        let (note, notes) = mpsc::unbounded_channel();
        let mut dials = Dials { calls: JoinSet::new(), notes, note, attach, timing };
        addresses.for_each(|address| dials.call(address.clone()));
        dials
    }

    /// Calls another address.
    pub fn call(&mut self, address: String) {
        self.calls.spawn(task::any(call(address, self.attach, self.timing, self.note.clone())));
    }

    /// The next event. Never completes while there are no calls. Cancellation safe.
    pub async fn next(&mut self) -> News {
        loop {
            tokio::select! {
                biased;
                link = self.calls.join_next() => match link {
                    Some(Ok(link)) => return News::Attached(Box::new(link)),
                    // A call ends only with a link. If one panicked, the runtime has reported that.
                    Some(Err(_)) => {}
                    None => std::future::pending().await,
                },
                Some(note) = self.notes.recv() => return News::Note(note),
            }
        }
    }
}

/// Calls one address until it attaches.
async fn call(address: String, attach: Attach, timing: Timing, notes: mpsc::UnboundedSender<Note>) -> Link {
    let mut pause = timing.retry_min;
    loop {
        let mut parked = false;
        match attempt(&address, &attach, timing, &notes, &mut parked).await {
            Ok(link) => return link,
            Err(error) => {
                let is_final = error.is_final();
                let _ = notes.send(Note::Failed { address: address.clone(), error });
                pause = match (parked, is_final) {
                    (_, true) => timing.retry_max,
                    (true, false) => timing.retry_min,
                    (false, false) => pause,
                };
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(timing.retry_max);
    }
}

async fn attempt(
    address: &str,
    attach: &Attach,
    timing: Timing,
    notes: &mpsc::UnboundedSender<Note>,
    parked: &mut bool,
) -> Result<Link, DialError> {
    let (mut reader, mut writer) = open(address, timing.hello).await?;
    let mut out = Vec::new();
    ClientMessage::Attach(*attach).encode(&mut out);
    let mut patience = timing.hello;
    loop {
        writer.write_all(&out).await?;
        out.clear();
        let message = timeout(patience, reader.server_message()).await.map_err(|_| DialError::Silent)??;
        match message.ok_or(DialError::Closed)? {
            ServerMessage::Attached(attached) => {
                return Ok(Link { address: address.to_owned(), reader, writer, attached });
            }
            ServerMessage::NotLive(not_live) => {
                let _ =
                    notes.send(Note::Waiting { address: address.to_owned(), role: not_live.role, peer: not_live.peer });
            }
            ServerMessage::KeepAlive => ClientMessage::KeepAlive.encode(&mut out),
            ServerMessage::Refused(refusal) => return Err(DialError::Refused(refusal)),
            _ => return Err(DialError::NotLockstep),
        }
        *parked = true;
        patience = timing.silence;
    }
}

/// Connects to a console port.
pub(super) async fn open(
    address: &str,
    patience: Duration,
) -> Result<(Reader<ReadHalf<Stream>>, WriteHalf<Stream>), DialError> {
    let connected = lockstep_transport::connect(address, Service::Control, patience).await;
    let (reader, writer) = tokio::io::split(connected.map_err(DialError::Connect)?);
    Ok((Reader::new(reader), writer))
}
