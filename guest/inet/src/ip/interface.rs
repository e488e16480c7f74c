//! The machine's addresses, and the routes that follow from them.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Ip;
use crate::{Card, Error, NEVER, Result, SECOND};

/// The longest packet of the loopback device, in bytes.
pub const LOOPBACK_MTU: usize = 65536;
/// How long a path's MTU is remembered (RFC 1191).
const PATH_MTU_NS: u64 = 600 * SECOND;
/// The most paths whose MTU is remembered.
const MAX_PATHS: usize = 4096;

/// A network device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Device {
    /// Within the machine.
    Loopback,
    /// The Ethernet card.
    Card,
}

impl Device {
    /// The device that has this address of the machine.
    pub fn of(own: IpAddr) -> Self {
        if own.is_loopback() { Device::Loopback } else { Device::Card }
    }
}

/// What a device has received and sent.
#[derive(Clone, Copy, Debug, Default)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Counters {
    pub received_packets: u64,
    pub received_bytes: u64,
    pub sent_packets: u64,
    pub sent_bytes: u64,
}

impl Counters {
    pub(crate) fn count_received(&mut self, bytes: usize) {
        self.received_packets += 1;
        self.received_bytes += bytes as u64;
    }

    pub(crate) fn count_sent(&mut self, bytes: usize) {
        self.sent_packets += 1;
        self.sent_bytes += bytes as u64;
    }
}

/// An address of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The address.
    pub ip: IpAddr,
    /// The number of leading bits that it shares with its neighbours.
    pub prefix: u8,
    /// When it stops being valid; `u64::MAX`: never.
    pub expires_ns: u64,
}

impl Address {
    /// The addresses of the loopback device.
    pub const LOOPBACK: [Address; 2] = [
        Address { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), prefix: 8, expires_ns: NEVER },
        Address { ip: IpAddr::V6(Ipv6Addr::LOCALHOST), prefix: 128, expires_ns: NEVER },
    ];

    /// The address without the bits that differ between neighbours.
    pub fn network(&self) -> IpAddr {
        let prefix = u32::from(self.prefix);
        match self.ip {
            IpAddr::V4(ip) => Ipv4Addr::from(ip.to_bits() & !u32::MAX.checked_shr(prefix).unwrap_or(0)).into(),
            IpAddr::V6(ip) => Ipv6Addr::from(ip.to_bits() & !u128::MAX.checked_shr(prefix).unwrap_or(0)).into(),
        }
    }

    /// The broadcast address of its network.
    pub fn broadcast(&self) -> Option<Ipv4Addr> {
        match self.ip {
            IpAddr::V4(ip) if self.prefix < 31 => Some((ip.to_bits() | u32::MAX >> self.prefix).into()),
            _ => None,
        }
    }

    pub(crate) fn is_neighbour(&self, ip: IpAddr) -> bool {
        Address { ip, ..*self }.network() == self.network()
    }
}

/// The card with its addresses.
#[derive(Clone, Debug)]
pub struct Interface {
    /// The card.
    pub card: Card,
    /// At most one of IPv4, which is the first.
    pub addresses: Vec<Address>,
    /// The router for IPv4.
    pub gateway: Option<Ipv4Addr>,
    /// The best default router for IPv6, and until when it is one.
    pub router: Option<(Ipv6Addr, u64)>,
}

impl Interface {
    pub(crate) fn new(card: Card) -> Self {
        Interface { card, addresses: Vec::new(), gateway: None, router: None }
    }

    /// Its IPv4 address.
    pub fn v4(&self) -> Option<&Address> {
        self.addresses.first().filter(|address| address.ip.is_ipv4())
    }
}

/// Where a packet goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hop {
    /// To this machine.
    Loopback,
    /// To all neighbours.
    Broadcast,
    /// To the members of its destination.
    Multicast,
    /// To its destination or a router.
    Neighbour(IpAddr),
}

/// How a packet gets to its destination.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// Its source address, unless its socket has one.
    pub source: IpAddr,
    /// Where it goes first.
    pub hop: Hop,
    /// The most bytes that it may have.
    pub mtu: usize,
}

impl Route {
    /// The route to `to` within the machine.
    pub(crate) fn loopback(to: IpAddr) -> Self {
        let mtu = if to.is_ipv4() { LOOPBACK_MTU - 1 } else { LOOPBACK_MTU };
        Route { source: Address::LOOPBACK[usize::from(to.is_ipv6())].ip, hop: Hop::Loopback, mtu }
    }
}

impl Ip {
    pub(crate) fn configure(&mut self, address: Option<(Ipv4Addr, u8)>, gateway: Option<Ipv4Addr>) {
        if self.own_v4() != address.map(|(ip, _)| ip) {
            self.conflicts = Default::default();
        }
        let Some(interface) = &mut self.interface else { return };
        interface.addresses.retain(|address| address.ip.is_ipv6());
        if let Some((ip, prefix)) = address {
            interface.addresses.insert(0, Address { ip: ip.into(), prefix: prefix.min(32), expires_ns: NEVER });
        }
        interface.gateway = gateway;
        self.begin_to_announce();
    }

    /// Whether this is a unicast address of the machine.
    pub(crate) fn is_own(&self, ip: IpAddr) -> bool {
        if let (Some(neighbour), IpAddr::V4(v4)) = (self.only_neighbour, ip) {
            return !(v4 == neighbour || v4.is_unspecified() || v4.is_multicast() || self.is_broadcast(ip));
        }
        ip.is_loopback()
            || self.lan.as_ref().is_some_and(|lan| lan.settings.inner == ip)
            || self.interface.iter().flat_map(|interface| &interface.addresses).any(|own| own.ip == ip)
    }

    /// Whether this address is the machine's only because it stands in for others.
    pub(crate) fn stands_in_for(&self, ip: IpAddr) -> bool {
        self.only_neighbour.is_some() && matches!(ip, IpAddr::V4(ip) if Some(ip) != self.own_v4())
    }

    pub(crate) fn is_broadcast(&self, ip: IpAddr) -> bool {
        let IpAddr::V4(ip) = ip else { return false };
        ip.is_broadcast() || self.interface.as_ref().and_then(|interface| interface.v4()?.broadcast()) == Some(ip)
    }

    pub(crate) fn route(&self, to: IpAddr) -> Result<Route> {
        if to.is_loopback() || to.is_unspecified() {
            return Ok(Route::loopback(to));
        }
        if self.is_own(to) {
            return Ok(Route { source: to, ..Route::loopback(to) });
        }
        if let Some(route) = self.inner_route(to) {
            return Ok(route);
        }
        let interface = self.interface.as_ref().ok_or(Error::NetworkUnreachable)?;
        let (source, hop) = self.first_hop(interface, to).ok_or(Error::NetworkUnreachable)?;
        let mtu = self.routers.mtu.filter(|_| to.is_ipv6()).unwrap_or(self.link_mtu(interface));
        let learned = self.path_mtus.get(&to).filter(|(_, until)| *until > self.now);
        Ok(Route { source, hop, mtu: learned.map_or(mtu, |(learned, _)| mtu.min(*learned)) })
    }

    /// The source address and the hop of a packet that leaves through the card.
    fn first_hop(&self, interface: &Interface, to: IpAddr) -> Option<(IpAddr, Hop)> {
        let IpAddr::V6(to) = to else {
            let own = interface.v4()?;
            let hop = match () {
                () if to.is_multicast() => Hop::Multicast,
                () if self.is_broadcast(to) => Hop::Broadcast,
                () if own.is_neighbour(to) => Hop::Neighbour(to),
                () => Hop::Neighbour(interface.gateway?.into()),
            };
            return Some((own.ip, hop));
        };
        let source = self.select_source(to)?;
        if to.is_multicast() {
            return Some((source.into(), Hop::Multicast));
        }
        // No router forwards a packet from a link-local address.
        let next = self.routers.next_hop(to).filter(|&next| next == to || !source.is_unicast_link_local())?;
        Some((source.into(), Hop::Neighbour(next.into())))
    }

    pub(crate) fn link_mtu(&self, interface: &Interface) -> usize {
        self.lan.as_ref().map_or(interface.card.mtu, |lan| lan.settings.mtu)
    }

    /// Notes what a router has reported about the path to `to`.
    pub(crate) fn learn_path_mtu(&mut self, to: IpAddr, mtu: u32) {
        // Smaller values would let a stranger make us send tiny packets.
        let mtu = (mtu as usize).max(if to.is_ipv4() { 552 } else { 1280 });
        if self.route(to).is_ok_and(|route| route.hop != Hop::Loopback && mtu < route.mtu) {
            if self.path_mtus.len() == MAX_PATHS {
                self.path_mtus.pop_first();
            }
            self.path_mtus.insert(to, (mtu, self.now + PATH_MTU_NS));
        }
    }
}
