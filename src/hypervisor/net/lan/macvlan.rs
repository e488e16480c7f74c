//! Reaches the host's macvlan containers. Linux gives them only frames that come from the wire or from another macvlan
//! device, so the guest's frames then leave through one. The containers' frames pass the packet socket anyway.
//!
//! That device is in a network namespace of its own: no network manager sees it, and it vanishes with the process. It is
//! created only once the interface has other children, because it keeps the interface from serving ipvlan or a bridge.

use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use anyhow::{Context, anyhow};
use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, unshare};

use super::interface::table;
use super::netlink::{Netlink, attribute, link_header};
use super::packet_socket::PacketSocket;

/// The device's index. Older kernels require that it is also free in the host's namespace.
const INDEX: u32 = 0x7fff_0000;

/// Whether devices are stacked on an interface, in whichever namespace. Each of them makes it join the group of all
/// hosts once more.
pub fn has_children(interface: &str) -> bool {
    table("dev_mcast").iter().any(|words| match &words[..] {
        [_, name, users, _, group] => name == interface && group == "01005e000001" && users != "1",
        _ => false,
    })
}

struct Namespace {
    file: File,
    netlink: Netlink,
    socket: PacketSocket,
}

impl Namespace {
    fn new() -> anyhow::Result<Self> {
        let enter = || -> anyhow::Result<Self> {
            unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace")?;
            let file = File::open("/proc/thread-self/ns/net")?;
            Ok(Namespace { file, netlink: Netlink::open()?, socket: PacketSocket::open("")? })
        };
        std::thread::Builder::new().spawn(enter)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn create_device(&self, parent: u32) -> std::io::Result<()> {
        const MODE: u16 = 1;
        const BRIDGE: u32 = 4;
        let mode = attribute(MODE, &BRIDGE.to_ne_bytes());
        let kind = [attribute(libc::IFLA_INFO_KIND, b"macvlan"), attribute(libc::IFLA_INFO_DATA, &mode)];
        let request = [
            link_header(INDEX, 0),
            attribute(libc::IFLA_LINK, &parent.to_ne_bytes()),
            attribute(libc::IFLA_NET_NS_FD, &self.file.as_raw_fd().to_ne_bytes()),
            attribute(libc::IFLA_LINKINFO, &kind.concat()),
        ];
        Netlink::open()?.request(libc::RTM_NEWLINK, libc::NLM_F_CREATE | libc::NLM_F_EXCL, &[&request.concat()])?;
        self.netlink.bring_up(INDEX, &[])
    }
}

pub struct Macvlan {
    /// Its failure matters only once the device is needed.
    namespace: anyhow::Result<Namespace>,
    /// The index of the interface for which the device was last needed, or 0.
    parent: AtomicU32,
    is_up: AtomicBool,
}

impl Macvlan {
    /// Does what a confined process cannot do any more.
    pub fn prepare() -> Self {
        Macvlan { namespace: Namespace::new(), parent: 0.into(), is_up: false.into() }
    }

    /// Creates the device if it is needed. That is tried once for each interface of this name.
    pub fn follow(&self, interface: &str) -> anyhow::Result<()> {
        let Ok(parent) = if_nametoindex(interface) else { return Ok(()) };
        if parent == self.parent.load(Relaxed) {
            return Ok(());
        }
        self.is_up.store(false, Relaxed);
        if has_children(interface) {
            self.parent.store(parent, Relaxed);
            let namespace = self.namespace.as_ref().map_err(|error| anyhow!("{error:#}"))?;
            namespace.create_device(parent).context("cannot create a macvlan device")?;
            self.is_up.store(true, Relaxed);
        }
        Ok(())
    }

    /// Sends a packet through the device if that works, and otherwise through `direct`.
    pub fn send(&self, packet: &[u8], direct: &PacketSocket) -> std::io::Result<()> {
        let namespace = self.namespace.as_ref().ok().filter(|_| self.is_up.load(Relaxed));
        match namespace.map(|namespace| namespace.socket.send_through(INDEX, packet)) {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => Err(error),
            Some(Err(_)) | None => direct.send(packet),
        }
    }
}
