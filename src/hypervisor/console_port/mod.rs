//! The port of a host that carries both the guest's console and the operator's requests: its messages, and how a client
//! connects to it.

pub mod wire;

use std::io;
use std::time::Duration;

use lockstep_machine::log::frame::FrameError;
use lockstep_transport::{Service, Stream};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;
use wire::{ClientMessage, Reader, Refusal, ServerMessage, WireError};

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
    pub(crate) fn is_final(&self) -> bool {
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

/// A console port, and the VM that a client expects there. A record can outlive its replica, and the port may then be
/// another VM's.
#[derive(Clone, Copy, Debug)]
pub struct Port<'a> {
    /// `HOST:PORT`.
    pub address: &'a str,
    /// `None`: the user has named the port, and means whatever runs there.
    pub vm: Option<&'a str>,
}

impl<'a> Port<'a> {
    /// The port at this address, of any VM.
    pub fn at(address: &'a str) -> Self {
        Port { address, vm: None }
    }

    /// The port of this VM.
    pub fn of(vm: &'a str, address: &'a str) -> Self {
        Port { address, vm: Some(vm) }
    }

    /// Connects. The VM is checked on the same connection, so no other process can take the port in between.
    pub(crate) async fn open(self, patience: Duration) -> Result<Connection, DialError> {
        let connected = lockstep_transport::connect(self.address, Service::Control, patience).await;
        let (reader, mut writer) = tokio::io::split(connected.map_err(DialError::Connect)?);
        let mut reader = Reader::new(reader);
        if self.vm.is_some() {
            let status = exchange(&mut reader, &mut writer, ClientMessage::StatusRequest, status_json);
            self.check(&timeout(patience, status).await.map_err(|_| DialError::Silent)??)?;
        }
        Ok((reader, writer))
    }

    /// Fails if this status names another VM. That counts as a closed port: the expected replica has ended.
    pub(crate) fn check(self, status: &[u8]) -> Result<(), DialError> {
        #[derive(serde::Deserialize)]
        struct Named {
            vm: String,
        }
        match (self.vm, serde_json::from_slice(status)) {
            (Some(expected), Ok(Named { vm })) if vm != expected => {
                let text = format!("the port is now that of VM {vm:?}");
                Err(DialError::Connect(io::Error::new(io::ErrorKind::ConnectionRefused, text)))
            }
            _ => Ok(()),
        }
    }
}

type Connection = (Reader<ReadHalf<Stream>>, WriteHalf<Stream>);

/// Sends a request, and returns what `answer` takes from the reply.
pub(crate) async fn exchange<T>(
    reader: &mut Reader<ReadHalf<Stream>>,
    writer: &mut WriteHalf<Stream>,
    message: ClientMessage<'_>,
    answer: impl Fn(ServerMessage<'_>) -> Option<T>,
) -> Result<T, DialError> {
    let mut out = Vec::new();
    message.encode(&mut out);
    writer.write_all(&out).await?;
    loop {
        match reader.server_message().await?.ok_or(DialError::Closed)? {
            ServerMessage::KeepAlive => {}
            ServerMessage::Refused(refusal) => return Err(DialError::Refused(refusal)),
            message => return answer(message).ok_or(DialError::NotLockstep),
        }
    }
}

pub(crate) fn status_json(message: ServerMessage<'_>) -> Option<Vec<u8>> {
    match message {
        ServerMessage::Status(json) => Some(json.to_vec()),
        _ => None,
    }
}
