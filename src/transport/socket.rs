//! Options of sockets.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;

use crate::Service;

/// After this silence, the kernel asks the peer of a storage node's connection whether it is still there.
const SILENCE: Duration = Duration::from_secs(10);
/// How long such a peer may leave data unacknowledged.
const TAKING_TIME: Duration = Duration::from_secs(10);

/// Sets the options that a service needs.
pub fn prepare(socket: &TcpStream, service: Service) -> io::Result<()> {
    match service {
        Service::Channel => {
            // The channel sends many small frames over a short link, and each of them is awaited. A congestion control
            // that paces them (BBR, the default on some systems) would delay them. If the kernel offers neither of
            // these two, keep its default.
            let offered = |name: &&str| setsockopt(socket, sockopt::TcpCongestion, &(*name).into()).is_ok();
            let _ = ["cubic", "reno"].iter().find(|name| offered(name));
        }
        Service::Storage => {
            keep_alive(socket, SILENCE)?;
            setsockopt(socket, sockopt::TcpUserTimeout, &(TAKING_TIME.as_millis() as u32))?;
        }
        Service::Control | Service::Nbd | Service::ArbiterPeers | Service::ArbiterClients => {}
    }
    socket.set_nodelay(true)
}

/// Lets the kernel ask whether the peer's host is still there when a connection has been silent for this long.
pub fn keep_alive(socket: &impl AsFd, silence: Duration) -> io::Result<()> {
    let idle_s = silence.as_secs() as u32;
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    setsockopt(socket, sockopt::TcpKeepIdle, &idle_s)?;
    Ok(setsockopt(socket, sockopt::TcpKeepInterval, &idle_s.div_ceil(4))?)
}
