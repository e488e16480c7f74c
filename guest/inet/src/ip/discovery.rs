//! IPv6's neighbour discovery (RFC 4861), and addresses from the prefixes that routers announce (RFC 4862).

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
const PREFIX: u8 = 3;

pub(super) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
pub(super) const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const MAX_ADDRESSES: usize = 16;

/// The search for a router after the start.
#[derive(Default)]
pub(super) struct Solicitation {
    left: u8,
    next: u64,
}

/// The group in which the owner of an address is asked for it.
fn solicited_group(ip: Ipv6Addr) -> Ipv6Addr {
    (Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits() | ip.to_bits() & 0xff_ffff).into()
}

/// The options in these bytes, each with its kind and length.
fn options(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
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
    fn address_in(&self, network: Ipv6Addr) -> Ipv6Addr {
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
        self.solicitation.left = 3;
        self.wake_at(0);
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
                self.follow_router(from, message);
            }
            _ => {}
        }
    }

    fn follow_router(&mut self, router: Ipv6Addr, message: &[u8]) {
        self.solicitation.left = 0;
        if let Some(hardware) = hardware_option(&message[16..], SOURCE_HARDWARE) {
            self.learn(router.into(), hardware, true);
        }
        let lifetime_s = u64::from(u16::from_be_bytes([message[6], message[7]]));
        if let Some(interface) = &mut self.interface
            && interface.router.is_none_or(|(known, _)| known == router)
        {
            interface.router = Some((router, self.now + lifetime_s * SECOND));
        }
        for option in options(&message[16..]) {
            if let Some((&[PREFIX, 4, 64, flags, a, b, c, d, ..], network)) = option.split_first_chunk::<16>()
                && let Some(&network) = network.first_chunk::<16>()
            {
                self.follow_prefix(network.into(), flags, u32::from_be_bytes([a, b, c, d]));
            }
        }
        self.expire_discovery();
    }

    fn follow_prefix(&mut self, network: Ipv6Addr, flags: u8, valid_s: u32) {
        const ON_LINK: u8 = 0x80;
        const AUTONOMOUS: u8 = 0x40;
        let ip = self.address_in(network).into();
        let Some(interface) = &mut self.interface else { return };
        if flags & AUTONOMOUS == 0 || network.is_unicast_link_local() || network.is_multicast() {
            return;
        }
        let expires_ns = if valid_s == u32::MAX { NEVER } else { self.now + u64::from(valid_s) * SECOND };
        if let Some(known) = interface.addresses.iter_mut().find(|address| address.ip == ip) {
            // A forged announcement must not take the address away at once.
            known.expires_ns = expires_ns.max(known.expires_ns.min(self.now + 7200 * SECOND));
        } else if interface.addresses.len() < MAX_ADDRESSES {
            interface.addresses.push(Address { ip, prefix: if flags & ON_LINK != 0 { 64 } else { 128 }, expires_ns });
        }
    }

    pub(super) fn expire_discovery(&mut self) {
        let Some(interface) = &mut self.interface else { return };
        interface.addresses.retain(|address| address.expires_ns > self.now);
        interface.router.take_if(|(_, until)| *until <= self.now);
        let ends = interface.addresses.iter().map(|address| address.expires_ns);
        let next = ends.chain(interface.router.map(|(_, until)| until)).min();
        self.wake_at(next.unwrap_or(NEVER));
        if self.solicitation.left > 0 && self.solicitation.next <= self.now {
            self.solicitation = Solicitation { left: self.solicitation.left - 1, next: self.now + 4 * SECOND };
            let message = [ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            self.send_discovery(self.link_local(), (ALL_ROUTERS, None), &[&message], SOURCE_HARDWARE);
        }
        if self.solicitation.left > 0 {
            self.wake_at(self.solicitation.next);
        }
    }
}
