//! `struct sockaddr_in` and `struct sockaddr_in6`.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv6Addr};

use linux_raw_sys::net::{AF_INET, AF_INET6};
use lockstep_inet::{Device, Endpoint};

use crate::errno::{Answer, EAFNOSUPPORT, EINVAL};
use crate::net::interfaces;

/// The family of any `struct sockaddr`.
pub fn family(bytes: &[u8]) -> Answer<u32> {
    bytes.first_chunk().map(|family| u16::from_le_bytes(*family).into()).ok_or(EINVAL)
}

/// Reads an address as one of this family, whatever it says.
pub fn read_as(family: u32, bytes: &[u8]) -> Answer<Endpoint> {
    let ip = match family {
        AF_INET => bytes.first_chunk::<16>().map(|bytes| IpAddr::from([bytes[4], bytes[5], bytes[6], bytes[7]])),
        // The scope may be missing. It does not matter with one card.
        _ => bytes.get(8..).and_then(<[u8]>::first_chunk::<16>).map(|ip| Ipv6Addr::from(*ip).to_canonical()),
    };
    Ok(Endpoint { ip: ip.ok_or(EINVAL)?, port: u16::from_be_bytes([bytes[2], bytes[3]]) })
}

/// Reads an address that must be of this family.
pub fn read(wanted: u32, bytes: &[u8]) -> Answer<Endpoint> {
    let endpoint = read_as(wanted, bytes)?;
    if family(bytes)? == wanted { Ok(endpoint) } else { Err(EAFNOSUPPORT) }
}

/// The bytes of an address in a family. IPv6 has IPv4 addresses as `::ffff:10.9.0.1`.
pub fn octets(family: u32, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) if family == AF_INET6 => ip.to_ipv6_mapped().octets().to_vec(),
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// An address for a socket of this family.
pub fn write(family: u32, Endpoint { ip, port }: Endpoint) -> Vec<u8> {
    let head = [(family as u16).to_le_bytes(), port.to_be_bytes()].concat();
    if family == AF_INET {
        return [&head[..], &octets(family, ip), &[0; 8]].concat();
    }
    let scoped = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let scope = if scoped { interfaces::index(Device::Card) } else { 0 };
    [&head[..], &[0; 4], &octets(family, ip), &scope.to_le_bytes()].concat()
}
