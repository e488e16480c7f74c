//! The messages between writers, readers and nodes.

use super::history::Generations;
use super::{Batch, MAX_BATCH_BYTES, NodeId, Token};
use serde::{Deserialize, Serialize};

/// A request to a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Request {
    /// The sender's epoch and generation.
    pub token: Token,
    /// What the node is to do.
    pub body: RequestBody,
}

/// A request that no writer sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The history of a beginning is empty, out of order, or of a later generation.
    #[error("the history of generation {0} is not valid")]
    History(u64),
    /// A batch has no entries, is too long, or does not follow the one before.
    #[error("the batch at entry {0} is empty or too long, or does not follow the one before")]
    Batch(u64),
}

impl Request {
    /// Checks what the types do not express. The driver does this with every request that it receives.
    pub fn check(&self) -> Result<(), RequestError> {
        let generation = self.token.generation;
        match &self.body {
            RequestBody::Begin { start, history, .. } => {
                let is_known = history.newest().is_some_and(|newest| newest.generation <= generation);
                if is_known && history.is_valid(*start) { Ok(()) } else { Err(RequestError::History(generation)) }
            }
            RequestBody::Append { batches, .. } => {
                let mut expected = batches.first().map_or(0, |batch| batch.first);
                for batch in batches {
                    if batch.count == 0 || batch.bytes.len() > MAX_BATCH_BYTES || batch.first != expected {
                        return Err(RequestError::Batch(batch.first));
                    }
                    expected = batch.end();
                }
                Ok(())
            }
            RequestBody::Seal | RequestBody::Copy { .. } | RequestBody::Read { .. } => Ok(()),
        }
    }
}

/// What a node is to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RequestBody {
    /// Refuse older tokens from now on, and say what you have. Answer: [`ReplyBody::Sealed`].
    Seal,
    /// Store the log with this history: cut off what does not belong to it. A writer repeats this to ask how much a
    /// node has. Answer: [`ReplyBody::Stored`].
    Begin {
        /// Entries below this number are not needed any more.
        start: u64,
        /// Entries below this number are durable. A writer that appends nothing more tells the last ones here.
        durable: u64,
        /// The log's history. Its newest generation is that of the token, or an earlier one while a recovery copies the
        /// log that it has found.
        history: Generations,
    },
    /// Store these entries, if they follow those that you have. Answer, to the writer: [`ReplyBody::Stored`].
    Append {
        /// Entries below this number are not needed any more.
        start: u64,
        /// Entries below this number are durable.
        durable: u64,
        /// The entries.
        batches: Vec<Batch>,
    },
    /// Send this node the entries from `first` on, as [`RequestBody::Append`] with the same token. It has missed them.
    Copy {
        /// The node.
        to: NodeId,
        /// Number of the first entry that it lacks.
        first: u64,
    },
    /// Send me the entries from `first` on. The writer's own host gets all of them, others get what is durable. Answer:
    /// [`ReplyBody::Entries`].
    Read {
        /// Number of the first entry.
        first: u64,
    },
}

/// A node's reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Reply {
    /// The newest token that the node has seen.
    pub token: Token,
    /// The reply.
    pub body: ReplyBody,
}

/// What a node replies.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReplyBody {
    /// The node refuses older tokens. Its log survives a power failure.
    Sealed(Extent),
    /// The log of the token's generation is stable below `end`.
    Stored {
        /// Entries below this number are not needed any more.
        start: u64,
        /// The number after that of the last entry.
        end: u64,
        /// The node's disk is full: it takes no more entries until its log is allowed to start later.
        full: bool,
        /// The node cannot read this entry any more. Another node has to send it again.
        damaged: Option<u64>,
    },
    /// The request's token is older than that of this reply.
    Refused,
    /// Entries, in order. The first batch contains the requested one. None: there are no more for now.
    Entries {
        /// The node has no entries below this number any more.
        start: u64,
        /// The entries.
        batches: Vec<Batch>,
    },
    /// Like [`Sealed`](Self::Sealed), but the node's disk has gone back in time, and it has not caught up. It may have
    /// acknowledged more than this log has. Release 0.8 cannot read this reply, and so does not count the node either.
    SealedWithGap(Extent),
}

/// The part of a log that a node has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Extent {
    /// Entries below this number are not needed any more: a snapshot covers them.
    pub start: u64,
    /// The number after that of the last entry.
    pub end: u64,
    /// Who wrote the entries. It may go on after `end`, if the node does not have everything yet.
    pub history: Generations,
}

impl Extent {
    /// Whether this entry is in the log.
    pub fn has(&self, entry: u64) -> bool {
        (self.start..self.end).contains(&entry)
    }
}
