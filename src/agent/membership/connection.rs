//! Connects to the ports of other machines, with a time limit.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Time limit for a connection to be accepted, and for a member's question.
pub(crate) const ANSWER_TIME: Duration = Duration::from_secs(3);

/// The `ports` that accept no connection, each with the reason.
pub(crate) async fn closed_ports(ports: impl IntoIterator<Item = SocketAddr>) -> BTreeMap<SocketAddr, ErrorKind> {
    let probe = |at| async move { connect(at).await.err().map(|error| (at, error.kind())) };
    JoinSet::from_iter(ports.into_iter().map(probe)).join_all().await.into_iter().flatten().collect()
}

/// Waits at most [`ANSWER_TIME`].
pub async fn connect(address: impl ToSocketAddrs) -> std::io::Result<TcpStream> {
    timeout(ANSWER_TIME, TcpStream::connect(address)).await?
}
