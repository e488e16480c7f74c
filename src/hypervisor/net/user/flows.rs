//! The guest's TCP connections through the switch, known from the packets that it sends, live or in a replay.
//!
//! If their other end is lost, a guest that only waits would wait for ever, perhaps with locks held. This table has
//! what a reset needs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use lockstep_os::maxima::maximum;

use super::packet::{Flow, Ip};

/// The most connections of each age.
const MOST: usize = 1 << 16;

/// Connections, each with the sequence number that the guest expects. The guest's packets do not show every end, so
/// connections are forgotten by age.
#[derive(Default)]
pub struct Flows {
    young: BTreeMap<Flow, u32>,
    old: BTreeMap<Flow, u32>,
}

impl Flows {
    /// Notes a packet of the guest.
    pub fn note(&mut self, ip: &Ip) {
        let Some(flow) = ip.flow() else { return };
        if ip.is_reset() || ip.is_syn() {
            self.young.remove(&flow);
            self.old.remove(&flow);
        } else if let Some(next) = ip.acknowledged() {
            self.young.insert(flow, next);
            if self.young.len() == maximum(MOST, 64) {
                self.age();
            }
        }
    }

    /// Forgets the connections that were silent since the previous call.
    pub fn age(&mut self) {
        self.old = std::mem::take(&mut self.young);
    }

    /// Removes the connections with those addresses that are `gone`.
    pub fn take(&mut self, gone: impl Fn(Ipv4Addr) -> bool) -> BTreeMap<Flow, u32> {
        let mut taken = BTreeMap::new();
        for flows in [&mut self.old, &mut self.young] {
            taken.extend(flows.extract_if(.., |flow, _| gone(*flow.remote.ip())));
        }
        taken
    }
}
