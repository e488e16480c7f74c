//! Lets the ZooKeeper client reach a server by TLS. The client can connect by itself only; with its own TLS, it would
//! not check the server's role, and bring a second implementation of all algorithms. So it connects to this process,
//! which passes the data on.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::RawFd;

use lockstep_machine::os::task;
use lockstep_transport::Stream;
use nix::sys::socket::{SockaddrIn, getpeername, getsockname};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::CONNECT_PATIENCE;

/// Returns an address for one connection of this process, which then leads to the other end of `server`.
pub async fn open(mut server: Stream) -> io::Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    task::spawn(async move {
        while let Ok(Ok((mut client, from))) = timeout(CONNECT_PATIENCE, listener.accept()).await {
            if is_own(from, address) && client.set_nodelay(true).is_ok() {
                drop(listener);
                // Both sides notice the end by themselves.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                return;
            }
        }
    });
    Ok(address.to_string())
}

/// Whether this process has the socket that is connected from `from` to `to`. Other users of this host must not use
/// this process's keys.
fn is_own(from: SocketAddr, to: SocketAddr) -> bool {
    let address = |name: nix::Result<SockaddrIn>| name.ok().map(|name| SocketAddr::from((name.ip(), name.port())));
    let connects =
        |socket: RawFd| address(getsockname(socket)) == Some(from) && address(getpeername(socket)) == Some(to);
    let all = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).any(connects)
}
