//! Sends packets: to the card, to a neighbour's queue, or back to this machine.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::net::IpAddr;

use lockstep_heap::TryGrow;

use super::Ip;
use super::packet::{Fragment, Header, protocol};
use crate::secret::Purpose;
use crate::{Device, Hop, Link, Offload, Result, Route};

/// Bytes of an Ethernet header.
pub(super) const ETHERNET: usize = 14;
pub(super) const EVERYBODY: [u8; 6] = [0xff; 6];
/// With this much in the outbox, sockets must wait.
const FULL: usize = 256 << 10;
/// With this much, the stack's own answers are dropped.
const OVERFULL: usize = 1 << 20;

/// A frame that cannot be written into the card's buffers yet.
pub(super) struct Frame {
    pub bytes: Vec<u8>,
    pub offload: Offload,
}

impl Frame {
    /// A frame of `length` zeros, unless the heap is full.
    fn new(length: usize, offload: Offload) -> Option<Self> {
        let mut bytes = Vec::new();
        bytes.try_grow_exact(length).ok()?;
        bytes.resize(length, 0);
        Some(Frame { bytes, offload })
    }

    pub fn memory(&self) -> usize {
        self.bytes.len() + 64
    }
}

/// Frames that wait for the card.
#[derive(Default)]
pub(super) struct Outbox {
    frames: VecDeque<Frame>,
    memory: usize,
    /// Counts the packets that need an identifier.
    identified: u32,
}

impl Outbox {
    pub fn push(&mut self, frame: Frame) {
        if self.memory < OVERFULL {
            self.memory += frame.memory();
            self.frames.push_back(frame);
        }
    }
}

/// The hardware address of a multicast group.
pub(super) fn group_hardware(group: IpAddr) -> [u8; 6] {
    match group {
        IpAddr::V4(ip) => {
            let [_, b, c, d] = ip.octets();
            [1, 0, 0x5e, b & 0x7f, c, d]
        }
        IpAddr::V6(ip) => {
            let [.., a, b, c, d] = ip.octets();
            [0x33, 0x33, a, b, c, d]
        }
    }
}

pub(super) fn ethertype(ip: IpAddr) -> u16 {
    if ip.is_ipv4() { 0x0800 } else { 0x86dd }
}

impl Ip {
    /// Whether a socket may send another datagram.
    pub(crate) fn has_room(&self) -> bool {
        self.outbox.memory < FULL
    }

    pub(crate) fn has_frames(&self) -> bool {
        !self.outbox.frames.is_empty()
    }

    /// Sends the first frame of the outbox. Returns false if there is none.
    pub(crate) fn transmit(&mut self, link: &mut impl Link) -> bool {
        let Some(frame) = self.outbox.frames.pop_front() else { return false };
        self.outbox.memory -= frame.memory();
        self.counters[Device::Card as usize].count_sent(frame.bytes.len());
        link.send(frame.bytes.len(), frame.offload, |to| to.copy_from_slice(&frame.bytes));
        true
    }

    pub(super) fn hardware(&self) -> [u8; 6] {
        self.interface.as_ref().map_or([0; 6], |interface| interface.card.hardware)
    }

    fn ethernet(&self, to: [u8; 6], ethertype: u16) -> [u8; ETHERNET] {
        let mut header = [0; ETHERNET];
        header[..6].copy_from_slice(&to);
        header[6..12].copy_from_slice(&self.hardware());
        header[12..].copy_from_slice(&ethertype.to_be_bytes());
        header
    }

    /// Sends a frame whose payload is `parts`.
    pub(crate) fn send_frame(&mut self, to: [u8; 6], ethertype: u16, parts: &[&[u8]]) {
        let mut bytes = self.ethernet(to, ethertype).to_vec();
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        self.outbox.push(Frame { bytes, offload: Offload::None });
    }

    /// Sends a packet whose checksum is complete.
    pub(crate) fn send(&mut self, header: Header, payload: &[u8]) -> Result {
        self.route(header.to).map(|route| self.send_by(route, header, payload))
    }

    /// The same on a known route.
    pub(crate) fn send_by(&mut self, route: Route, header: Header, payload: &[u8]) {
        let counters = self.statistics.of(header.to);
        counters.ip.count_sent(header.length() + payload.len());
        if let (protocol::ICMP | protocol::ICMPV6, Some(&kind)) = (header.protocol, payload.first()) {
            *counters.icmp.sent.entry(kind).or_default() += 1;
        }
        if route.hop == Hop::Loopback {
            self.count_looped(header.length() + payload.len());
            let device = if header.to.is_multicast() { Device::Loopback } else { Device::of(header.to) };
            return self.loop_back(&header, payload, device);
        }
        self.outbox.identified = self.outbox.identified.wrapping_add(1);
        let identifier = self.outbox.identified.wrapping_add(self.secret.hash(Purpose::Identifier, header.to) as u32);
        if header.length() + payload.len() <= route.mtu {
            return self.queue(route.hop, &header, Fragment { identifier, ..Fragment::default() }, &[payload]);
        }
        let v4 = header.to.is_ipv4();
        let most = (route.mtu - if v4 { 20 } else { 48 }) & !7;
        counters.ip.fragment_oks += 1;
        counters.ip.fragment_creates += payload.len().div_ceil(most) as u64;
        for (index, part) in payload.chunks(most).enumerate() {
            let fragment = Fragment { identifier, offset: index * most, more: (index + 1) * most < payload.len() };
            if v4 {
                self.queue(route.hop, &Header { dont_fragment: false, ..header }, fragment, &[part]);
            } else {
                let place = (fragment.offset as u16 | u16::from(fragment.more)).to_be_bytes();
                let parts = [&[header.protocol, 0][..], &place, &identifier.to_be_bytes(), part];
                self.queue(route.hop, &Header { protocol: protocol::FRAGMENT, ..header }, fragment, &parts);
            }
        }
    }

    pub(crate) fn count_looped(&mut self, bytes: usize) {
        let counters = &mut self.counters[Device::Loopback as usize];
        counters.count_sent(bytes);
        counters.count_received(bytes);
    }

    /// Sends a packet to this machine.
    pub(crate) fn loop_back(&mut self, header: &Header, payload: &[u8], device: Device) {
        let mut packet = header.to_bytes(payload.len());
        if packet.try_grow_exact(payload.len()).is_ok() {
            packet.extend_from_slice(payload);
            self.looped.push_back((packet, device));
        }
    }

    fn queue(&mut self, hop: Hop, header: &Header, fragment: Fragment, parts: &[&[u8]]) {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let Some(mut frame) = Frame::new(ETHERNET + header.length() + length, Offload::None) else { return };
        header.write(&mut frame.bytes[ETHERNET..], length, fragment);
        frame.bytes.truncate(ETHERNET + header.length());
        parts.iter().for_each(|part| frame.bytes.extend_from_slice(part));
        self.dispatch(hop, header.to, frame);
    }

    /// Gives a frame its Ethernet header, and puts it into the outbox or its neighbour's queue.
    fn dispatch(&mut self, hop: Hop, to: IpAddr, mut frame: Frame) {
        let hardware = match hop {
            Hop::Neighbour(neighbour) => self.resolve(neighbour),
            Hop::Multicast => Some(group_hardware(to)),
            Hop::Broadcast | Hop::Loopback => Some(EVERYBODY),
        };
        frame.bytes[..ETHERNET].copy_from_slice(&self.ethernet(hardware.unwrap_or_default(), ethertype(to)));
        match (hardware, hop) {
            (None, Hop::Neighbour(neighbour)) => self.neighbours.hold(neighbour, frame),
            _ => self.outbox.push(frame),
        }
    }

    /// Sends a packet that must not be fragmented. `write` fills in its `length` bytes of payload, straight into the
    /// card's buffer if the neighbour is known. The link must have room.
    pub(crate) fn send_direct(
        &mut self,
        link: &mut impl Link,
        neighbour: IpAddr,
        header: &Header,
        (length, offload): (usize, Offload),
        write: impl FnOnce(&mut [u8]),
    ) {
        self.statistics.of(header.to).ip.count_sent(header.length() + length);
        let total = ETHERNET + header.length() + length;
        let write_packet = |frame: &mut [u8]| {
            let (head, payload) = frame[ETHERNET..].split_at_mut(header.length());
            header.write(head, length, Fragment::default());
            write(payload);
        };
        if let Some(hardware) = self.resolve(neighbour) {
            self.counters[Device::Card as usize].count_sent(total);
            link.send(total, offload, |frame| {
                frame[..ETHERNET].copy_from_slice(&self.ethernet(hardware, ethertype(header.to)));
                write_packet(frame);
            });
        } else if let Some(mut frame) = Frame::new(total, offload) {
            write_packet(&mut frame.bytes);
            self.dispatch(Hop::Neighbour(neighbour), header.to, frame);
        }
    }
}
