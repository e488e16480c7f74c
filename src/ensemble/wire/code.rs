//! The protocol's error codes (ZooKeeper 3.8, `KeeperException.Code`).

/// An error code of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[repr(i32)]
pub enum Code {
    /// In a failed multi: an operation after the one that failed.
    #[error("runtime inconsistency")]
    RuntimeInconsistency = -2,
    /// The request is invalid.
    #[error("marshalling error")]
    MarshallingError = -5,
    /// The operation is unknown or not supported.
    #[error("unimplemented")]
    Unimplemented = -6,
    /// An argument is invalid, usually a path.
    #[error("bad arguments")]
    BadArguments = -8,
    /// The node does not exist.
    #[error("no node")]
    NoNode = -101,
    /// The node's ACL does not allow it.
    #[error("no auth")]
    NoAuth = -102,
    /// The node has another version.
    #[error("bad version")]
    BadVersion = -103,
    /// Ephemeral nodes cannot have children.
    #[error("no children for ephemerals")]
    NoChildrenForEphemerals = -108,
    /// The node already exists.
    #[error("node exists")]
    NodeExists = -110,
    /// The node has children.
    #[error("not empty")]
    NotEmpty = -111,
    /// The session has ended.
    #[error("session expired")]
    SessionExpired = -112,
    /// The ACL is invalid.
    #[error("invalid ACL")]
    InvalidAcl = -114,
    /// The client's authentication failed.
    #[error("auth failed")]
    AuthFailed = -115,
    /// Another connection has taken over the session.
    #[error("session moved")]
    SessionMoved = -118,
    /// There is no such watch to remove.
    #[error("no watcher")]
    NoWatcher = -121,
    /// Members cannot be changed through this protocol.
    #[error("reconfiguration disabled")]
    ReconfigDisabled = -123,
}

impl Code {
    /// The number in replies.
    pub fn number(self) -> i32 {
        self as i32
    }
}
