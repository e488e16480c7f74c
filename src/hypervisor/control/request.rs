//! Requests to a host: its status (once or repeatedly), a command for its machine, or a snapshot of the machine.

use crate::console_port::wire::{Answer, ClientMessage, Command, Reader, ServerMessage};
use crate::console_port::{DialError, Port, exchange, status_json};
use crate::status::Status;
use lockstep_machine::log::frame::{Frame, FrameKind};
use lockstep_transport::Stream;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::timeout;

/// Why a host did not answer.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {why}")]
pub struct RequestError {
    /// The host's console port.
    pub address: String,
    /// Why; part of the message.
    pub why: RequestErrorKind,
}

impl RequestError {
    /// Whether the host is reachable but no process listens at this port.
    pub fn is_refused(&self) -> bool {
        let RequestErrorKind::Dial(DialError::Connect(error)) = &self.why else { return false };
        error.kind() == ErrorKind::ConnectionRefused
    }
}

/// What is wrong with a request.
#[derive(Debug, thiserror::Error)]
pub enum RequestErrorKind {
    /// The host could not be used.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The answer cannot be decoded.
    #[error("its status cannot be read")]
    Status(#[source] serde_json::Error),
}

/// The status of the host at `address`.
pub async fn status(address: &str, patience: Duration) -> Result<Status, RequestError> {
    Port::at(address).status(patience).await
}

/// Sends `command` to the host at `address` and returns the answer. For a snapshot, use [`snapshot`].
pub async fn command(address: &str, command: Command, patience: Duration) -> Result<Answer, RequestError> {
    Port::at(address).command(command, patience).await
}

/// Asks the host at `address` for a snapshot. Calls `frame` for each frame, with the parsed frame and its bytes; the
/// last one is a close frame. Fails if the host sends nothing for `patience`.
pub async fn snapshot(
    address: &str,
    patience: Duration,
    frame: impl FnMut(Frame<'_>, &[u8]) -> std::io::Result<()>,
) -> Result<Answer, RequestError> {
    Port::at(address).snapshot(patience, frame).await
}

impl Port<'_> {
    /// Like [`status`].
    pub async fn status(self, patience: Duration) -> Result<Status, RequestError> {
        parse(self.status_json(patience).await, self.address)
    }

    /// Like [`command`].
    pub async fn command(self, command: Command, patience: Duration) -> Result<Answer, RequestError> {
        self.request(patience, ClientMessage::Control(command), answer).await.map_err(|why| self.failed(why))
    }

    /// Like [`snapshot`].
    pub async fn snapshot(
        self,
        patience: Duration,
        mut frame: impl FnMut(Frame<'_>, &[u8]) -> std::io::Result<()>,
    ) -> Result<Answer, RequestError> {
        let all = async {
            let (mut reader, mut writer) = self.open(patience).await?;
            let answer = timeout(
                patience,
                exchange(&mut reader, &mut writer, ClientMessage::Control(Command::Snapshot), answer),
            );
            let answer = answer.await.map_err(|_| DialError::Silent)??;
            let mut last = !answer.accepted;
            while !last {
                let next = timeout(patience, reader.frame()).await.map_err(|_| DialError::Silent)??;
                let (parsed, whole) = next.ok_or(DialError::Closed)?;
                if !matches!(parsed.kind, FrameKind::Transfer | FrameKind::Chunk | FrameKind::State | FrameKind::Close)
                {
                    return Err(DialError::NotLockstep);
                }
                last = parsed.kind == FrameKind::Close;
                frame(parsed, whole)?;
            }
            Ok(answer)
        };
        all.await.map_err(|why| self.failed(why))
    }

    /// A status names its VM, so one request is enough.
    async fn status_json(self, patience: Duration) -> Result<Vec<u8>, DialError> {
        let json = Port::at(self.address).request(patience, ClientMessage::StatusRequest, status_json).await?;
        self.check(&json).map(|()| json)
    }

    async fn request<T>(
        self,
        patience: Duration,
        message: ClientMessage<'_>,
        answer: impl Fn(ServerMessage<'_>) -> Option<T>,
    ) -> Result<T, DialError> {
        let all = async {
            let (mut reader, mut writer) = self.open(patience).await?;
            exchange(&mut reader, &mut writer, message, answer).await
        };
        timeout(patience, all).await.map_err(|_| DialError::Silent)?
    }

    fn failed(self, why: DialError) -> RequestError {
        RequestError { address: self.address.into(), why: why.into() }
    }
}

/// A connection over which a host's status is read repeatedly.
pub struct Watch {
    address: String,
    reader: Reader<ReadHalf<Stream>>,
    writer: WriteHalf<Stream>,
    patience: Duration,
}

impl Watch {
    /// Connects to the host at `address`.
    pub async fn connect(address: &str, patience: Duration) -> Result<Self, RequestError> {
        let (reader, writer) = Port::at(address).open(patience).await.map_err(|why| Port::at(address).failed(why))?;
        Ok(Watch { address: address.into(), reader, writer, patience })
    }

    /// The status now.
    pub async fn status(&mut self) -> Result<Status, RequestError> {
        let exchange = exchange(&mut self.reader, &mut self.writer, ClientMessage::StatusRequest, status_json);
        let json = timeout(self.patience, exchange).await.map_err(|_| DialError::Silent).flatten();
        parse(json, &self.address)
    }
}

fn answer(message: ServerMessage<'_>) -> Option<Answer> {
    match message {
        ServerMessage::Answer(answer) => Some(answer),
        _ => None,
    }
}

fn parse(json: Result<Vec<u8>, DialError>, address: &str) -> Result<Status, RequestError> {
    json.map_err(RequestErrorKind::Dial)
        .and_then(|json| serde_json::from_slice(&json).map_err(RequestErrorKind::Status))
        .map_err(|why| RequestError { address: address.into(), why })
}
