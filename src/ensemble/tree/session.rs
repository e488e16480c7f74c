//! Sessions: the part of a client's state that survives its connections.
//!
//! A session ends when its client closes it, or when the leader has received nothing from the client for the time-out.
//! The leader measures this with its own clock, and the decision is a normal log entry.

use std::sync::Arc;

use imbl::OrdSet;

/// Bytes of a session's password.
pub const PASSWORD_BYTES: usize = 16;

/// A session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The client needs it to resume the session.
    pub password: [u8; PASSWORD_BYTES],
    /// Time without a message after which it expires, in milliseconds.
    pub timeout_ms: u32,
    /// The zxid at which its connection was attached. Changes from earlier connections have no effect.
    pub attached: i64,
    /// Paths of the session's ephemeral nodes.
    pub ephemerals: OrdSet<Arc<str>>,
}
