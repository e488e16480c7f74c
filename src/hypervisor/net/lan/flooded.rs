//! The TCP segments that a backup overhears. When the primary's link goes down, switches flood the guest's frames. A
//! guest that gets them after the takeover answers at once, and not at each client's next retransmission.

use std::collections::VecDeque;

use lockstep_machine::machine::packets::{HEADER, Packets};

const MAX_AGE_NS: u64 = 5_000_000_000;
/// With these, they fit into the guest's queue.
const MAX_SEGMENTS: usize = 512;
const MAX_SEGMENT_BYTES: usize = 2048;

/// The newest ones, each with the time of its arrival.
#[derive(Default)]
pub struct Flooded(VecDeque<(u64, Vec<u8>)>);

/// The guest may have had the packet already. Only within a TCP connection is that harmless.
fn may_be_repeated(frame: &[u8]) -> bool {
    const TCP: u8 = 6;
    const SYN_OR_RESET: u8 = 0x06;
    let ip_header = match frame.get(12..24) {
        Some(&[0x08, 0x00, 0x45, _, _, _, _, _, 0x00 | 0x40, 0, _, TCP]) => 20,
        Some(&[0x86, 0xdd, _, _, _, _, _, _, TCP, ..]) => 40,
        _ => return false,
    };
    frame.get(14 + ip_header + 13).is_some_and(|flags| flags & SYN_OR_RESET == 0)
}

impl Flooded {
    pub fn keep(&mut self, packets: &Packets, now_ns: u64) {
        for packet in packets.iter().filter(|it| it.len() <= MAX_SEGMENT_BYTES && may_be_repeated(&it[HEADER..])) {
            if self.0.len() == MAX_SEGMENTS {
                self.0.pop_front();
            }
            self.0.push_back((now_ns, packet.into()));
        }
    }

    /// Moves the recent ones into `packets`.
    pub fn take(&mut self, packets: &mut Packets, now_ns: u64) {
        for (_, packet) in self.0.drain(..).filter(|(at, _)| at + MAX_AGE_NS >= now_ns) {
            if packets.has_room(packet.len()) {
                packets.push(&packet);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_segments_of_connections_are_repeated() {
        let packet = |protocol, flags| {
            [&[0; HEADER + 12][..], &[8, 0, 0x45], &[0; 8], &[protocol], &[0; 23], &[flags], &[0; 6]].concat()
        };
        let (mut flooded, mut heard, mut repeated) = (Flooded::default(), Packets::new(), Packets::new());
        for (protocol, flags) in [(17, 0x10), (6, 0x02), (6, 0x14), (6, 0x18)] {
            heard.push(&packet(protocol, flags));
        }
        flooded.keep(&heard, 0);
        flooded.keep(&heard, MAX_AGE_NS);
        flooded.take(&mut repeated, MAX_AGE_NS + 1);
        assert_eq!(Vec::from_iter(repeated.iter()), [packet(6, 0x18)]);
    }
}
