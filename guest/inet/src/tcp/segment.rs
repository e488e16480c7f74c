//! Reads and writes TCP headers.

use alloc::vec::Vec;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{TcpControl, TcpPacket, TcpRepr};

use crate::Endpoint;
use crate::ip::packet::Packet;
use crate::origin;

/// Bytes of a header without options.
pub(super) const HEADER: usize = 20;
/// Bytes of the timestamp option with its padding.
pub(super) const STAMPS: usize = 12;
/// The place of the checksum in a header.
pub(super) const CHECKSUM: usize = 16;

/// The options of a SYN.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Offer {
    pub max_segment: Option<u16>,
    pub scale: Option<u8>,
    pub sack: bool,
    pub origin: Option<Endpoint>,
}

/// The timestamp option.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamps {
    pub value: u32,
    pub echo: u32,
}

/// A header without its ports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Segment {
    pub seq: u32,
    pub ack: Option<u32>,
    pub syn: Option<Offer>,
    pub fin: bool,
    pub reset: bool,
    pub push: bool,
    pub window: u16,
    /// The distance from `seq` to the end of the urgent data.
    pub urgent: Option<u16>,
    pub stamps: Option<Stamps>,
    pub sacks: [Option<(u32, u32)>; 3],
}

/// The position whose sequence number is `seq`, nearest to the position `near` of a stream that began with `first`.
pub(super) fn position(seq: u32, first: u32, near: u64) -> i64 {
    near as i64 + i64::from(seq.wrapping_sub(sequence(first, near)) as i32)
}

/// The sequence number of a position in a stream that began with `first`.
pub(super) fn sequence(first: u32, position: u64) -> u32 {
    first.wrapping_add(position as u32)
}

impl Segment {
    /// The source and destination port of a packet, its header and its data.
    pub fn parse<'a>(packet: &Packet<'a>) -> Option<([u16; 2], Segment, &'a [u8])> {
        let (from, to) = (packet.header.from.into(), packet.header.to.into());
        let tcp = TcpPacket::new_checked(packet.payload).ok()?;
        let urgent = Some(tcp.urgent_at()).filter(|&pointer| tcp.urg() && pointer > 0);
        let origin = tcp.syn().then(|| origin::find(tcp.options())).flatten();
        let tcp = TcpRepr::parse(&tcp, &from, &to, &ChecksumCapabilities::ignored()).ok()?;
        let offer = Offer { max_segment: tcp.max_seg_size, scale: tcp.window_scale, sack: tcp.sack_permitted, origin };
        let segment = Segment {
            seq: tcp.seq_number.0 as u32,
            ack: tcp.ack_number.map(|number| number.0 as u32),
            syn: (tcp.control == TcpControl::Syn).then_some(offer),
            fin: tcp.control == TcpControl::Fin,
            reset: tcp.control == TcpControl::Rst,
            push: tcp.control == TcpControl::Psh,
            window: tcp.window_len,
            urgent,
            stamps: tcp.timestamp.map(|stamps| Stamps { value: stamps.tsval, echo: stamps.tsecr }),
            sacks: tcp.sack_ranges,
        };
        Some(([tcp.src_port, tcp.dst_port], segment, tcp.payload))
    }

    /// The answer to this segment with `length` data bytes if it belongs to no connection.
    pub fn refusal(&self, length: usize) -> Segment {
        let end = self.seq.wrapping_add(length as u32 + u32::from(self.syn.is_some() || self.fin));
        Segment {
            seq: self.ack.unwrap_or(0),
            ack: self.ack.is_none().then_some(end),
            reset: true,
            ..Segment::default()
        }
    }

    /// Writes it without a checksum, and returns its length. Each option is padded to four bytes.
    pub fn write(&self, ports: [u16; 2], to: &mut [u8; 60]) -> usize {
        let mut length = 0;
        let mut put = |word: u32| {
            to[length..length + 4].copy_from_slice(&word.to_be_bytes());
            length += 4;
        };
        let flags = [self.fin, self.syn.is_some(), self.reset, self.push, self.ack.is_some(), self.urgent.is_some()];
        let flags = flags.iter().rev().fold(0, |flags, &set| flags << 1 | u32::from(set));
        let ports = u32::from(ports[0]) << 16 | u32::from(ports[1]);
        [ports, self.seq, self.ack.unwrap_or(0), flags << 16 | u32::from(self.window), self.urgent.unwrap_or(0).into()]
            .into_iter()
            .for_each(&mut put);
        // The two bytes before the timestamps are padding, or the option that permits SACK: an origin needs its room.
        let mut before_stamps = 0x0101;
        if let Some(offer) = self.syn {
            offer.max_segment.into_iter().for_each(|bytes| put(0x0204_0000 | u32::from(bytes)));
            offer.scale.into_iter().for_each(|shift| put(0x0103_0300 | u32::from(shift)));
            match (offer.sack, offer.origin.and(self.stamps)) {
                (true, Some(_)) => before_stamps = 0x0402,
                (true, None) => put(0x0101_0402),
                (false, _) => {}
            }
            offer.origin.into_iter().flat_map(origin::words).for_each(&mut put);
        }
        if let Some(stamps) = self.stamps {
            [before_stamps << 16 | 0x080a, stamps.value, stamps.echo].into_iter().for_each(&mut put);
        }
        let blocks = self.sacks.iter().flatten().count() as u32;
        if blocks > 0 {
            put(0x0101_0502 + 8 * blocks);
            self.sacks.iter().flatten().flat_map(|&(start, end)| [start, end]).for_each(&mut put);
        }
        to[12] = (length as u8) << 2;
        length
    }

    /// It as a packet's payload, without a checksum.
    pub fn to_bytes(self, ports: [u16; 2]) -> Vec<u8> {
        let mut bytes = [0; 60];
        let length = self.write(ports, &mut bytes);
        bytes[..length].to_vec()
    }
}
