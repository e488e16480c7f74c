//! The port of a host that carries both the guest's console and the operator's requests: its messages, and how a client
//! connects to it.

pub mod wire;

use std::io;
use std::time::Duration;

use lockstep_machine::log::frame::FrameError;
use lockstep_transport::{Service, Stream};
use tokio::io::{ReadHalf, WriteHalf};
use wire::{Reader, Refusal, WireError};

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

/// Connects to a console port.
pub(crate) async fn open(
    address: &str,
    patience: Duration,
) -> Result<(Reader<ReadHalf<Stream>>, WriteHalf<Stream>), DialError> {
    let connected = lockstep_transport::connect(address, Service::Control, patience).await;
    let (reader, writer) = tokio::io::split(connected.map_err(DialError::Connect)?);
    Ok((Reader::new(reader), writer))
}
