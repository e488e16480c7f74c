//! Holds a guest's disk writes, so that several volumes can be saved as of one moment. The guest runs on, as it would
//! with a slow disk.
//!
//! The request is a marked status request. The host answers when no write is under way. The hold ends with the client's
//! next message, with its connection, or after [`TIMEOUT`].

use std::time::Duration;

use lockstep_transport::Stream;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;

use crate::console_port::wire::{Answer, Reader, ServerMessage, encode_hold};
use crate::console_port::{DialError, Port};

/// The maximum duration of a hold. A stop waits longer for a disk that makes no progress.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// The host's side of a hold. The writes continue when it is dropped.
pub trait HeldWrites: Send + Sync {
    /// Whether this host has the disk, and no write is under way.
    fn is_quiescent(&self) -> bool;
}

/// Why writes are not held, or were not held to the end.
#[derive(Debug, thiserror::Error)]
pub enum HoldError {
    /// The host refuses, for this reason.
    #[error("{0}")]
    Refused(String),
    /// The connection has failed.
    #[error(transparent)]
    Dial(#[from] DialError),
}

/// The client's side of a hold.
pub struct Hold {
    reader: Reader<ReadHalf<Stream>>,
    writer: WriteHalf<Stream>,
}

impl Hold {
    /// Returns when the host at this console port has stopped writing.
    pub async fn begin(port: Port<'_>) -> Result<Self, HoldError> {
        let (reader, writer) = port.open(TIMEOUT).await?;
        let mut hold = Hold { reader, writer };
        hold.exchange().await.map(|()| hold)
    }

    /// Lets the writes continue. Fails unless they were held until now.
    pub async fn end(mut self) -> Result<(), HoldError> {
        self.exchange().await
    }

    async fn exchange(&mut self) -> Result<(), HoldError> {
        let mut out = Vec::new();
        encode_hold(&mut out);
        self.writer.write_all(&out).await.map_err(DialError::from)?;
        let answer = timeout(2 * TIMEOUT, self.reader.server_message()).await.map_err(|_| DialError::Silent)?;
        match answer.map_err(DialError::from)?.ok_or(DialError::Closed)? {
            ServerMessage::Answer(Answer { accepted: true, .. }) => Ok(()),
            ServerMessage::Answer(Answer { text, .. }) => Err(HoldError::Refused(text)),
            ServerMessage::Refused(refusal) => Err(DialError::Refused(refusal).into()),
            _ => Err(DialError::NotLockstep.into()),
        }
    }
}
