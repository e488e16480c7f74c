//! The option by which a proxy's SYN names its own client: the *origin*. Load balancers know it as TOA.

use alloc::vec::Vec;
use core::net::IpAddr;

use smoltcp::wire::TcpOption;

use crate::socket::Role;
use crate::{Endpoint, Id, Stack};

/// One of the two kinds for experiments. The port and the address follow.
const KIND: u8 = 254;

/// The origin among the options of a SYN.
pub(super) fn find(mut options: &[u8]) -> Option<Endpoint> {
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
pub(super) fn words(Endpoint { ip, port }: Endpoint) -> Vec<u32> {
    let mut words: Vec<u32> = match ip {
        IpAddr::V4(ip) => [ip.to_bits()].into(),
        IpAddr::V6(ip) => ip.octets().as_chunks().0.iter().map(|word| u32::from_be_bytes(*word)).collect(),
    };
    let [high, low] = port.to_be_bytes();
    words.insert(0, u32::from_be_bytes([KIND, 4 + 4 * words.len() as u8, high, low]));
    words
}

impl Stack {
    /// Lets a connection name the client for which it is made. Call this right after [`connect`](Self::connect).
    pub fn set_origin(&mut self, id: Id, origin: Endpoint) {
        if let Role::Connection(connection) = &mut self.sockets[id].role {
            connection.origin = Some(origin);
        }
    }

    /// The client that the peer has named. Any peer can claim one, and a SYN cookie has no room for it.
    pub fn origin(&self, id: Id) -> Option<Endpoint> {
        if let Role::Connection(connection) = &self.sockets[id].role { connection.origin } else { None }
    }
}
