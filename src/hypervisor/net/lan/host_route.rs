//! Lets a host reach the guest that it runs: a route to that one address leads to a TAP device. The device has the
//! Ethernet address of the host's interface, and the route its IP address, so the guest sees the same peer wherever it
//! runs. Both vanish with the process.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

use super::Interface;

/// The route is renewed after so many calls, because Linux drops it when the host's own address is renewed.
const RENEW_AFTER: u32 = 20;

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Makes a request of rtnetlink(7). A VM's process may not start `ip`.
fn request(kind: u16, flags: libc::c_int, parts: &[&[u8]]) -> io::Result<()> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    let (body, flags) = (parts.concat(), (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16);
    let message =
        [&(16 + body.len() as u32).to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &body];
    send(socket.as_raw_fd(), &message.concat(), MsgFlags::empty())?;
    let mut answer = [0; 20];
    recv(socket.as_raw_fd(), &mut answer, MsgFlags::empty())?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(Errno::from_raw(-error).into()),
    }
}

/// Gives the TAP device its settings, and brings it up.
pub fn set_up(device: &str, like: &Interface) -> io::Result<()> {
    const ADDRESS_GENERATION: u16 = 8;
    const NONE: u8 = 1;
    let index = if_nametoindex(device)?;
    let set = |flags: u32, attributes: &[Vec<u8>]| {
        request(libc::RTM_SETLINK, 0, &[&[0, index, flags, flags].map(u32::to_ne_bytes).concat(), &attributes.concat()])
    };
    // The host may have no IPv6.
    _ = set(
        0,
        &[attribute(libc::IFLA_AF_SPEC, &attribute(libc::AF_INET6 as u16, &attribute(ADDRESS_GENERATION, &[NONE])))],
    );
    let mtu = attribute(libc::IFLA_MTU, &u32::from(like.mtu).to_ne_bytes());
    set(libc::IFF_UP as u32, &[attribute(libc::IFLA_ADDRESS, &like.mac), mtu])
}

/// The route.
pub struct HostRoute<'a> {
    device: &'a str,
    parent: &'a str,
    guest: Option<Ipv4Addr>,
    age: u32,
}

impl<'a> HostRoute<'a> {
    pub fn new(device: &'a str, parent: &'a str) -> Self {
        HostRoute { device, parent, guest: None, age: 0 }
    }

    /// Adds, changes or removes it.
    pub fn lead_to(&mut self, guest: Option<Ipv4Addr>) {
        self.age = if guest == self.guest { (self.age + 1) % RENEW_AFTER } else { 0 };
        let before = std::mem::replace(&mut self.guest, guest);
        if let Some(before) = before.filter(|_| before != guest) {
            // Linux may have dropped it.
            _ = self.change(libc::RTM_DELROUTE, 0, before, &[]);
        }
        if let Some(guest) = guest.filter(|_| self.age == 0)
            && let Err(error) = self.add(guest, before != Some(guest))
            && before != Some(guest)
        {
            tracing::warn!("this host does not reach {guest} while it runs the guest: {error:#}");
        }
    }

    fn add(&self, guest: Ipv4Addr, is_new: bool) -> anyhow::Result<()> {
        let parent = Interface::find(Some(guest), Some(self.parent))?;
        // From another subnet, the host reaches the guest through a router.
        let Some((own, _)) = parent.own else { return Ok(()) };
        if is_new {
            // udev may have given the device another Ethernet address.
            set_up(self.device, &parent)?;
        }
        let source = attribute(libc::RTA_PREFSRC, &own.octets());
        Ok(self.change(libc::RTM_NEWROUTE, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, guest, &source)?)
    }

    fn change(&self, kind: u16, flags: libc::c_int, guest: Ipv4Addr, more: &[u8]) -> io::Result<()> {
        let properties = [libc::RT_TABLE_MAIN, libc::RTPROT_STATIC, libc::RT_SCOPE_LINK, libc::RTN_UNICAST];
        let header = [[libc::AF_INET as u8, 32, 0, 0], properties, [0; 4]].concat();
        let device = attribute(libc::RTA_OIF, &if_nametoindex(self.device)?.to_ne_bytes());
        request(kind, flags, &[&header, &attribute(libc::RTA_DST, &guest.octets()), &device, more])
    }
}
