//! Finds the host that runs the machine.
//!
//! All addresses are called at the same time, and the first host that attaches the session wins. A host that is not
//! live keeps the connection open and attaches the session as soon as it goes live, so a failover needs no polling.

use super::client::Timing;
use crate::console_port::wire::{self, Attach, Attached, ClientMessage, Purpose, Reader, ServerMessage};
use crate::console_port::{DialError, Port};
use crate::status::Role;
use lockstep_os::task;
use lockstep_transport::Stream;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A connection to the live host, attached.
pub(super) struct LiveConnection {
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
    Attached(Box<LiveConnection>),
    /// An intermediate result of a call.
    Note(Note),
}

/// Calls to several hosts. Dropping this closes them.
pub(super) struct Dials {
    calls: JoinSet<LiveConnection>,
    notes: mpsc::UnboundedReceiver<Note>,
    note: mpsc::UnboundedSender<Note>,
    /// The VM that is expected, if any.
    vm: Option<String>,
    /// The frame that attaches the session.
    attach: Vec<u8>,
    timing: Timing,
}

impl Dials {
    /// Calls `addresses` to attach a session. `attach` must stay valid until this is dropped.
    pub fn start<'a>(
        vm: Option<String>,
        addresses: impl Iterator<Item = &'a String>,
        attach: Attach,
        purpose: Purpose,
        timing: Timing,
    ) -> Self {
        let (note, notes) = mpsc::unbounded_channel();
        let mut dials = Dials { calls: JoinSet::new(), notes, note, vm, attach: Vec::new(), timing };
        wire::encode_attach(&attach, purpose, &mut dials.attach);
        addresses.for_each(|address| dials.call(address.clone()));
        dials
    }

    /// Calls another address.
    pub fn call(&mut self, address: String) {
        self.calls.spawn(task::any(call(
            address,
            self.vm.clone(),
            self.attach.clone(),
            self.timing,
            self.note.clone(),
        )));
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
async fn call(
    address: String,
    vm: Option<String>,
    attach: Vec<u8>,
    timing: Timing,
    notes: mpsc::UnboundedSender<Note>,
) -> LiveConnection {
    let mut pause = timing.retry_min;
    loop {
        let mut parked = false;
        match attempt(Port { address: &address, vm: vm.as_deref() }, &attach, timing, &notes, &mut parked).await {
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
    port: Port<'_>,
    attach: &[u8],
    timing: Timing,
    notes: &mpsc::UnboundedSender<Note>,
    parked: &mut bool,
) -> Result<LiveConnection, DialError> {
    let (address, (mut reader, mut writer)) = (port.address, port.open(timing.hello).await?);
    let mut out = attach.to_vec();
    let mut patience = timing.hello;
    loop {
        writer.write_all(&out).await?;
        out.clear();
        let message = timeout(patience, reader.server_message()).await.map_err(|_| DialError::Silent)??;
        match message.ok_or(DialError::Closed)? {
            ServerMessage::Attached(attached) => {
                return Ok(LiveConnection { address: address.to_owned(), reader, writer, attached });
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
