//! Requests of rtnetlink(7). A VM's process may not start `ip`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// The start of a request about a device, which sets these flags.
pub fn link_header(index: u32, flags: libc::c_int) -> Vec<u8> {
    [0, index, flags as u32, flags as u32].map(u32::to_ne_bytes).concat()
}

/// A socket, which acts on the network namespace in which it was opened.
pub struct Netlink(OwnedFd);

impl Netlink {
    pub fn open() -> io::Result<Self> {
        Ok(Netlink(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?))
    }

    pub fn request(&self, kind: u16, flags: libc::c_int, parts: &[&[u8]]) -> io::Result<()> {
        let (body, flags) = (parts.concat(), (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16);
        let message =
            [&(16 + body.len() as u32).to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &body];
        send(self.0.as_raw_fd(), &message.concat(), MsgFlags::empty())?;
        let mut answer = [0; 20];
        recv(self.0.as_raw_fd(), &mut answer, MsgFlags::empty())?;
        let [.., a, b, c, d] = answer;
        match i32::from_ne_bytes([a, b, c, d]) {
            0 => Ok(()),
            error => Err(Errno::from_raw(-error).into()),
        }
    }

    /// Brings a device up, without a link-local address or neighbour discovery, so that it sends nothing by itself.
    pub fn bring_up(&self, index: u32, attributes: &[u8]) -> io::Result<()> {
        const ADDRESS_GENERATION: u16 = 8;
        const NONE: u8 = 1;
        let ipv6 = attribute(libc::AF_INET6 as u16, &attribute(ADDRESS_GENERATION, &[NONE]));
        // The host may have no IPv6.
        _ = self.request(libc::RTM_SETLINK, 0, &[&link_header(index, 0), &attribute(libc::IFLA_AF_SPEC, &ipv6)]);
        self.request(libc::RTM_SETLINK, 0, &[&link_header(index, libc::IFF_UP | libc::IFF_NOARP), attributes])
    }
}
