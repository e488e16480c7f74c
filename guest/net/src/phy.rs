//! Implements the device interface of `smoltcp` for the network card: tokens for a received frame, and for a frame to
//! send. Each frame passes a safepoint.

use crate::buffers::{ETHERNET, LARGE_FRAME_MAX, Receiver, Transmitter};
use crate::nic::Nic;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use core::num::NonZero;
use lockstep_runtime::safepoint;
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, PacketMeta, RxToken, TxToken};
use smoltcp::time::Instant;
use smoltcp::wire::{
    EthernetFrame, EthernetProtocol, IpAddress, IpProtocol, Ipv4Packet, Ipv6Packet, TcpPacket, UdpPacket,
};

/// A received frame.
pub(crate) struct Incoming<'a> {
    receiver: &'a mut Receiver,
    /// Whether the driver checks the checksums of TCP and UDP, because the stack does not.
    checksum_in: bool,
}

impl RxToken for Incoming<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, use_frame: F) -> R {
        let (mut connecting, mut from) = (false, None);
        let drops_connections = self.receiver.drops_connections;
        let result = self.receiver.next(|frame, vouched_for| {
            connecting = asks_for_connection(frame);
            from = sender(frame);
            let right = !self.checksum_in || vouched_for || checksum_is_right(frame);
            // The stack ignores an empty frame.
            use_frame(if right && !(connecting && drops_connections) { frame } else { &[] })
        });
        self.receiver.connecting |= connecting;
        self.receiver.senders.extend(from);
        result
    }
}

/// Address and port of a frame's sender. `None` if its IP header has options, which is rare.
fn sender(frame: &[u8]) -> Option<(IpAddr, u16)> {
    let port = |at: usize| Some(u16::from_be_bytes(*frame.get(at..)?.first_chunk()?));
    match frame.get(12..15)? {
        [8, 0, 0x45] => Some((Ipv4Addr::from(*frame.get(26..)?.first_chunk::<4>()?).into(), port(34)?)),
        [0x86, 0xdd, _] => Some((Ipv6Addr::from(*frame.get(22..)?.first_chunk::<16>()?).into(), port(54)?)),
        _ => None,
    }
}

/// Whether this is a TCP segment with SYN and without ACK. A wrong positive result does no harm.
fn asks_for_connection(frame: &[u8]) -> bool {
    const SYN: u8 = 2;
    const ACK: u8 = 16;
    const TCP: u8 = 6;
    let Some(&[.., kind, kind_low, length]) = frame.first_chunk::<15>() else { return false };
    let (protocol, transport) = match (kind, kind_low) {
        (8, 0) => (23, 14 + 4 * usize::from(length & 15)),
        (0x86, 0xdd) => (20, 14 + 40),
        _ => return false,
    };
    frame.get(protocol) == Some(&TCP) && frame.get(transport + 13).is_some_and(|flags| flags & (SYN | ACK) == SYN)
}

/// Checks the TCP or UDP checksum of a frame that is not marked as checked. Returns true for other frames, which the
/// stack checks.
fn checksum_is_right(frame: &[u8]) -> bool {
    let Ok(frame) = EthernetFrame::new_checked(frame) else { return true };
    let is_right = |from: IpAddress, to: IpAddress, protocol, payload: &[u8]| match protocol {
        IpProtocol::Tcp => TcpPacket::new_checked(payload).is_ok_and(|tcp| tcp.verify_checksum(&from, &to)),
        IpProtocol::Udp => UdpPacket::new_checked(payload).is_ok_and(|udp| udp.verify_checksum(&from, &to)),
        _ => true,
    };
    match frame.ethertype() {
        EthernetProtocol::Ipv4 => Ipv4Packet::new_checked(frame.payload()).map_or(true, |packet| {
            is_right(packet.src_addr().into(), packet.dst_addr().into(), packet.next_header(), packet.payload())
        }),
        EthernetProtocol::Ipv6 => Ipv6Packet::new_checked(frame.payload()).map_or(true, |packet| {
            is_right(packet.src_addr().into(), packet.dst_addr().into(), packet.next_header(), packet.payload())
        }),
        _ => true,
    }
}

/// Permission to send a frame.
pub(crate) struct Outgoing<'a> {
    transmitter: &'a mut Transmitter,
    segment: Option<NonZero<u16>>,
}

impl TxToken for Outgoing<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        self.transmitter.send(length, (false, self.segment), write)
    }

    fn set_meta(&mut self, meta: PacketMeta) {
        self.segment = meta.segmentation_offload_size;
    }
}

impl Device for Nic {
    type RxToken<'a> = Incoming<'a>;
    type TxToken<'a> = Outgoing<'a>;

    /// Returns a frame only if there is also a buffer for an answer, which the stack may send at once.
    fn receive(&mut self, _now: Instant) -> Option<(Incoming<'_>, Outgoing<'_>)> {
        safepoint();
        let Nic { receiver, transmitter, offloads, .. } = self;
        (receiver.has_frame() && transmitter.ready()).then_some((
            Incoming { receiver, checksum_in: offloads.checksum_in },
            Outgoing { transmitter, segment: None },
        ))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Outgoing<'_>> {
        safepoint();
        self.transmitter.ready().then_some(Outgoing { transmitter: &mut self.transmitter, segment: None })
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = ETHERNET + self.mtu;
        let ours = |tx| match (self.offloads.checksum_in, tx) {
            (false, true) => Checksum::Both,
            (false, false) => Checksum::Rx,
            (true, true) => Checksum::Tx,
            (true, false) => Checksum::None,
        };
        capabilities.checksum.tcp = ours(!self.offloads.checksum_out);
        capabilities.checksum.udp = ours(!self.offloads.checksum_out);
        capabilities.segmentation.tcpv4 = NonZero::new(LARGE_FRAME_MAX).filter(|_| self.offloads.large_out);
        capabilities
    }
}
