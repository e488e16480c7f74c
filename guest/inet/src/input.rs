//! Takes a frame or a looped packet to its protocol.

use smoltcp::wire::{EthernetFrame, EthernetProtocol};

use crate::ip::packet::{self, Packet, protocol};
use crate::{Device, Stack};

/// How a packet has come.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    /// The device that programs are told.
    pub device: Device,
    /// Whether the checksum of TCP or UDP is known to be right.
    pub checked: bool,
    /// Whether it is a broadcast or multicast, which gets no error as an answer.
    pub to_many: bool,
}

impl Stack {
    /// Takes a frame from the card. `checked`: the card vouches for its TCP or UDP checksum.
    pub fn receive(&mut self, frame: &[u8], checked: bool) {
        let (Some(interface), Ok(ethernet)) = (&self.ip.interface, EthernetFrame::new_checked(frame)) else { return };
        let (own, to) = (interface.card.hardware, ethernet.dst_addr());
        if to.0 != own && !to.is_multicast() || ethernet.src_addr().0 == own {
            return;
        }
        self.ip.counters[Device::Card as usize].count_received(frame.len());
        let (packet, counters) = match ethernet.ethertype() {
            EthernetProtocol::Arp => return self.ip.receive_arp(ethernet.payload()),
            EthernetProtocol::Ipv4 => (packet::parse_v4(ethernet.payload()), &mut self.ip.statistics.v4.ip),
            EthernetProtocol::Ipv6 => (packet::parse_v6(ethernet.payload()), &mut self.ip.statistics.v6.ip),
            EthernetProtocol::Unknown(_) => return,
        };
        counters.count_received(ethernet.payload().len());
        counters.in_header_errors += u64::from(packet.is_none());
        let Some(packet) = packet else { return };
        let (from, to) = (packet.header.from, packet.header.to);
        // Programs trust peers with this machine's addresses, so no stranger may use one.
        if self.ip.is_own(from) || from.is_multicast() || self.ip.is_broadcast(from) || to.is_loopback() {
            return;
        }
        if self.ip.receive_dhcp(&packet, checked) {
            return;
        }
        let to_many = self.ip.is_broadcast(to) || self.ip.is_member(to);
        if !to_many && (!self.ip.is_own(to) || from.is_unspecified()) {
            self.ip.statistics.of(to).ip.in_address_errors += 1;
            return;
        }
        let arrival = Arrival { device: Device::Card, checked, to_many };
        if packet.fragment.is_none() {
            self.deliver(&packet, arrival);
        } else if let Some(whole) = self.ip.reassemble(&packet) {
            let packet = Packet { header: packet.header, fragment: None, payload: &whole };
            self.deliver(&packet, Arrival { checked: false, ..arrival });
        }
    }

    pub(crate) fn receive_looped(&mut self, bytes: &[u8], device: Device) {
        let Some(packet) = packet::parse_v4(bytes).or_else(|| packet::parse_v6(bytes)) else { return };
        self.ip.statistics.of(packet.header.to).ip.count_received(bytes.len());
        let to_many = packet.header.to.is_multicast() || self.ip.is_broadcast(packet.header.to);
        // A raw socket may have sent a segment with a wrong checksum.
        self.deliver(&packet, Arrival { device, checked: packet.header.protocol != protocol::TCP, to_many });
    }

    fn deliver(&mut self, packet: &Packet, arrival: Arrival) {
        let taken = self.receive_raw(packet, arrival);
        match (packet.header.protocol, packet.header.to.is_ipv4()) {
            (protocol::TCP, _) => self.receive_tcp(packet, arrival),
            (protocol::UDP, _) => self.receive_udp(packet, arrival),
            (protocol::ICMP, true) | (protocol::ICMPV6, false) => self.receive_icmp(packet, arrival),
            (protocol::IGMP, true) => self.ip.receive_igmp(packet.payload),
            _ if taken => {}
            (_, v4) => {
                self.ip.statistics.of(packet.header.to).ip.in_unknown_protocols += 1;
                if v4 && !arrival.to_many {
                    self.ip.reject(packet, crate::icmp::Reason::Protocol);
                }
                return;
            }
        }
        self.ip.statistics.of(packet.header.to).ip.in_delivers += 1;
    }
}
