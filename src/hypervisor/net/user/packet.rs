//! Reads and writes the headers of IPv4 packets, each in an Ethernet frame after its virtio-net header.

use std::net::{Ipv4Addr, SocketAddrV4};

use lockstep_inet::Advice;
use lockstep_machine::machine::packets::{HEADER, Packets};

use super::GATEWAY;

/// The Ethernet address from which the guest gets all packets of the switch.
pub const SWITCH_MAC: [u8; 6] = lockstep_inet::lan::GATEWAY_HARDWARE;
/// Where the IP header begins.
pub const IP_AT: usize = HEADER + 14;

pub const ICMP: u8 = 1;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;

/// The types of ICMP's echo messages.
pub const ECHO_REQUEST: u8 = 8;
pub const ECHO_REPLY: u8 = 0;

const IPV4: [u8; 2] = [8, 0];
const ARP: [u8; 2] = [8, 6];
const SYN: u8 = 2;
const RST: u8 = 4;
const ACK: u8 = 16;
/// The flag of the virtio-net header that spares the guest a check of the checksum.
pub const DATA_VALID: u8 = 2;

/// An IPv4 packet.
pub struct Ip<'a> {
    pub from: Ipv4Addr,
    pub to: Ipv4Addr,
    pub protocol: u8,
    /// Where its payload begins in the whole packet.
    payload_at: usize,
    /// Its payload. Empty in all fragments but the first.
    payload: &'a [u8],
}

/// Both ends of a connection of the guest, without the guest's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub remote: SocketAddrV4,
    pub guest_port: u16,
}

impl<'a> Ip<'a> {
    pub fn of(packet: &'a [u8]) -> Option<Self> {
        let fixed: &[u8; 20] = packet.get(IP_AT..)?.first_chunk()?;
        if packet[IP_AT - 2..IP_AT] != IPV4 || !(0x45..=0x4f).contains(&fixed[0]) {
            return None;
        }
        let word = |at: usize| usize::from(u16::from_be_bytes([fixed[at], fixed[at + 1]]));
        let address = |at: usize| Ipv4Addr::new(fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]);
        let payload_at = IP_AT + 4 * usize::from(fixed[0] & 15);
        let payload = packet.get(payload_at..IP_AT + word(2))?;
        let payload = if word(6) & 0x1fff == 0 { payload } else { &[] };
        Some(Ip { from: address(12), to: address(16), protocol: fixed[9], payload_at, payload })
    }

    /// The connection of a TCP or UDP packet that the guest has sent.
    pub fn flow(&self) -> Option<Flow> {
        let &[a, b, c, d] = self.payload.first_chunk().filter(|_| matches!(self.protocol, TCP | UDP))?;
        let remote = SocketAddrV4::new(self.to, u16::from_be_bytes([c, d]));
        Some(Flow { remote, guest_port: u16::from_be_bytes([a, b]) })
    }

    /// The data of a UDP packet.
    pub fn datagram(&self) -> Option<&'a [u8]> {
        self.payload.get(8..).filter(|_| self.protocol == UDP)
    }

    /// Whether it is an echo request, or may be a later fragment of one.
    pub fn may_be_ping(&self) -> bool {
        self.protocol == ICMP && self.payload.first().is_none_or(|kind| *kind == ECHO_REQUEST)
    }

    fn tcp(&self) -> Option<&[u8; 20]> {
        self.payload.first_chunk().filter(|_| self.protocol == TCP)
    }

    /// Whether it opens a TCP connection.
    pub fn is_syn(&self) -> bool {
        self.tcp().is_some_and(|tcp| tcp[13] & (SYN | RST | ACK) == SYN)
    }

    pub fn is_reset(&self) -> bool {
        self.tcp().is_some_and(|tcp| tcp[13] & RST != 0)
    }

    /// The sequence number that its sender expects next.
    pub fn acknowledged(&self) -> Option<u32> {
        self.tcp().filter(|tcp| tcp[13] & ACK != 0).map(|tcp| u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]]))
    }
}

pub fn is_arp(packet: &[u8]) -> bool {
    packet.get(IP_AT - 2..IP_AT) == Some(&ARP)
}

/// The Internet checksum (RFC 1071) of these parts. Only the last may have an odd length.
pub fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let word = |pair: &[u8]| u64::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let mut sum: u64 = parts.iter().flat_map(|part| part.chunks(2)).map(word).sum();
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    (!(sum as u16)).to_be_bytes()
}

/// An ICMP message. `rest`: what follows its checksum.
pub fn icmp(kind: u8, code: u8, rest: &[&[u8]]) -> Vec<u8> {
    let mut message = vec![kind, code, 0, 0];
    rest.iter().for_each(|part| message.extend_from_slice(part));
    let sum = checksum(&[&message]);
    message[2..4].copy_from_slice(&sum);
    message
}

/// Addresses a packet of a [peer](super::peer) to the guest's card. Peers leave out TCP's checksum, so it is computed
/// unless the guest `trusts` its card.
pub fn address_to_guest(packet: &mut [u8], mac: [u8; 6], trusts: bool) {
    packet[..HEADER].fill(0);
    packet[HEADER..HEADER + 6].copy_from_slice(&mac);
    packet[HEADER + 6..HEADER + 12].copy_from_slice(&SWITCH_MAC);
    let Some(ip) = Ip::of(packet).filter(|ip| ip.tcp().is_some()) else { return };
    if trusts {
        packet[0] = DATA_VALID;
        return;
    }
    let (at, length) = (ip.payload_at + 16, (ip.payload.len() as u16).to_be_bytes());
    let (before, after) = (&ip.payload[..16], &ip.payload[18..]);
    let sum = checksum(&[&ip.from.octets(), &ip.to.octets(), &[0, TCP], &length, before, after]);
    packet[at..at + 2].copy_from_slice(&sum);
}

fn push_ip(packets: &mut Packets, from: Ipv4Addr, guest: Ipv4Addr, protocol: u8, payload: &[u8]) {
    let [high, low] = (20 + payload.len() as u16).to_be_bytes();
    let fixed = [0x45, 0, high, low, 0, 0, 0x40, 0, 64, protocol, 0, 0];
    let mut ip = [&fixed[..], &from.octets(), &guest.octets()].concat();
    let sum = checksum(&[&ip]);
    ip[10..12].copy_from_slice(&sum);
    packets.push(&[&[0; IP_AT - 2][..], &IPV4, &ip, payload].concat());
}

/// Adds a packet for a connection of the guest. `rest`: what follows the two ports.
fn push(packets: &mut Packets, guest: Ipv4Addr, flow: Flow, protocol: u8, rest: &[u8]) {
    let ports = [flow.remote.port(), flow.guest_port].map(u16::to_be_bytes).concat();
    push_ip(packets, *flow.remote.ip(), guest, protocol, &[&ports, rest].concat());
}

/// Adds a message of a member's router.
pub fn push_advice(packets: &mut Packets, guest: Ipv4Addr, advice: Advice) {
    let mut message = advice.to_bytes();
    let sum = checksum(&[&message]);
    message[2..4].copy_from_slice(&sum);
    push_ip(packets, GATEWAY, guest, ICMP, &message);
}

/// Adds the packet that resets a connection of the guest, which expects the sequence number `next`.
pub fn push_reset(packets: &mut Packets, guest: Ipv4Addr, flow: Flow, next: u32) {
    let rest = [&next.to_be_bytes()[..], &[0, 0, 0, 0, 5 << 4, RST, 0, 0, 0, 0, 0, 0]].concat();
    push(packets, guest, flow, TCP, &rest);
}

/// Adds a short datagram for the guest, without a checksum.
pub fn push_datagram(packets: &mut Packets, guest: Ipv4Addr, flow: Flow, data: &[u8]) {
    push(packets, guest, flow, UDP, &[&(8 + data.len() as u16).to_be_bytes(), &[0, 0], data].concat());
}

/// Whether a frame asks for a neighbour's Ethernet address.
pub fn is_arp_request(packet: &[u8]) -> bool {
    is_arp(packet) && packet.get(IP_AT + 6..IP_AT + 8) == Some(&[0, 1])
}

/// The Ethernet frame that answers a peer's request for the guest. The switch fills in the card's real address.
pub fn arp_reply(guest: Ipv4Addr) -> Vec<u8> {
    const ANY_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0];
    let parts: [&[u8]; 8] =
        [&SWITCH_MAC, &ANY_MAC, &ARP, &[0, 1, 8, 0, 6, 4, 0, 2], &ANY_MAC, &guest.octets(), &SWITCH_MAC, &[0; 4]];
    parts.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_that_end_early_or_lie_are_no_trouble() {
        let mut packets = Packets::new();
        let flow = Flow { remote: "198.19.0.7:40000".parse().unwrap(), guest_port: 80 };
        push_reset(&mut packets, super::super::GUEST, flow, 7);
        let whole = packets.get(0).unwrap();
        assert!(Ip::of(whole).unwrap().is_reset());
        for length in Packets::MIN_PACKET..=whole.len() {
            for (at, byte) in (0..length).flat_map(|at| [0, 0x18, 0x4f, 0xff].map(|byte| (at, byte))) {
                let mut packet = whole[..length].to_vec();
                packet[at] = byte;
                let _ = Ip::of(&packet).map(|ip| (ip.flow(), ip.is_syn(), ip.acknowledged(), ip.may_be_ping()));
                address_to_guest(&mut packet, [2; 6], false);
                assert_eq!(packet[HEADER..HEADER + 6], [2; 6]);
            }
        }
    }
}
