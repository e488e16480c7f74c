//! Reads and writes the headers of IPv4 and IPv6.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use smoltcp::wire::{Ipv4Packet, Ipv6Packet, checksum};

/// The numbers of protocols and of IPv6's extension headers.
pub(crate) mod protocol {
    pub const HOP_BY_HOP: u8 = 0;
    pub const ICMP: u8 = 1;
    pub const IGMP: u8 = 2;
    pub const TCP: u8 = 6;
    pub const UDP: u8 = 17;
    pub const FRAGMENT: u8 = 44;
    pub const ICMPV6: u8 = 58;
    pub const DESTINATION_OPTIONS: u8 = 60;
}

/// What both versions' headers say. Both addresses are of one version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: u8,
    pub hop_limit: u8,
    pub class: u8,
    pub dont_fragment: bool,
}

/// A packet's place in a larger one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fragment {
    pub identifier: u32,
    pub offset: usize,
    pub more: bool,
}

pub(crate) struct Packet<'a> {
    pub header: Header,
    pub fragment: Option<Fragment>,
    pub payload: &'a [u8],
}

impl Header {
    pub fn new(from: IpAddr, to: IpAddr, protocol: u8) -> Self {
        Header { from, to, protocol, hop_limit: 64, class: 0, dont_fragment: false }
    }

    pub fn icmp(from: IpAddr, to: IpAddr) -> Self {
        Self::new(from, to, if to.is_ipv4() { protocol::ICMP } else { protocol::ICMPV6 })
    }

    /// Its bytes, without options and extension headers.
    pub fn length(&self) -> usize {
        if self.to.is_ipv4() { 20 } else { 40 }
    }

    /// Writes it for `payload` more bytes. Only IPv4 has room for `fragment` in the header itself.
    pub fn write(&self, to: &mut [u8], payload: usize, fragment: Fragment) {
        if let (IpAddr::V4(source), IpAddr::V4(destination)) = (self.from, self.to) {
            let place =
                u16::from(self.dont_fragment) << 14 | u16::from(fragment.more) << 13 | (fragment.offset / 8) as u16;
            to[..2].copy_from_slice(&[0x45, self.class]);
            to[2..4].copy_from_slice(&((20 + payload) as u16).to_be_bytes());
            to[4..6].copy_from_slice(&(fragment.identifier as u16).to_be_bytes());
            to[6..8].copy_from_slice(&place.to_be_bytes());
            to[8..12].copy_from_slice(&[self.hop_limit, self.protocol, 0, 0]);
            to[12..16].copy_from_slice(&source.octets());
            to[16..20].copy_from_slice(&destination.octets());
            let sum = !checksum::data(&to[..20]);
            to[10..12].copy_from_slice(&sum.to_be_bytes());
        } else {
            to[..4].copy_from_slice(&(6 << 28 | u32::from(self.class) << 20).to_be_bytes());
            to[4..6].copy_from_slice(&(payload as u16).to_be_bytes());
            to[6..8].copy_from_slice(&[self.protocol, self.hop_limit]);
            to[8..24].copy_from_slice(&as_v6(self.from).octets());
            to[24..40].copy_from_slice(&as_v6(self.to).octets());
        }
    }

    pub fn to_bytes(self, payload: usize) -> Vec<u8> {
        let mut bytes = alloc::vec![0; self.length()];
        self.write(&mut bytes, payload, Fragment::default());
        bytes
    }

    /// The sum of `payload` and, if its protocol wants that, of the pseudo header.
    fn sum(&self, payload: &[u8]) -> u16 {
        if matches!(self.protocol, protocol::ICMP | protocol::IGMP) {
            return checksum::data(payload);
        }
        // The prefix of a mapped IPv4 address adds 0xffff, which is a zero in this arithmetic.
        let [from, to] = [self.from, self.to].map(|ip| checksum::data(&as_v6(ip).octets()));
        checksum::combine(&[from, to, self.protocol.into(), payload.len() as u16, checksum::data(payload)])
    }

    pub fn is_checksum_right(&self, payload: &[u8]) -> bool {
        self.sum(payload) == 0xffff
    }

    /// Computes the checksum of `payload`, whose place in it is `at`.
    pub fn fill_checksum(&self, payload: &mut [u8], at: usize) {
        payload[at..at + 2].fill(0);
        let sum = !self.sum(payload);
        // For UDP, 0 means that there is no checksum.
        let sum = if sum == 0 && self.protocol == protocol::UDP { 0xffff } else { sum };
        payload[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    }
}

pub(crate) fn as_v6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

/// Reads an IPv4 packet, and skips its options.
pub(crate) fn parse_v4(bytes: &[u8]) -> Option<Packet<'_>> {
    let packet = Ipv4Packet::new_checked(bytes).ok()?;
    if packet.version() != 4 || packet.header_len() < 20 || !packet.verify_checksum() {
        return None;
    }
    let header = Header {
        from: packet.src_addr().into(),
        to: packet.dst_addr().into(),
        protocol: packet.next_header().into(),
        hop_limit: packet.hop_limit(),
        class: bytes[1],
        dont_fragment: packet.dont_frag(),
    };
    let fragment =
        Fragment { identifier: packet.ident().into(), offset: packet.frag_offset().into(), more: packet.more_frags() };
    Some(Packet {
        header,
        fragment: (fragment.more || fragment.offset > 0).then_some(fragment),
        payload: packet.payload(),
    })
}

/// Reads an IPv6 packet, and skips its options.
pub(crate) fn parse_v6(bytes: &[u8]) -> Option<Packet<'_>> {
    let packet = Ipv6Packet::new_checked(bytes).ok()?;
    let (from, to) = (packet.src_addr(), packet.dst_addr());
    if packet.version() != 6 || from.to_ipv4_mapped().or(to.to_ipv4_mapped()).is_some() {
        return None;
    }
    let (protocol, fragment, payload) = skip_extensions(packet.next_header().into(), packet.payload())?;
    let (hop_limit, class) = (packet.hop_limit(), packet.traffic_class());
    let header = Header { hop_limit, class, ..Header::new(from.into(), to.into(), protocol) };
    Some(Packet { header, fragment: fragment.filter(|fragment| fragment.more || fragment.offset > 0), payload })
}

fn skip_extensions(mut next: u8, mut rest: &[u8]) -> Option<(u8, Option<Fragment>, &[u8])> {
    while matches!(next, protocol::HOP_BY_HOP | protocol::DESTINATION_OPTIONS) {
        let &[following, length] = rest.first_chunk()?;
        (next, rest) = (following, rest.get(8 + 8 * usize::from(length)..)?);
    }
    if next != protocol::FRAGMENT {
        return Some((next, None, rest));
    }
    let (&[next, _, high, low, identifier @ ..], rest) = rest.split_first_chunk::<8>()?;
    let offset = usize::from(u16::from_be_bytes([high, low]) & !7);
    Some((next, Some(Fragment { identifier: u32::from_be_bytes(identifier), offset, more: low & 1 != 0 }), rest))
}

/// Reads the beginning of a packet, as an ICMP error quotes it. Returns at least 8 bytes of its payload.
pub(crate) fn parse_quoted(bytes: &[u8], v4: bool) -> Option<(Header, &[u8])> {
    let (header, offset, payload) = if v4 {
        let fixed = bytes.first_chunk::<20>()?;
        let address = |at: usize| Ipv4Addr::new(fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]).into();
        let offset = usize::from(u16::from_be_bytes([fixed[6], fixed[7]]) & 0x1fff);
        (Header::new(address(12), address(16), fixed[9]), offset, bytes.get(4 * usize::from(fixed[0] & 15).max(5)..)?)
    } else {
        let address = |at: usize| Some(Ipv6Addr::from(*bytes.get(at..)?.first_chunk::<16>()?).into());
        let (from, to) = (address(8)?, address(24)?);
        let (protocol, fragment, payload) = skip_extensions(bytes[6], &bytes[40..])?;
        (Header::new(from, to, protocol), fragment.map_or(0, |fragment| fragment.offset), payload)
    };
    (offset == 0 && payload.len() >= 8).then_some((header, payload))
}
