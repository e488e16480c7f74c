//! Finds a daemon with this one's keys on the local link. If both machines have one address, IP cannot tell them apart:
//! the other hosts reach whichever has last answered ARP. So this uses Ethernet broadcasts.
//!
//! ```text
//! the sender's instance (u64), that of the daemon which has asked or 0 (u64), their HMAC under the member's keys
//! ```

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use anyhow::Context;
use lockstep_transport::roster;
use nix::libc;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike, SockaddrStorage, bind, recv, sendto, socket,
};
use ring::hmac;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::sleep;

use super::local::{self, INSTANCE};

/// The first that IEEE 802 leaves to local use.
const ETHER_TYPE: u16 = 0x88b5;
const SIGNED_BYTES: usize = 16;
const FRAME_BYTES: usize = SIGNED_BYTES + 32;
/// A question is sent so often, each time followed by the pause.
const QUESTIONS: usize = 2;
const PAUSE: Duration = Duration::from_millis(100);

/// A daemon's end of that exchange.
pub struct CloneProbe {
    socket: AsyncFd<OwnedFd>,
    key: hmac::Key,
    id: String,
}

fn broadcast_address(interface: u32) -> LinkAddr {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ETHER_TYPE.to_be(),
        sll_ifindex: interface as libc::c_int,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    // SAFETY: the pointer leads to a whole `sockaddr_ll`, which is copied.
    unsafe { LinkAddr::from_raw((&raw const address).cast(), None) }.expect("the family is AF_PACKET")
}

/// The interface that has this address, if it can broadcast.
fn interface_with(address: IpAddr) -> Option<u32> {
    let ip = |it: SockaddrStorage| {
        it.as_sockaddr_in().map(|it| IpAddr::from(it.ip())).or_else(|| Some(it.as_sockaddr_in6()?.ip().into()))
    };
    let found = nix::ifaddrs::getifaddrs().ok()?.find(|it| it.address.and_then(ip) == Some(address))?;
    if_nametoindex(found.interface_name.as_str()).ok().filter(|_| found.flags.contains(InterfaceFlags::IFF_BROADCAST))
}

impl CloneProbe {
    /// Opening the probe needs `CAP_NET_RAW`.
    pub fn open() -> anyhow::Result<Self> {
        let keys = local::keys()?.context("there are no keys")?;
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
        // All interfaces: the address may come later.
        bind(socket.as_raw_fd(), &broadcast_address(0))?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, keys.pem.as_bytes());
        // SAFETY: `socket` owns its descriptor, and nothing else can close or replace it.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(CloneProbe { socket, key, id: keys.id().into() })
    }

    /// `None`: nothing was sent, as by a machine that lacks the member's address.
    fn send(&self, asker: u64) -> Option<()> {
        let address = roster::known()?.with_id(&self.id)?.1.address?;
        let signed = [INSTANCE.to_be_bytes(), asker.to_be_bytes()].concat();
        let frame = [&signed[..], hmac::sign(&self.key, &signed).as_ref()].concat();
        let to = broadcast_address(interface_with(address)?);
        sendto(self.socket.as_raw_fd(), &frame, &to, MsgFlags::empty()).ok().map(drop)
    }

    /// Asks, and allows time for an answer to reach [`listen`](Self::listen).
    pub async fn ask(&self) {
        for _ in 0..QUESTIONS {
            if self.send(0).is_some() {
                sleep(PAUSE).await;
            }
        }
    }

    /// Answers the questions of others, until one answers this daemon's.
    pub async fn listen(&self) {
        loop {
            let mut frame = [0; FRAME_BYTES];
            let receive =
                |socket: &OwnedFd| recv(socket.as_raw_fd(), &mut frame, MsgFlags::empty()).map_err(io::Error::from);
            if self.socket.async_io(Interest::READABLE, receive).await.is_err() {
                sleep(PAUSE).await;
                continue;
            }
            let (signed, tag) = frame.split_at(SIGNED_BYTES);
            let [sender, asker] = [0, 1].map(|field| u64::from_be_bytes(signed.as_chunks().0[field]));
            if hmac::verify(&self.key, signed, tag).is_ok() && sender != *INSTANCE {
                match asker {
                    0 => _ = self.send(sender),
                    asker if asker == *INSTANCE => return,
                    _ => {}
                }
            }
        }
    }
}
