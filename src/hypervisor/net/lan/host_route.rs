//! Lets a host reach the guest that it runs: a route to that one address leads to the [TUN device](super::host_link). It
//! has the source address of the host's interface, so the guest sees the same peer wherever it runs.

use std::io;
use std::net::Ipv4Addr;

use nix::libc;
use nix::net::if_::if_nametoindex;

use super::Interface;
use super::netlink::{Netlink, attribute};

/// The route is renewed after so many calls, because Linux drops it when the host's own address is renewed.
const RENEW_AFTER: u32 = 20;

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
            && let Err(error) = self.add(guest)
            && before != Some(guest)
        {
            tracing::warn!("this host does not reach {guest} while it runs the guest: {error:#}");
        }
    }

    fn add(&self, guest: Ipv4Addr) -> anyhow::Result<()> {
        let parent = Interface::find(Some(guest), Some(self.parent))?;
        // From another subnet, the host reaches the guest through a router.
        let Some((own, _)) = parent.own else { return Ok(()) };
        let source = attribute(libc::RTA_PREFSRC, &own.octets());
        Ok(self.change(libc::RTM_NEWROUTE, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, guest, &source)?)
    }

    fn change(&self, kind: u16, flags: libc::c_int, guest: Ipv4Addr, more: &[u8]) -> io::Result<()> {
        let properties = [libc::RT_TABLE_MAIN, libc::RTPROT_STATIC, libc::RT_SCOPE_LINK, libc::RTN_UNICAST];
        let header = [[libc::AF_INET as u8, 32, 0, 0], properties, [0; 4]].concat();
        let device = attribute(libc::RTA_OIF, &if_nametoindex(self.device)?.to_ne_bytes());
        Netlink::open()?.request(kind, flags, &[&header, &attribute(libc::RTA_DST, &guest.octets()), &device, more])
    }
}
