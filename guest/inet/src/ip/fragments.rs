//! Puts fragments together. Fragments that overlap are an attack or a fault, and end their packet (RFC 5722).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::IpAddr;

use lockstep_heap::TryGrow;

use super::Ip;
use super::packet::Packet;
use crate::SECOND;

/// How long the fragments of a packet wait for the others.
const WAIT_NS: u64 = 30 * SECOND;
/// The most packets that are incomplete at a time, which take 4 MiB at worst. A new one replaces the oldest.
const MAX_PACKETS: usize = 64;
/// The most fragments of a packet. The longest packet needs 124 on the narrowest path.
const MAX_PIECES: usize = 256;

struct Partial {
    /// By offset.
    pieces: BTreeMap<usize, Vec<u8>>,
    received: usize,
    /// Known once the last fragment has come.
    length: Option<usize>,
    expires: u64,
}

/// Incomplete packets, by source, destination, protocol and identifier.
#[derive(Default)]
pub(super) struct Fragments(BTreeMap<(IpAddr, IpAddr, u8, u32), Partial>);

impl Ip {
    /// Takes a fragment. Returns the payload of its packet if that is now complete.
    pub(crate) fn reassemble(&mut self, packet: &Packet) -> Option<Vec<u8>> {
        let (fragment, header) = (packet.fragment?, &packet.header);
        let (start, end) = (fragment.offset, fragment.offset + packet.payload.len());
        let key = (header.from, header.to, header.protocol, fragment.identifier);
        let expires = self.now + WAIT_NS;
        self.wake_at(expires);
        let counters = &mut self.statistics.of(header.to).ip;
        counters.reassembly_required += 1;
        let all = &mut self.fragments.0;
        let mut partial =
            all.remove(&key).unwrap_or(Partial { pieces: BTreeMap::new(), received: 0, length: None, expires });
        if partial.pieces.get(&start).is_none_or(|piece| piece.len() != end - start) {
            let end_before =
                |limit| partial.pieces.range(..limit).next_back().map_or(0, |(at, piece)| at + piece.len());
            let fits = match partial.length {
                Some(length) => fragment.more && end <= length,
                None => fragment.more || end_before(usize::MAX) <= end,
            };
            let longest = if header.to.is_ipv4() { 65515 } else { 65535 };
            if start == end || end > longest || !fits || end_before(end) > start || partial.pieces.len() == MAX_PIECES {
                counters.reassembly_fails += 1;
                return None;
            }
            partial.pieces.insert(start, packet.payload.to_vec());
            partial.received += end - start;
            partial.length = if fragment.more { partial.length } else { Some(end) };
        }
        if partial.length == Some(partial.received) {
            let mut whole = Vec::new();
            whole.try_grow_exact(partial.received).ok()?;
            partial.pieces.values().for_each(|piece| whole.extend_from_slice(piece));
            counters.reassembly_oks += 1;
            return Some(whole);
        }
        if all.len() == MAX_PACKETS {
            let oldest = *all.iter().min_by_key(|(_, partial)| partial.expires)?.0;
            all.remove(&oldest);
            self.statistics.of(oldest.0).ip.reassembly_fails += 1;
        }
        all.insert(key, partial);
        None
    }

    pub(super) fn expire_fragments(&mut self) {
        self.fragments.0.retain(|(from, ..), partial| {
            let has_expired = partial.expires <= self.now;
            self.statistics.of(*from).ip.reassembly_timeouts += u64::from(has_expired);
            !has_expired
        });
        if let Some(next) = self.fragments.0.values().map(|partial| partial.expires).min() {
            self.wake_at(next);
        }
    }
}
