//! A packet socket (packet(7)) on an interface of the host. It changes neither that interface's addresses nor its link.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;

use anyhow::Context;
use lockstep_machine::machine::packets::HEADER;
use nix::errno::Errno;
use nix::libc::{self, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_RET, BPF_W, c_int, sock_filter};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike, recv, sendmsg, socket};

use super::Interface;
use crate::net::port::lock;
use crate::net::socket_filter::{self, load, step};

/// A packet socket's virtio-net header lacks the last field of the guest's.
const SHORT_HEADER: usize = HEADER - 2;
const PACKET_VNET_HDR: c_int = 15;
const PACKET_MR_UNICAST: c_int = 3;
/// As much as a connection of the guest has in flight.
const BUFFER_BYTES: c_int = 4 << 20;

pub struct PacketSocket {
    socket: OwnedFd,
    interface: String,
    /// The index of the interface to which it is bound, and its Ethernet address.
    bound: Mutex<Option<(u32, [u8; 6])>>,
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Passes the frames to `mac` and to groups, unless they belong to a VLAN.
fn program([a, b, c, d, e, f]: [u8; 6]) -> [sock_filter; 12] {
    let ancillary = |field| load(BPF_W, (libc::SKF_AD_OFF + field) as u32);
    [
        ancillary(libc::SKF_AD_VLAN_TAG_PRESENT),
        step(BPF_JMP | BPF_JEQ, 0, 2, 0),
        ancillary(libc::SKF_AD_VLAN_TAG),
        step(BPF_JMP | BPF_JSET, 0xfff, 7, 0),
        load(BPF_B, 0),
        step(BPF_JMP | BPF_JSET, 1, 4, 0),
        load(BPF_W, 2),
        step(BPF_JMP | BPF_JEQ, u32::from_be_bytes([c, d, e, f]), 0, 3),
        load(BPF_H, 0),
        step(BPF_JMP | BPF_JEQ, u16::from_be_bytes([a, b]).into(), 0, 1),
        step(BPF_RET, u32::MAX, 0, 0),
        step(BPF_RET, 0, 0, 0),
    ]
}

fn link_address(index: u32, protocol: u16) -> LinkAddr {
    let (sll_hatype, sll_pkttype, sll_halen, sll_addr) = Default::default();
    let (sll_family, sll_protocol, sll_ifindex) = (libc::AF_PACKET as u16, protocol.to_be(), index as c_int);
    let address =
        libc::sockaddr_ll { sll_family, sll_protocol, sll_ifindex, sll_hatype, sll_pkttype, sll_halen, sll_addr };
    // SAFETY: the pointer leads to a whole `sockaddr_ll`, which is copied.
    unsafe { LinkAddr::from_raw((&raw const address).cast(), None) }.expect("the family is AF_PACKET")
}

impl PacketSocket {
    /// One that receives nothing yet. Only this step needs privileges.
    pub fn open(interface: &str) -> anyhow::Result<Self> {
        Interface::check_privileges()?;
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket =
            socket(AddressFamily::Packet, SockType::Raw, flags, None).context("cannot open a packet socket")?;
        let socket = PacketSocket { socket, interface: interface.into(), bound: Mutex::new(None) };
        socket.set(libc::SOL_PACKET, PACKET_VNET_HDR, &1)?;
        // Root of a container may not exceed the host's limit.
        for option in [libc::SO_RCVBUF, libc::SO_SNDBUF, libc::SO_RCVBUFFORCE, libc::SO_SNDBUFFORCE] {
            _ = socket.set(libc::SOL_SOCKET, option, &BUFFER_BYTES);
        }
        Ok(socket)
    }

    fn set<T>(&self, level: c_int, name: c_int, value: &T) -> io::Result<()> {
        socket_filter::set_option(self.as_fd(), level, name, value)
    }

    /// Receives what a card with this address would. That is final.
    pub fn listen_as(&self, mac: [u8; 6]) -> io::Result<()> {
        socket_filter::lock(self.as_fd(), &mut program(mac))?;
        self.bind(if_nametoindex(self.interface.as_str())?, mac)
    }

    fn bind(&self, index: u32, mac: [u8; 6]) -> io::Result<()> {
        nix::sys::socket::bind(self.socket.as_raw_fd(), &link_address(index, libc::ETH_P_ALL as u16))?;
        let mr_address = std::array::from_fn(|at| mac.get(at).copied().unwrap_or(0));
        for kind in [PACKET_MR_UNICAST, libc::PACKET_MR_ALLMULTI] {
            let request =
                libc::packet_mreq { mr_ifindex: index as c_int, mr_type: kind as u16, mr_alen: 6, mr_address };
            self.set(libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request)?;
        }
        *lock(&self.bound) = Some((index, mac));
        Ok(())
    }

    /// Binds it again if its interface was created anew, as by a change of the host's configuration.
    pub fn follow_interface(&self) {
        let Some((before, mac)) = *lock(&self.bound) else { return };
        if let Some(index) = if_nametoindex(self.interface.as_str()).ok().filter(|index| *index != before) {
            // The next look tries again.
            _ = self.bind(index, mac);
        }
    }

    /// Reads a frame behind the guest's header, and returns their length: 0 if it is lost. `None`: there is none.
    pub fn receive(&self, buffer: &mut [u8]) -> Option<usize> {
        const UNUSED: usize = HEADER - SHORT_HEADER;
        let length = match recv(self.socket.as_raw_fd(), &mut buffer[UNUSED..], MsgFlags::MSG_TRUNC) {
            Ok(length) if UNUSED + length <= buffer.len() => UNUSED + length,
            Err(Errno::EAGAIN) => return None,
            Ok(_) | Err(_) => return Some(0),
        };
        buffer.copy_within(UNUSED..HEADER, 0);
        buffer[SHORT_HEADER..HEADER].fill(0);
        // The guest takes merged TCP segments as one, but its card would refuse those of IPv6 and those with ECN.
        if matches!(buffer[1] & 0x7f, 1 | 4) {
            buffer[1..6].fill(0);
        }
        Some(length)
    }

    /// Sends a frame that follows the guest's header.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        let parts = [&packet[..SHORT_HEADER], &packet[HEADER..]].map(IoSlice::new);
        Ok(nix::sys::uio::writev(&self.socket, &parts).map(drop)?)
    }

    /// The same through the device with this index, for a socket that is not bound.
    pub fn send_through(&self, index: u32, packet: &[u8]) -> io::Result<()> {
        let parts = [&packet[..SHORT_HEADER], &packet[HEADER..]].map(IoSlice::new);
        let to = link_address(index, u16::from_be_bytes([packet[HEADER + 12], packet[HEADER + 13]]));
        Ok(sendmsg(self.socket.as_raw_fd(), &parts, &[], MsgFlags::empty(), Some(&to)).map(drop)?)
    }
}
