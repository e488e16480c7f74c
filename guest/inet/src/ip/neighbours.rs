//! The hardware addresses of neighbours, and ARP (RFC 826). Each neighbour has its own queue and timer, so one that
//! does not answer delays no other.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use smoltcp::wire::{ArpOperation, ArpPacket, ArpRepr};

use super::Ip;
use super::output::{ETHERNET, EVERYBODY, Frame};
use super::packet::{parse_v4, parse_v6};
use crate::icmp::Reason;
use crate::{MILLISECOND, NEVER, SECOND, lan};

/// How long an answer is trusted. The next packet after that still uses it, and asks again.
const FRESH_NS: u64 = 60 * SECOND;
/// Requests, a second apart, after which a neighbour counts as dead.
const REQUESTS: u8 = 3;
const MAX_NEIGHBOURS: usize = 16384;
/// The most bytes that wait for one neighbour, and for all.
const MAX_HELD: usize = 208 << 10;
const MAX_HELD_IN_ALL: usize = 4 << 20;

#[derive(Default)]
struct Neighbour {
    hardware: Option<[u8; 6]>,
    /// [`NEVER`]: a program has set it for good.
    fresh_until: u64,
    /// Requests without an answer.
    requests: u8,
    held: VecDeque<Frame>,
    memory: usize,
}

#[derive(Default)]
pub(crate) struct Neighbours {
    known: BTreeMap<IpAddr, Neighbour>,
    /// Those that were asked, and when to ask again.
    asked: BTreeMap<IpAddr, u64>,
    /// Of all held frames.
    memory: usize,
}

impl Neighbours {
    pub fn all(&self) -> impl Iterator<Item = (IpAddr, Option<[u8; 6]>)> {
        self.known.iter().map(|(ip, neighbour)| (*ip, neighbour.hardware))
    }

    pub fn is_permanent(&self, ip: IpAddr) -> bool {
        self.known.get(&ip).is_some_and(|neighbour| neighbour.fresh_until == NEVER)
    }

    pub fn forget(&mut self, ip: IpAddr) {
        self.remove(ip);
    }

    pub fn hold_packets(&self) -> bool {
        self.memory > 0
    }

    /// Keeps a frame until its neighbour answers.
    pub(super) fn hold(&mut self, ip: IpAddr, frame: Frame) {
        let Some(neighbour) = self.known.get_mut(&ip) else { return };
        // The first frame is always kept, or else packets to dead neighbours could displace it.
        if neighbour.memory < MAX_HELD && self.memory < MAX_HELD_IN_ALL || neighbour.memory + frame.memory() < 256 {
            neighbour.memory += frame.memory();
            self.memory += frame.memory();
            neighbour.held.push_back(frame);
        }
    }

    /// The entry of a neighbour. If the table is full, a new one replaces the next in the order of addresses.
    fn entry(&mut self, ip: IpAddr) -> &mut Neighbour {
        if self.known.len() == MAX_NEIGHBOURS && !self.known.contains_key(&ip) {
            let others = || self.known.range(ip..).chain(&self.known);
            let other = others().find(|(_, other)| other.fresh_until != NEVER).or(others().next());
            self.remove(other.map_or(ip, |(other, _)| *other));
        }
        self.known.entry(ip).or_default()
    }

    fn remove(&mut self, ip: IpAddr) -> VecDeque<Frame> {
        self.asked.remove(&ip);
        let neighbour = self.known.remove(&ip).unwrap_or_default();
        self.memory -= neighbour.memory;
        neighbour.held
    }
}

impl Ip {
    /// The hardware address of a neighbour. Asks for it if it is unknown or old.
    pub(super) fn resolve(&mut self, ip: IpAddr) -> Option<[u8; 6]> {
        if self.lan.is_some() && ip == lan::GATEWAY {
            return Some(lan::GATEWAY_HARDWARE);
        }
        let neighbour = self.neighbours.entry(ip);
        let hardware = neighbour.hardware;
        if neighbour.fresh_until <= self.now && neighbour.requests == 0 {
            self.ask(ip);
        }
        hardware
    }

    fn ask(&mut self, ip: IpAddr) {
        self.neighbours.entry(ip).requests += 1;
        // Rounded, so that many requests share a pass over the table.
        let again = (self.now + SECOND).next_multiple_of(20 * MILLISECOND);
        self.neighbours.asked.insert(ip, again);
        self.wake_at(again);
        match ip {
            IpAddr::V4(ip) => {
                let Some(own) = self.own_v4() else { return };
                self.send_arp(ArpOperation::Request, own, (ip, None), &[]);
            }
            IpAddr::V6(ip) => self.solicit_neighbour(ip),
        }
    }

    /// Notes a neighbour's hardware address, and sends what has waited for it. An unknown neighbour is only noted if it
    /// `will_talk` to this machine.
    pub(super) fn learn(&mut self, ip: IpAddr, hardware: [u8; 6], will_talk: bool) {
        let usable = hardware[0] & 1 == 0 && !ip.is_unspecified() && !ip.is_multicast() && !self.is_own(ip);
        if usable && (will_talk || self.neighbours.known.contains_key(&ip)) && !self.neighbours.is_permanent(ip) {
            self.set_neighbour(ip, hardware, false);
        }
    }

    pub(crate) fn set_neighbour(&mut self, ip: IpAddr, hardware: [u8; 6], is_permanent: bool) {
        self.set_reachable(ip, true);
        for mut frame in self.neighbours.remove(ip) {
            frame.bytes[..6].copy_from_slice(&hardware);
            self.outbox.push(frame);
        }
        let neighbour = self.neighbours.entry(ip);
        (neighbour.hardware, neighbour.fresh_until) =
            (Some(hardware), if is_permanent { NEVER } else { self.now + FRESH_NS });
    }

    pub(super) fn expire_neighbours(&mut self) {
        let asked: Vec<(IpAddr, u64)> = self.neighbours.asked.iter().map(|(ip, again)| (*ip, *again)).collect();
        for (ip, again) in asked {
            if again > self.now {
                self.wake_at(again);
            } else if self.neighbours.entry(ip).requests < REQUESTS {
                self.ask(ip);
            } else {
                self.set_reachable(ip, false);
                for frame in self.neighbours.remove(ip) {
                    let bytes = &frame.bytes[ETHERNET..];
                    let packet = parse_v4(bytes).or_else(|| parse_v6(bytes));
                    if let Some(packet) = packet.filter(|packet| packet.fragment.is_none_or(|part| part.offset == 0)) {
                        self.reject(&packet, Reason::Host);
                    }
                }
            }
        }
    }

    /// Sends gratuitous ARP.
    pub(crate) fn announce_address(&mut self) {
        let Some(own) = self.own_v4() else { return };
        let rival = self.conflicts.found.map(|conflict| conflict.hardware);
        let padding = self.lan.as_ref().map(|_| lan::conflict_note(rival)).unwrap_or_default();
        self.send_arp(ArpOperation::Request, own, (own, None), &padding);
    }

    pub(super) fn send_arp(
        &mut self,
        operation: ArpOperation,
        from: Ipv4Addr,
        (to, hardware): (Ipv4Addr, Option<[u8; 6]>),
        padding: &[u8],
    ) {
        let parts = [
            &[0, 1, 8, 0, 6, 4][..],
            &u16::from(operation).to_be_bytes(),
            &self.hardware(),
            &from.octets(),
            &hardware.unwrap_or_default(),
            &to.octets(),
            padding,
        ];
        self.send_frame(hardware.unwrap_or(EVERYBODY), 0x0806, &parts);
    }

    pub(crate) fn receive_arp(&mut self, bytes: &[u8]) {
        let Ok(ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr,
            source_protocol_addr,
            target_hardware_addr,
            target_protocol_addr,
        }) = ArpPacket::new_checked(bytes).and_then(|packet| ArpRepr::parse(&packet))
        else {
            return;
        };
        if !source_hardware_addr.is_unicast() || source_hardware_addr.0 == self.hardware() {
            return;
        }
        // A repeater may return our probe under its own name, and then our reply to that.
        let is_answer = operation == ArpOperation::Reply
            && target_protocol_addr != source_protocol_addr
            && target_hardware_addr != source_hardware_addr;
        self.detect_conflict(source_protocol_addr, source_hardware_addr.0, is_answer);
        let for_us = !target_protocol_addr.is_loopback() && self.is_own(target_protocol_addr.into());
        let asks_us = for_us && operation == ArpOperation::Request;
        if asks_us && let Some(own) = self.own_v4().filter(|own| *own != source_protocol_addr) {
            self.send_arp(ArpOperation::Reply, own, (source_protocol_addr, Some(source_hardware_addr.0)), &[]);
        }
        self.learn(source_protocol_addr.into(), source_hardware_addr.0, asks_us);
    }
}
