//! Reads the answers of a peer at an agent's port.

use std::io;

use lockstep_store::wire;
use lockstep_transport::Stream;
use tokio::time::timeout;

use super::{Answer, TIMEOUT};

/// Why a request to an agent has failed.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// The agent has no such file.
    #[error("the agent has no such file")]
    Missing,
    /// The agent refuses, for this reason.
    #[error("the agent refuses: {0}")]
    Refused(String),
    /// The answer does not fit the request.
    #[error("the answer is not that of an agent")]
    NoAgent,
    /// The connection or the local file has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The next answer, after any number of [`Answer::Working`].
pub(super) async fn answer(stream: &mut Stream) -> Result<Answer, FilesError> {
    let read = loop {
        match timeout(TIMEOUT, wire::read(stream)).await.map_err(io::Error::from)? {
            Ok((Answer::Working, _)) => {}
            read => break read,
        }
    };
    match read {
        Ok((Answer::Refused(why), _)) => Err(FilesError::Refused(why)),
        Ok((Answer::Missing, _)) => Err(FilesError::Missing),
        Ok((answer, _)) => Ok(answer),
        Err(wire::FrameError::Connection(error)) => Err(error.into()),
        Err(_) => Err(FilesError::NoAgent),
    }
}
