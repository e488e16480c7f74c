//! Sockets, and their options.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};

use crate::Service;

/// After this silence, the kernel asks the peer of a storage node's connection whether it is still there.
const SILENCE: Duration = Duration::from_secs(10);
/// How long such a peer may leave data unacknowledged.
const TAKING_TIME: Duration = Duration::from_secs(10);
/// A larger backlog stays in the process, where urgent messages can pass it. The kernel would take megabytes.
pub const MAX_UNSENT_BYTES: u32 = 256 << 10;

/// Any kind of connection.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

/// A new connection to a service.
pub async fn connect(address: impl ToSocketAddrs, service: Service) -> io::Result<TcpStream> {
    let socket = TcpStream::connect(address).await?;
    prepare(&socket, service).map(|()| socket)
}

/// Sets the options that a service needs.
pub fn prepare(socket: &TcpStream, service: Service) -> io::Result<()> {
    match service {
        Service::Channel => avoid_bbr(socket),
        Service::Storage => {
            avoid_bbr(socket);
            keep_alive(socket, SILENCE)?;
            setsockopt(socket, sockopt::TcpUserTimeout, &(TAKING_TIME.as_millis() as u32))?;
        }
        Service::Control | Service::Nbd | Service::ArbiterPeers | Service::ArbiterClients => {}
    }
    if !socket.peer_addr().is_ok_and(crate::local::is_loopback) {
        set_option(socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES);
    }
    // A congested link may drop a heartbeat several times. With TCP's back-off, three losses would be 1.4 s of silence.
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_THIN_LINEAR_TIMEOUTS, 1);
    socket.set_nodelay(true)
}

/// Whether both ends of a connection have the same address.
pub fn is_within_host(socket: &TcpStream) -> bool {
    matches!((socket.local_addr(), socket.peer_addr()), (Ok(own), Ok(peer)) if own.ip() == peer.ip())
}

/// BBR, the default congestion control of some systems, delays small frames by pacing them. It also ignores losses, so
/// its bulk data keeps a short queue full, and starves other connections for a second. If the kernel offers neither
/// alternative, its default stays.
fn avoid_bbr(socket: &TcpStream) {
    let offered = |name: &&str| setsockopt(socket, sockopt::TcpCongestion, &(*name).into()).is_ok();
    let _ = ["cubic", "reno"].iter().find(|name| offered(name));
}

/// Sets an option that only tunes a connection, so the kernel may lack it.
pub(crate) fn set_option(socket: &TcpStream, level: libc::c_int, name: libc::c_int, value: u32) {
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which `value` has.
    unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), length) };
}

/// Lets the kernel ask whether the peer's host is still there when a connection has been silent for this long.
pub fn keep_alive(socket: &impl AsFd, silence: Duration) -> io::Result<()> {
    let idle_s = silence.as_secs() as u32;
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    setsockopt(socket, sockopt::TcpKeepIdle, &idle_s)?;
    Ok(setsockopt(socket, sockopt::TcpKeepInterval, &idle_s.div_ceil(4))?)
}
