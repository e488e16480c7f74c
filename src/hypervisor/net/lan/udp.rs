//! Splits the datagrams that a sender's `UDP_SEGMENT` or a card has merged into one frame. The guest's card takes no such
//! frames.

use lockstep_machine::machine::packets::{HEADER, Packets};

use crate::net::user::packet::{DATA_VALID, IP_AT, UDP, checksum};

const GSO_UDP_L4: u8 = 5;
/// Linux merges no more.
const MAX_DATAGRAMS: usize = 128;
/// All headers of one, with the longest of IPv4.
const MAX_HEADERS: usize = IP_AT + 60 + 8;

/// Where a packet's UDP header begins, if it has a whole one and is no fragment.
pub fn header_at(packet: &[u8]) -> Option<usize> {
    let ip_header = match *packet.get(IP_AT - 2..IP_AT + 10)? {
        [0x08, 0x00, first @ 0x45..=0x4f, _, _, _, _, _, 0x00 | 0x40, 0, _, UDP] => 4 * usize::from(first & 15),
        [0x86, 0xdd, _, _, _, _, _, _, UDP, ..] => 40,
        _ => return None,
    };
    Some(IP_AT + ip_header).filter(|at| at + 8 <= packet.len())
}

/// Whether any packet still fits, even in parts.
pub fn has_room(packets: &Packets) -> bool {
    packets.len() + MAX_DATAGRAMS <= Packets::MAX_COUNT
        && packets.bytes().len() + Packets::MAX_PACKET + MAX_DATAGRAMS * MAX_HEADERS <= Packets::MAX_BYTES
}

/// Adds a packet, or each of its datagrams if it has several.
pub fn push_split(packets: &mut Packets, packet: &[u8]) {
    let size = usize::from(u16::from_le_bytes([packet[4], packet[5]]));
    let Some(udp_at) = header_at(packet).filter(|_| packet[1] == GSO_UDP_L4 && size > 0) else {
        packets.push(packet);
        return;
    };
    let mut headers = packet[..udp_at + 8].to_vec();
    headers[..HEADER].fill(0);
    // They were checked before they were merged, or have crossed no wire.
    headers[0] = DATA_VALID;
    let set = |bytes: &mut [u8], value: usize| bytes[..2].copy_from_slice(&(value as u16).to_be_bytes());
    for data in packet[udp_at + 8..].chunks(size).take(MAX_DATAGRAMS) {
        let length = 8 + data.len();
        set(&mut headers[udp_at + 4..], length);
        let ip = &mut headers[IP_AT..udp_at];
        if ip[0] >> 4 == 4 {
            set(&mut ip[2..], udp_at - IP_AT + length);
            set(&mut ip[10..], 0);
            let sum = checksum(&[&ip[..]]);
            ip[10..12].copy_from_slice(&sum);
        } else {
            set(&mut ip[4..], length);
        }
        packets.push(&[&headers[..], data].concat());
    }
}
