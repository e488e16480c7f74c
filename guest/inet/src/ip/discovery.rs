//! IPv6's neighbour discovery (RFC 4861).

use core::net::{IpAddr, Ipv6Addr};

use super::Ip;
use super::output::{ethertype, group_hardware};
use super::packet::Header;
use crate::{Address, Device, NEVER, SECOND};

const LISTENER_QUERY: u8 = 130;
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// The kinds of options.
const SOURCE_HARDWARE: u8 = 1;
const TARGET_HARDWARE: u8 = 2;

pub(super) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
pub(super) const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// How often routers are solicited. On a LAN it goes on until there is a default router, with back-off (RFC 7559).
const SOLICITATIONS: u8 = 3;

/// The search for a router.
#[derive(Default)]
pub(super) struct Solicitation {
    sent: u8,
    next: u64,
}

/// The group in which the owner of an address is asked for it.
fn solicited_group(ip: Ipv6Addr) -> Ipv6Addr {
    (Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits() | ip.to_bits() & 0xff_ffff).into()
}

/// The options in these bytes, each with its kind and length.
pub(super) fn options(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    core::iter::from_fn(move || {
        let length = 8 * usize::from(*rest.get(1).filter(|&&length| length > 0)?);
        rest.split_off(..length)
    })
}

fn hardware_option(bytes: &[u8], kind: u8) -> Option<[u8; 6]> {
    options(bytes).find(|option| option[0] == kind)?[2..].first_chunk().copied()
}

impl Ip {
    /// The card's address in a network of 64 bits.
    pub(super) fn address_in(&self, network: Ipv6Addr) -> Ipv6Addr {
        let [a, b, c, d, e, f] = self.hardware();
        (network.to_bits() >> 64 << 64 | u128::from(u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]))).into()
    }

    pub(super) fn link_local(&self) -> Ipv6Addr {
        self.address_in(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0))
    }

    pub(super) fn start_discovery(&mut self) {
        let ip = self.link_local();
        let Some(interface) = &mut self.interface else { return };
        interface.addresses.push(Address { ip: ip.into(), prefix: 64, expires_ns: NEVER });
        // All addresses of the card end alike, so they share this group.
        self.join(solicited_group(ip).into(), Device::Card);
        self.solicit_routers();
    }

    pub(crate) fn solicit_routers(&mut self) {
        self.solicitation = Solicitation::default();
        self.wake_at(self.now);
    }

    /// Sends a message that ends with the card's hardware address, as an option of this kind.
    fn send_discovery(&mut self, from: Ipv6Addr, to: (Ipv6Addr, Option<[u8; 6]>), parts: &[&[u8]], option: u8) {
        let header = Header { hop_limit: 255, ..Header::icmp(from.into(), to.0.into()) };
        let mut message = parts.concat();
        message.extend([option, 1].into_iter().chain(self.hardware()));
        header.fill_checksum(&mut message, 2);
        match to.1.or(header.to.is_multicast().then(|| group_hardware(header.to))) {
            Some(hardware) => {
                self.send_frame(hardware, ethertype(header.to), &[&header.to_bytes(message.len()), &message])
            }
            None => self.send_icmp(header, message),
        }
    }

    pub(super) fn solicit_neighbour(&mut self, ip: Ipv6Addr) {
        let parts = [&[NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &ip.octets()];
        self.send_discovery(self.link_local(), (solicited_group(ip), None), &parts, SOURCE_HARDWARE);
    }

    /// Takes an ICMPv6 message of at least 8 bytes that is neither an echo nor an error.
    pub(crate) fn receive_discovery(&mut self, header: &Header, message: &[u8]) {
        let IpAddr::V6(from) = header.from else { return };
        let target = message[8..].first_chunk::<16>().map(|octets| Ipv6Addr::from(*octets));
        // No router has forwarded a packet that still has the highest hop limit.
        let from_neighbour = header.hop_limit == 255 && message[1] == 0;
        match (message[0], target) {
            (LISTENER_QUERY, Some(group)) => self.answer_query(group.into()),
            (NEIGHBOUR_SOLICITATION, Some(own)) if from_neighbour && !own.is_loopback() && self.is_own(own.into()) => {
                const SOLICITED: u8 = 0x40;
                const OVERRIDE: u8 = 0x20;
                let hardware = hardware_option(&message[24..], SOURCE_HARDWARE);
                hardware.into_iter().for_each(|hardware| self.learn(header.from, hardware, true));
                let (to, flags) = if from.is_unspecified() {
                    ((ALL_NODES, None), OVERRIDE)
                } else {
                    ((from, hardware), SOLICITED | OVERRIDE)
                };
                let parts = [&[NEIGHBOUR_ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0][..], &own.octets()];
                self.send_discovery(own, to, &parts, TARGET_HARDWARE);
            }
            (NEIGHBOUR_ADVERTISEMENT, Some(target)) if from_neighbour => {
                if let Some(hardware) = hardware_option(&message[24..], TARGET_HARDWARE) {
                    self.learn(target.into(), hardware, false);
                }
            }
            (ROUTER_ADVERTISEMENT, _) if from_neighbour && from.is_unicast_link_local() && message.len() >= 16 => {
                if let Some(hardware) = hardware_option(&message[16..], SOURCE_HARDWARE) {
                    self.learn(header.from, hardware, true);
                }
                self.follow_router(from, message);
            }
            _ => {}
        }
    }

    pub(super) fn expire_discovery(&mut self) {
        let (Some(interface), Solicitation { sent, next }) = (&self.interface, &self.solicitation) else { return };
        if *sent > 0 && interface.router.is_some() || *sent >= SOLICITATIONS && self.lan.is_none() {
            return;
        }
        if *next <= self.now {
            let wait = (4 * SECOND) << sent.saturating_sub(SOLICITATIONS - 1).min(10);
            self.solicitation = Solicitation { sent: sent.saturating_add(1), next: self.now + wait };
            let message = [ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            self.send_discovery(self.link_local(), (ALL_ROUTERS, None), &[&message], SOURCE_HARDWARE);
        }
        self.wake_at(self.solicitation.next);
    }
}
