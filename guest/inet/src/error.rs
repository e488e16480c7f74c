//! Why a call on a socket fails.

/// The result of a call on a socket.
pub type Result<T = ()> = core::result::Result<T, Error>;

/// Each has one error number in POSIX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// Not possible yet. The socket is reported as changed when it may be.
    WouldBlock,
    /// The handshake has begun.
    InProgress,
    /// The handshake had begun before.
    Already,
    /// Another socket has the address, or this one is in the group already.
    AddressInUse,
    /// Not an address of this machine, or no port is free.
    AddressNotAvailable,
    /// There is no route.
    NetworkUnreachable,
    /// A neighbour does not answer, or a router says so.
    HostUnreachable,
    /// Nothing listens at the port.
    Refused,
    /// The peer has reset the connection.
    Reset,
    /// The handshake has failed, and its error was read before.
    Aborted,
    /// The peer has stopped answering.
    TimedOut,
    /// The socket cannot send any more.
    BrokenPipe,
    /// The socket has no peer.
    NotConnected,
    /// The socket has a peer already.
    IsConnected,
    /// The arguments do not fit the socket's state.
    Invalid,
    /// The datagram is too long for its protocol or its path.
    TooLong,
    /// The datagram has no destination.
    NoDestination,
    /// A broadcast needs [`Options::broadcast`](crate::Options::broadcast), or a router forbids the packet.
    Denied,
    /// The stack's memory is used up.
    NoMemory,
    /// The socket's protocol has no such call.
    Unsupported,
    /// The machine has no card.
    NoDevice,
    /// The peer does not understand the packet.
    Protocol,
}
