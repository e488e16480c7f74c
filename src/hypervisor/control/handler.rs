//! What a host implements to answer requests.

use std::net::SocketAddr;

use lockstep_os::task::AnyFuture;
use lockstep_transport::Stream;
use lockstep_transport::accept::TimedWriter;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

use super::hold::HeldWrites;
use crate::console_port::wire::{Answer, Command, Reader};
use crate::status::Status;

/// Answers requests about the machine. Its methods run on the server's thread and must not block.
pub trait ControlHandler: Send + Sync {
    /// The status of this host and its machine.
    fn status(&self) -> Status;
    /// Executes `command` for the client `requester`.
    fn command(&self, command: Command, requester: &Requester) -> Result<Pending, ControlError>;
    /// Takes a snapshot for the client `requester`. Returns the frames of a log that starts from it. If the last one is
    /// not a close frame, the snapshot failed.
    fn snapshot(&self, _requester: &Requester) -> Result<mpsc::Receiver<Vec<u8>>, ControlError> {
        Err(ControlError::NotPossible("this host takes no snapshots"))
    }
    /// Holds the guest's disk writes.
    fn hold_writes(&self) -> Result<Box<dyn HeldWrites>, ControlError> {
        Err(ControlError::NotPossible("this host cannot hold writes"))
    }
    /// Opens a tunnel to the guest's network card. Also returns the VM's name.
    fn tunnel(&self) -> Result<(String, Tunnel), ControlError> {
        Err(ControlError::NotPossible("this host has no tunnels"))
    }
}

/// Serves a connection that has become a tunnel.
pub type Tunnel = Box<dyn FnOnce(Reader<ReadHalf<Stream>>, TimedWriter<WriteHalf<Stream>>) -> AnyFuture<()> + Send>;

/// The result of a command.
pub enum Pending {
    /// The command is being executed. The text describes what is being done.
    Done(String),
    /// The answer will come later.
    Later(oneshot::Receiver<Answer>),
}

/// The client at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requester {
    /// Where the connection comes from.
    pub address: SocketAddr,
}

/// Why a command is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// Only the live host can do it.
    #[error("this host does not run the machine; ask {}", .0.as_deref().unwrap_or("the other host"))]
    NotLive(Option<String>),
    /// The guest has ended already.
    #[error("the guest has ended already")]
    Ended,
    /// It is not possible now or on this host; the reason.
    #[error("{0}")]
    NotPossible(&'static str),
}
