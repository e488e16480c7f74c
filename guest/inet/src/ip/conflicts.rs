//! Finds out whether another machine has the card's IPv4 address, and defends it (RFC 5227). An address in use is never
//! given up (2.4 c), because its connections would end.
//!
//! | looks like a conflict | why it raises no alarm |
//! | --- | --- |
//! | a frame of the other replica, or an echo | it has the card's own hardware address |
//! | an echo that a repeater has rewritten | its sender answers no probe |
//! | a probe of a switch or of a host | probes claim nothing |
//! | proxy ARP | its sender also answers for [`NOBODY`] |

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use smoltcp::wire::ArpOperation;

use super::Ip;
use crate::{MILLISECOND, SECOND};

const PROBES: u8 = 3;
/// The wait after each. The RFC's would delay a boot by 4 to 7 s. NetworkManager takes 0.2 s in all.
const PROBE_INTERVAL_NS: u64 = 60 * MILLISECOND;
/// The same on a LAN, where a device on Wi-Fi sleeps for up to 0.3 s.
const LAN_PROBE_INTERVAL_NS: u64 = 300 * MILLISECOND;
const DEFEND_INTERVAL_NS: u64 = 10 * SECOND;
/// A conflict ends after so many rounds of probes without an answer.
const SILENT_ROUNDS: u8 = 2;
const MAX_SENDERS: usize = 8;
/// An address that no machine may have (RFC 3927, 2.1).
const NOBODY: Ipv4Addr = Ipv4Addr::new(169, 254, 255, 83);

/// Another machine has the card's address, or the one that it was last offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// That address.
    pub address: Ipv4Addr,
    /// The other machine.
    pub hardware: [u8; 6],
}

/// A round of probes.
struct Round {
    address: Ipv4Addr,
    probes_left: u8,
    next: u64,
    /// Who has answered for the address, and who for [`NOBODY`].
    claimants: Vec<[u8; 6]>,
    proxies: Vec<[u8; 6]>,
}

#[derive(Default)]
pub(crate) struct Conflicts {
    pub found: Option<Conflict>,
    round: Option<Round>,
    silent_rounds: u8,
    next_defence: u64,
}

fn remember(senders: &mut Vec<[u8; 6]>, sender: [u8; 6]) {
    if senders.len() < MAX_SENDERS && !senders.contains(&sender) {
        senders.push(sender);
    }
}

impl Ip {
    pub(super) fn own_v4(&self) -> Option<Ipv4Addr> {
        if let IpAddr::V4(own) = self.interface.as_ref()?.v4()?.ip { Some(own) } else { None }
    }

    /// Begins a round of probes at this time.
    pub(super) fn probe(&mut self, address: Ipv4Addr, next: u64) {
        self.conflicts.round =
            Some(Round { address, probes_left: PROBES, next, claimants: Vec::new(), proxies: Vec::new() });
        self.wake_at(next);
    }

    /// Takes the sender of another machine's ARP packet. `is_answer`: it is a reply, and not a gratuitous one.
    pub(super) fn detect_conflict(&mut self, ip: Ipv4Addr, hardware: [u8; 6], is_answer: bool) {
        let is_own = self.own_v4() == Some(ip);
        match &mut self.conflicts.round {
            Some(round) if ip == NOBODY => remember(&mut round.proxies, hardware),
            Some(round) if ip == round.address && (is_answer || !is_own) => {
                if round.claimants.is_empty() {
                    // A proxy gets as many chances to show itself.
                    round.probes_left = PROBES;
                }
                remember(&mut round.claimants, hardware);
            }
            _ => {}
        }
        if is_own && self.conflicts.next_defence <= self.now {
            self.conflicts.next_defence = self.now + DEFEND_INTERVAL_NS;
            self.announce_address();
            if self.conflicts.round.is_none() {
                self.probe(ip, self.now);
            }
        }
    }

    pub(super) fn expire_probes(&mut self) {
        let Some(mut round) = self.conflicts.round.take() else { return };
        if round.next <= self.now {
            if round.probes_left == 0 {
                return self.conclude(&round);
            }
            round.probes_left -= 1;
            round.next = self.now + if self.lan.is_some() { LAN_PROBE_INTERVAL_NS } else { PROBE_INTERVAL_NS };
            for target in [round.address].into_iter().chain(round.claimants.first().map(|_| NOBODY)) {
                self.send_arp(ArpOperation::Request, Ipv4Addr::UNSPECIFIED, (target, None), &[]);
            }
        }
        self.wake_at(round.next);
        self.conflicts.round = Some(round);
    }

    fn conclude(&mut self, round: &Round) {
        let rival = round.claimants.iter().filter(|claimant| !round.proxies.contains(claimant)).min();
        let found = rival.map(|&hardware| Conflict { address: round.address, hardware });
        if self.own_v4() != Some(round.address) {
            self.conflicts.found = found;
            return if found.is_some() { self.decline_lease() } else { self.accept_lease() };
        }
        let conflicts = &mut self.conflicts;
        conflicts.silent_rounds = if found.is_some() { 0 } else { conflicts.silent_rounds.saturating_add(1) };
        let found = found.or(conflicts.found.filter(|_| conflicts.silent_rounds < SILENT_ROUNDS));
        if core::mem::replace(&mut conflicts.found, found) != found && self.lan.is_some() {
            // This tells the host.
            self.announce_address();
        }
        if found.is_some() {
            self.probe(round.address, self.now + DEFEND_INTERVAL_NS);
        }
    }
}
