//! A card that is on a LAN, and also reaches lockstep's own networks through its host.
//!
//! Programs see only the address on the LAN, so they announce no other. Packets to lockstep's networks use an *inner*
//! address, which is an alias of it. The host lets no packet from the LAN claim an address of those networks.

pub mod muting;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::ip::Ip;
use crate::socket::Role;
use crate::{Endpoint, Hop, Id, Protocol, Route, SECOND, Stack};

/// The router of lockstep's networks.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Its Ethernet address. The host takes all frames to it, so none of them reaches the LAN.
pub const GATEWAY_HARDWARE: [u8; 6] = [0x52, 0x55, 198, 18, 0, 1];
/// How long a UDP flow outlives its last datagram, as in Linux's connection tracking.
const FLOW_NS: u64 = 120 * SECOND;
const MAX_FLOWS: usize = 16384;
/// The first and the longest time between two announcements. They correct a switch that a late frame has misled.
const ANNOUNCE_NS: [u64; 2] = [SECOND / 2, 10 * SECOND];

/// Whether an address belongs to lockstep's networks, 198.18.0.0/15.
pub fn is_inner(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if matches!(ip.octets(), [198, 18 | 19, ..]))
}

/// Begins the padding of the card's ARP announcements.
const NOTE_MAGIC: &[u8] = b"acd1";

/// That padding, which tells the host of another machine with the card's address. Everybody else ignores it, and the
/// next host learns it from the next announcement.
pub(crate) fn conflict_note(rival: Option<[u8; 6]>) -> Vec<u8> {
    [NOTE_MAGIC, &rival.unwrap_or_default()].concat()
}

/// The other machine, if any, that a frame of ARP names in this way. `None`: it has no such note.
pub fn read_conflict_note(frame: &[u8]) -> Option<Option<[u8; 6]>> {
    let rival = *frame.get(42..)?.strip_prefix(NOTE_MAGIC)?.first_chunk()?;
    Some((rival != [0; 6]).then_some(rival))
}

/// The settings of such a card.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The inner address.
    pub inner: Ipv4Addr,
    /// The MTU of the LAN. That of the card is for lockstep's networks.
    pub mtu: usize,
    /// The ports that are open on the LAN for IPv4 (true) or IPv6, each with the port that it leads to.
    pub ports: BTreeMap<(Protocol, bool, u16), u16>,
    /// The host name for the DHCP server.
    pub name: Vec<u8>,
}

/// A socket's port, and its peer. `None`: whoever answers its broadcast or multicast.
type FlowKey = (u16, Option<(IpAddr, u16)>);

pub(crate) struct Lan {
    pub settings: Settings,
    /// For UDP: the port that the peer knows, and until when it may send there.
    flows: BTreeMap<FlowKey, (u16, u64)>,
    /// When the next announcement is due, and the wait after it.
    announcement: (u64, u64),
    muted: muting::Muted,
}

impl Lan {
    fn flow(&self, key: FlowKey, now: u64) -> Option<u16> {
        self.flows.get(&key).filter(|(_, until)| *until > now).map(|(port, _)| *port)
    }

    fn track(&mut self, key: FlowKey, outer_port: u16, now: u64) {
        if self.flows.len() == MAX_FLOWS && !self.flows.contains_key(&key) {
            // Most often that is another flow of the port that is flooded.
            let next = self.flows.range(key..).next().or(self.flows.last_key_value()).map(|(other, _)| *other);
            next.map(|other| self.flows.remove(&other));
        }
        self.flows.insert(key, (outer_port, now + FLOW_NS));
    }
}

impl Ip {
    /// The other one of the two addresses.
    pub(crate) fn alias(&self, own: IpAddr) -> Option<IpAddr> {
        let (inner, outer) = (IpAddr::V4(self.lan.as_ref()?.settings.inner), self.interface.as_ref()?.v4()?.ip);
        (own == inner).then_some(outer).or((own == outer).then_some(inner))
    }

    /// The source address on this route for a socket that is bound to `own`.
    pub(crate) fn source_for(&self, own: IpAddr, route: &Route) -> IpAddr {
        self.alias(own).filter(|alias| *alias == route.source).unwrap_or(own)
    }

    /// The route through the host: to lockstep's networks, and to all for which the LAN has no router.
    pub(crate) fn inner_route(&self, to: IpAddr) -> Option<Route> {
        let (lan, interface) = (self.lan.as_ref()?, self.interface.as_ref()?);
        let is_on_link =
            to.is_multicast() || self.is_broadcast(to) || interface.v4().is_some_and(|it| it.is_neighbour(to));
        let route =
            Route { source: lan.settings.inner.into(), hop: Hop::Neighbour(GATEWAY.into()), mtu: interface.card.mtu };
        (is_inner(to) || to.is_ipv4() && !is_on_link && interface.gateway.is_none()).then_some(route)
    }

    /// Whether packets between these addresses cross the LAN.
    pub(crate) fn crosses_lan(&self, own: IpAddr, peer: IpAddr) -> bool {
        self.lan.is_some() && !is_inner(own) && !self.is_own(peer)
    }

    /// The machine has a new address, or a new place on the LAN.
    pub(crate) fn begin_to_announce(&mut self) {
        let Some(lan) = &mut self.lan else { return };
        lan.announcement = (self.now, ANNOUNCE_NS[0]);
        self.wake_at(self.now);
    }

    /// Announcements are outputs like any other, so none leaves a host that has been deposed.
    pub(crate) fn expire_lan(&mut self) {
        let Some(lan) = &mut self.lan else { return };
        let (now, (due, wait)) = (self.now, lan.announcement);
        if due > now {
            return self.wake_at(due);
        }
        lan.announcement = (now + wait, (2 * wait).min(ANNOUNCE_NS[1]));
        lan.flows.retain(|_, (_, until)| *until > now);
        self.wake_at(now + wait);
        self.announce_address();
        if wait <= 4 * ANNOUNCE_NS[0] {
            self.answer_query(Ipv4Addr::UNSPECIFIED.into());
            self.answer_query(Ipv6Addr::UNSPECIFIED.into());
        }
    }
}

#[doc(hidden)]
impl Stack {
    /// Puts the card on a LAN, before it has an address.
    pub fn join_lan(&mut self, settings: Settings) {
        let (flows, muted) = Default::default();
        self.ip.lan = Some(Lan { settings, flows, muted, announcement: (0, ANNOUNCE_NS[0]) });
    }

    /// What it was given for that.
    pub fn lan(&self) -> Option<&Settings> {
        self.ip.lan.as_ref().map(|lan| &lan.settings)
    }

    /// Lets the LAN reach a socket at whichever port it has.
    pub fn expose(&mut self, id: Id) {
        self.sockets[id].is_exposed = true;
    }
}

impl Stack {
    /// Another host runs the machine now, and packets were lost meanwhile.
    pub(crate) fn after_move(&mut self) {
        if self.ip.lan.is_none() {
            return;
        }
        self.ip.begin_to_announce();
        self.ip.solicit_routers();
        let waits = |&id: &Id| {
            matches!(&self.sockets[id].role, Role::Connection(it) if it.unacknowledged() > 0)
                && !is_inner(self.sockets[id].local.ip)
        };
        let waiting: Vec<Id> = self.connections.values().copied().filter(waits).collect();
        waiting.into_iter().for_each(|id| self.resume(id));
    }

    /// The endpoint to which a new connection or a datagram goes. `None`: its port is closed to the LAN.
    pub(crate) fn translate_incoming(&mut self, protocol: Protocol, to: Endpoint, from: Endpoint) -> Option<Endpoint> {
        let (now, crosses) = (self.ip.now, self.ip.crosses_lan(to.ip, from.ip));
        let Some(lan) = self.ip.lan.as_mut().filter(|_| !is_inner(to.ip) && !to.ip.is_loopback()) else {
            return Some(to);
        };
        let mapped = lan.settings.ports.get(&(protocol, to.ip.is_ipv4(), to.port)).copied();
        // A port belongs to one container, so its sockets are all exposed, or none is.
        let mut sockets = self.ports.at(protocol, to.port).iter().map(|&id| &self.sockets[id]);
        let is_open = !crosses || sockets.any(|socket| socket.is_exposed || socket.remote == Some(from));
        if protocol == Protocol::Tcp {
            return mapped.or(is_open.then_some(to.port)).map(|port| Endpoint { port, ..to });
        } else if !crosses {
            return Some(to);
        }
        let peer = Some((from.ip, from.port));
        let is_answer = [peer, None].into_iter().any(|peer| lan.flow((to.port, peer), now) == Some(to.port));
        let port = is_answer.then_some(to.port).or(mapped).or(is_open.then_some(to.port))?;
        if port != to.port || lan.flows.contains_key(&(port, peer)) {
            lan.track((port, peer), to.port, now);
        }
        Some(Endpoint { port, ..to })
    }

    /// The source port of a socket's datagram. This also lets the answer in.
    pub(crate) fn translate_outgoing(&mut self, id: Id, to: Endpoint, route: &Route) -> u16 {
        let (socket, now) = (&self.sockets[id], self.ip.now);
        let (own, crosses) = (socket.local.port, self.ip.crosses_lan(route.source, to.ip));
        let Some(lan) = self.ip.lan.as_mut().filter(|_| crosses && socket.protocol == Protocol::Udp) else {
            return own;
        };
        let peer = match route.hop {
            Hop::Neighbour(_) => Some((to.ip, to.port)),
            // A server does not open its port by announcing itself.
            Hop::Broadcast | Hop::Multicast if socket.chosen.port == 0 => None,
            Hop::Broadcast | Hop::Multicast | Hop::Loopback => return own,
        };
        let outer = lan.flow((own, peer), now).unwrap_or(own);
        if outer != own
            || !socket.is_exposed && lan.settings.ports.get(&(Protocol::Udp, to.ip.is_ipv4(), own)) != Some(&own)
        {
            lan.track((own, peer), outer, now);
        }
        outer
    }
}
