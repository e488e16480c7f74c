//! The UDP ports whose broadcasts the guest [does not want](lockstep_inet::lan::muting).

use std::collections::BTreeMap;

use lockstep_inet::lan::muting::{MAX_PORTS, Request};
use lockstep_machine::machine::packets::HEADER;

use super::udp;

/// A full queue may drop the request that unmutes a port, so none stays muted for longer.
const LIFETIME_NS: u64 = 30_000_000_000;

/// Each with the time until which it is muted.
#[derive(Default)]
pub struct Muted(BTreeMap<u16, u64>);

impl Muted {
    pub fn apply(&mut self, request: Request, now_ns: u64) {
        if request == Request::UnmuteAll || self.0.len() > MAX_PORTS {
            self.0.clear();
        }
        if let Request::Mute(port) = request {
            self.0.insert(port, now_ns + LIFETIME_NS);
        }
    }

    pub fn drops(&self, packet: &[u8], now_ns: u64) -> bool {
        let Some(at) = udp::header_at(packet).filter(|_| packet[HEADER] & 1 != 0) else { return false };
        self.0.get(&u16::from_be_bytes([packet[at + 2], packet[at + 3]])).is_some_and(|until| now_ns < *until)
    }
}
