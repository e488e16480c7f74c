//! The option by which a proxy names its own client: the *origin*. Load balancers know it as TOA.
//!
//! TCP has it in the SYN. UDP has it in each packet, behind the end of the datagram, where other stacks ignore it.

use alloc::vec::Vec;
use core::net::IpAddr;

use smoltcp::wire::TcpOption;

use crate::lan::is_inner;
use crate::socket::Role;
use crate::{Endpoint, Id, Stack};

/// One of TCP's two kinds for experiments. The port and the address follow.
const KIND: u8 = 254;

/// The origin among the options of a SYN, or in the bytes behind a datagram.
pub(crate) fn find(mut options: &[u8]) -> Option<Endpoint> {
    loop {
        match TcpOption::parse(options).ok()? {
            (_, TcpOption::Unknown { kind: KIND, data: &[high, low, ref ip @ ..] }) => {
                let ip =
                    <[u8; 4]>::try_from(ip).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from));
                return Some(Endpoint { ip: ip.ok()?.to_canonical(), port: u16::from_be_bytes([high, low]) });
            }
            (_, TcpOption::EndOfList) => return None,
            (rest, _) => options = rest,
        }
    }
}

/// The option, in words of a header.
pub(crate) fn words(Endpoint { ip, port }: Endpoint) -> Vec<u32> {
    let mut words: Vec<u32> = match ip {
        IpAddr::V4(ip) => [ip.to_bits()].into(),
        IpAddr::V6(ip) => ip.octets().as_chunks().0.iter().map(|word| u32::from_be_bytes(*word)).collect(),
    };
    let [high, low] = port.to_be_bytes();
    words.insert(0, u32::from_be_bytes([KIND, 4 + 4 * words.len() as u8, high, low]));
    words
}

impl Stack {
    /// Lets a socket name the client for which it is made. Call this right after [`connect`](Self::connect).
    pub fn set_origin(&mut self, id: Id, origin: Endpoint) {
        match &mut self.sockets[id].role {
            Role::Connection(connection) => connection.origin = Some(origin),
            Role::Datagrams(datagrams) => datagrams.origin = Some(origin),
            Role::Idle | Role::Listener(_) => {}
        }
    }

    /// Believes the origins that these peers name. At first, no peer is believed.
    pub fn trust_proxies(&mut self, is_proxy: fn(IpAddr) -> bool) {
        self.is_proxy = is_proxy;
    }

    /// The client of a TCP connection from a trusted proxy. A SYN cookie has no room for it.
    pub fn origin(&self, id: Id) -> Option<Endpoint> {
        let socket = &self.sockets[id];
        let Role::Connection(connection) = &socket.role else { return None };
        let is_trusted = (self.is_proxy)(socket.remote?.ip);
        connection.origin.filter(|origin| is_trusted && (origin.ip.is_ipv4() || socket.v6))
    }

    /// The client of a datagram from a trusted proxy. `trailer`: the bytes behind the datagram.
    ///
    /// Anybody can forge a datagram's source, so no client may pose as this machine or as one of lockstep's networks.
    pub(crate) fn origin_of_datagram(&self, from: IpAddr, trailer: &[u8]) -> Option<Endpoint> {
        let origin = (self.is_proxy)(from).then(|| find(trailer)).flatten()?;
        let ip = origin.ip;
        let is_unicast = !ip.is_unspecified() && !ip.is_multicast() && !self.ip.is_broadcast(ip);
        (is_unicast && origin.port != 0 && !self.ip.is_own(ip) && !is_inner(ip)).then_some(origin)
    }
}
