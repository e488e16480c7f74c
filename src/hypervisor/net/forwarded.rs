//! Forwarded packets. After a planned switch-over, packets for the guest still arrive at the old host until the network
//! has learned the guest's new location. The old host forwards them over the logging channel for a short time. Without
//! this, each client would wait for a TCP retransmission, which takes ten times as long as the switch-over.
//!
//! ```text
//! forwarded packets = { length (u32, little endian), packet of that length, including its header } ...
//! ```

use lockstep_machine::machine::packets::Packets;

/// Encodes `packets`.
pub fn encode(packets: &Packets) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(packets.bytes().len() + 4 * packets.len());
    for packet in packets.iter() {
        bytes.extend_from_slice(&(packet.len() as u32).to_le_bytes());
        bytes.extend_from_slice(packet);
    }
    bytes
}

/// Decodes packets. Stops at the first malformed one: the network may lose packets anywhere.
pub fn decode(mut bytes: &[u8]) -> Packets {
    let mut packets = Packets::with_capacity(1, bytes.len().min(Packets::MAX_BYTES));
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let Some((packet, rest)) = rest.split_at_checked(u32::from_le_bytes(*length) as usize) else { break };
        if !packets.push(packet) {
            break;
        }
        bytes = rest;
    }
    packets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_come_back_and_damage_costs_packets_only() {
        let mut packets = Packets::new();
        for length in [Packets::MIN_PACKET, 60, 1500] {
            assert!(packets.push(&vec![length as u8; length]));
        }
        let bytes = encode(&packets);
        assert_eq!(decode(&bytes), packets);
        assert_eq!(decode(&bytes[..bytes.len() - 1]).len(), 2);
        assert_eq!(decode(&[255; 40]).len(), 0);
        assert_eq!(decode(&[]).len(), 0);
    }
}
