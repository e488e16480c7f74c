//! What IPv6 routers advertise: routes (RFC 4861, and RFC 4191 for a host of type C), prefixes for addresses (RFC 4862)
//! and the link's MTU.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv6Addr};

use super::Ip;
use super::discovery::options;
use crate::{Address, NEVER, SECOND};

/// The kinds of options.
const PREFIX: u8 = 3;
const MTU: u8 = 5;
const ROUTE: u8 = 24;

const MAX_ADDRESSES: usize = 16;
/// Default routes, routes to the link and other routes each have this limit, so that no kind displaces another.
const MAX_ROUTES: usize = 32;
const MIN_MTU: usize = 1280;
/// How often a router that does not answer is asked again (RFC 4191, 3.5).
const RETRY_NS: u64 = 60 * SECOND;

/// A route from a router's advertisement.
#[derive(Clone, Copy, Debug)]
pub struct AdvertisedRoute {
    /// The destinations, and the route's lifetime.
    pub network: Address,
    /// `None`: they are on the link.
    pub router: Option<Ipv6Addr>,
    /// From -1 (low) to 1 (high).
    pub preference: i8,
    /// Set while its router does not answer: when to ask again.
    retry: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Routers {
    pub routes: Vec<AdvertisedRoute>,
    pub mtu: Option<usize>,
    preferred_until: BTreeMap<IpAddr, u64>,
}

/// Of equal routes the oldest is the best, so that a new router diverts nothing.
fn best<'a>(routes: impl DoubleEndedIterator<Item = &'a AdvertisedRoute>) -> Option<&'a AdvertisedRoute> {
    routes.rev().max_by_key(|it| (it.retry.is_none(), it.network.prefix, it.router.is_none(), it.preference))
}

/// `None`: the reserved value.
fn preference(flags: u8) -> Option<i8> {
    [Some(0), Some(1), None, Some(-1)][usize::from(flags >> 3 & 3)]
}

impl Routers {
    /// The neighbour that takes packets for a unicast address.
    pub(super) fn next_hop(&self, to: Ipv6Addr) -> Option<Ipv6Addr> {
        if to.is_unicast_link_local() {
            return Some(to);
        }
        best(self.routes.iter().filter(|it| it.network.is_neighbour(to.into()))).map(|it| it.router.unwrap_or(to))
    }

    /// When one of the card's addresses becomes deprecated.
    pub fn preferred_until(&self, own: &Address) -> u64 {
        self.preferred_until.get(&own.ip).copied().unwrap_or(own.expires_ns)
    }

    fn update(&mut self, network: Address, router: Option<Ipv6Addr>, preference: i8) {
        let network = Address { ip: network.network(), ..network };
        let new = AdvertisedRoute { network, router, preference, retry: None };
        let key = |it: &AdvertisedRoute| (it.network.ip, it.network.prefix, it.router);
        let kind = |it: &AdvertisedRoute| it.router.map(|_| it.network.prefix == 0);
        if let Some(known) = self.routes.iter_mut().find(|it| key(it) == key(&new)) {
            *known = new;
        } else if self.routes.iter().filter(|it| kind(it) == kind(&new)).count() < MAX_ROUTES {
            self.routes.push(new);
        }
    }
}

impl Ip {
    /// The end of the lifetime with which these bytes begin.
    fn end_of(&self, lifetime: &[u8]) -> u64 {
        match lifetime.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes)) {
            u32::MAX => NEVER,
            seconds => self.now + u64::from(seconds) * SECOND,
        }
    }

    /// Takes an advertisement of at least 16 bytes.
    pub(super) fn follow_router(&mut self, router: Ipv6Addr, message: &[u8]) {
        let Some(link_mtu) = self.interface.as_ref().map(|interface| self.link_mtu(interface)) else { return };
        let expires_ns = self.end_of(&[0, 0, message[6], message[7]]);
        let everything = Address { ip: Ipv6Addr::UNSPECIFIED.into(), prefix: 0, expires_ns };
        self.routers.update(everything, Some(router), preference(message[5]).unwrap_or(0));
        for option in options(&message[16..]) {
            let network = |prefix, bytes: &[u8]| {
                let octets: [u8; 16] = core::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0));
                Address { ip: octets.into(), prefix, expires_ns: self.end_of(&option[4..]) }
            };
            match *option {
                [PREFIX, 4, prefix @ ..=128, flags, ..] => {
                    let network = network(prefix, &option[16..]);
                    self.follow_prefix(network, flags, self.end_of(&option[8..]));
                }
                [ROUTE, length @ 1..=3, prefix, flags, ..] if prefix <= 64 * (length - 1) => {
                    let network = network(prefix, &option[8..]);
                    if let Some(preference) = preference(flags) {
                        self.routers.update(network, Some(router), preference);
                    }
                }
                [MTU, 1, _, _, a, b, c, d] => {
                    let mtu = u32::from_be_bytes([a, b, c, d]) as usize;
                    if (MIN_MTU..=link_mtu).contains(&mtu) {
                        self.routers.mtu = Some(mtu);
                    }
                }
                _ => {}
            }
        }
        self.expire_routers();
    }

    fn follow_prefix(&mut self, network: Address, flags: u8, preferred_until: u64) {
        const ON_LINK: u8 = 0x80;
        const AUTONOMOUS: u8 = 0x40;
        let Address { ip: IpAddr::V6(bits), prefix, expires_ns } = network else { return };
        if bits.is_unicast_link_local() || bits.is_multicast() || preferred_until > expires_ns {
            return;
        }
        if flags & ON_LINK != 0 {
            self.routers.update(network, None, 0);
        }
        let ip = self.address_in(bits).into();
        let Some(interface) = self.interface.as_mut().filter(|_| flags & AUTONOMOUS != 0 && prefix == 64) else {
            return;
        };
        let addresses = &mut interface.addresses;
        if let Some(known) = addresses.iter_mut().find(|address| address.ip == ip) {
            // A forged advertisement must not take the address away at once.
            known.expires_ns = expires_ns.max(known.expires_ns.min(self.now + 7200 * SECOND));
        } else {
            if addresses.len() >= MAX_ADDRESSES {
                // A provider may change the prefix daily, while the old ones stay valid for a month.
                let deprecated = addresses.iter().position(|own| self.routers.preferred_until(own) <= self.now);
                let Some(oldest) = deprecated.filter(|_| preferred_until > self.now) else { return };
                addresses.remove(oldest);
            }
            addresses.push(Address { ip, prefix: if flags & ON_LINK != 0 { 64 } else { 128 }, expires_ns });
        }
        self.routers.preferred_until.insert(ip, preferred_until);
    }

    /// Notes whether a neighbour, which may be a router, answers.
    pub(super) fn set_reachable(&mut self, neighbour: IpAddr, is_reachable: bool) {
        let IpAddr::V6(neighbour) = neighbour else { return };
        for route in self.routers.routes.iter_mut().filter(|route| route.router == Some(neighbour)) {
            if route.retry.is_none() != is_reachable {
                route.retry = (!is_reachable).then_some(self.now + RETRY_NS);
                self.deadline = self.now;
            }
        }
    }

    pub(super) fn expire_routers(&mut self) {
        let (Some(interface), routers, now) = (&mut self.interface, &mut self.routers, self.now) else { return };
        interface.addresses.retain(|address| address.expires_ns > now);
        routers.preferred_until.retain(|ip, _| interface.addresses.iter().any(|address| address.ip == *ip));
        routers.routes.retain(|route| route.network.expires_ns > now);
        let mut silent = Vec::new();
        for route in routers.routes.iter_mut().filter(|route| route.retry.is_some_and(|retry| retry <= now)) {
            route.retry = Some(now + RETRY_NS);
            silent.extend(route.router);
        }
        let default = best(routers.routes.iter().filter(|route| route.network.prefix == 0));
        let default = default.and_then(|route| Some((route.router?, route.network.expires_ns)));
        let had_default = core::mem::replace(&mut interface.router, default).is_some();
        let ends = routers.routes.iter().map(|route| route.network.expires_ns.min(route.retry.unwrap_or(NEVER)));
        let next = ends.chain(interface.addresses.iter().map(|address| address.expires_ns)).min();
        self.wake_at(next.unwrap_or(NEVER));
        for router in silent {
            self.resolve(router.into());
        }
        if had_default && default.is_none() {
            // A paused machine has missed the advertisements.
            self.solicit_routers();
        }
    }
}
