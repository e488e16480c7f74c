//! Lets the ZooKeeper client reach a server by TLS. The client can connect by itself only; with its own TLS, it would
//! not check the server's role, and bring a second implementation of all algorithms. So it connects to this process,
//! which passes the data on, and takes over the [pings].

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::RawFd;

use lockstep_os::task;
use lockstep_transport::Stream;
use nix::sys::socket::{SockaddrIn, getpeername, getsockname};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{CONNECT_PATIENCE, pings};

/// The answer to a client whose session has expired. All is zero but the lengths of the frame and of the password.
const EXPIRED: [u8; 41] = {
    let mut frame = [0; 41];
    (frame[3], frame[23]) = (37, 16);
    frame
};

/// Returns an address for one connection of this process, which then leads to the other end of `server`.
pub async fn open(server: Stream) -> io::Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    task::spawn(async move {
        let mut client = accept_own(listener).await?;
        if pings::carry(&mut client, server).await.is_ok() {
            return Ok(());
        }
        // The client would try to connect again for as long as it believes its session to last.
        let listener = TcpListener::bind(address).await?;
        let _ = client.shutdown().await;
        let mut again = accept_own(listener).await?;
        again.write_all(&EXPIRED).await?;
        timeout(CONNECT_PATIENCE, tokio::io::copy(&mut again, &mut tokio::io::sink())).await?.map(drop)
    });
    Ok(address.to_string())
}

/// Accepts one connection of this process.
async fn accept_own(listener: TcpListener) -> io::Result<TcpStream> {
    loop {
        let (client, from) = timeout(CONNECT_PATIENCE, listener.accept()).await??;
        if is_own(from, listener.local_addr()?) && client.set_nodelay(true).is_ok() {
            return Ok(client);
        }
    }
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
