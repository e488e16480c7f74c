//! Asks the host to drop the broadcasts to a UDP port without a socket. Each would wake the machine, and enter its log.
//!
//! A host may forget or ignore such a request: the next broadcast brings another one.

use alloc::collections::BTreeMap;

use crate::ip::packet::protocol;
use crate::{Protocol, SECOND, Stack};

/// An Ethernet type for experiments (IEEE 802). No host passes it on.
const ETHERTYPE: u16 = 0x88b5;
/// The most ports that are muted at a time.
pub const MAX_PORTS: usize = 1024;
/// The shortest time between two requests for one port.
const REPEAT_NS: u64 = SECOND;
/// The stack itself listens there.
const DHCP_CLIENT: u16 = 68;
/// Such a socket gets the datagrams of all ports.
const RAW_UDP: Protocol = Protocol::Raw(protocol::UDP);

/// Running guests depend on its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Drop the broadcasts and multicasts to this port.
    Mute(u16),
    /// Forget all earlier requests.
    UnmuteAll,
}

impl Request {
    /// The one in a frame, if there is any.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        match *frame.get(12..)?.strip_prefix(&ETHERTYPE.to_be_bytes())? {
            [0, ..] => Some(Request::UnmuteAll),
            [1, high, low, ..] => Some(Request::Mute(u16::from_be_bytes([high, low]))),
            _ => None,
        }
    }
}

/// The ports that a host may have muted, each with the time of its last request.
pub(super) type Muted = BTreeMap<u16, u64>;

impl Stack {
    /// A broadcast or multicast has come for this port.
    pub(crate) fn mute_if_unused(&mut self, port: u16) {
        let (now, Some(lan)) = (self.ip.now, &mut self.ip.lan) else { return };
        let is_used = port == DHCP_CLIENT
            || !self.ports.at(Protocol::Udp, port).is_empty()
            || !self.ports.at(RAW_UDP, protocol::UDP.into()).is_empty()
            || [true, false].iter().any(|&is_v4| lan.settings.ports.contains_key(&(Protocol::Udp, is_v4, port)));
        if is_used || lan.muted.get(&port).is_some_and(|asked| now < asked + REPEAT_NS) {
            return;
        }
        lan.muted.insert(port, now);
        if lan.muted.len() > MAX_PORTS {
            return self.unmute_all();
        }
        self.ip.send_frame([0; 6], ETHERTYPE, &[&[1], &port.to_be_bytes()]);
    }

    /// A socket has got this port. The request leaves before anything that it sends.
    pub(crate) fn unmute(&mut self, protocol: Protocol, port: u16) {
        let Some(muted) = self.ip.lan.as_ref().map(|lan| &lan.muted) else { return };
        if protocol == Protocol::Udp && muted.contains_key(&port) || protocol == RAW_UDP && !muted.is_empty() {
            self.unmute_all();
        }
    }

    fn unmute_all(&mut self) {
        self.ip.lan.iter_mut().for_each(|lan| lan.muted.clear());
        self.ip.send_frame([0; 6], ETHERTYPE, &[&[0]]);
    }
}
