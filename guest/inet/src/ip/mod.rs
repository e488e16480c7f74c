//! The network layer: everything below TCP and UDP.
//!
//! | module | job |
//! | --- | --- |
//! | `packet` | reads and writes IP headers |
//! | `interface` | the machine's addresses, and routes |
//! | `output` | sends packets, in fragments if need be |
//! | `fragments` | puts fragments together |
//! | `neighbours` | the hardware addresses of neighbours, and ARP |
//! | `discovery` | IPv6's neighbour discovery |
//! | `routers`, `source` | IPv6's routes and addresses; which address a packet gets |
//! | `conflicts` | probes for an IPv4 address, and defends it |
//! | `multicast` | groups, and reports of them to switches and routers |
//! | `dhcp` | an IPv4 address from a server |

pub mod conflicts;
pub mod dhcp;
mod discovery;
mod fragments;
pub mod interface;
mod multicast;
mod neighbours;
mod output;
pub mod packet;
pub mod routers;
mod source;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use crate::secret::Secret;
use crate::statistics::Statistics;
use crate::{Card, Counters, Device, Interface, NEVER};

pub(crate) struct Ip {
    pub now: u64,
    /// When [`expire`](Self::expire) may have something to do.
    pub deadline: u64,
    pub secret: Secret,
    pub interface: Option<Interface>,
    /// If set, every other IPv4 address is one of this machine.
    pub only_neighbour: Option<Ipv4Addr>,
    pub lan: Option<crate::lan::Lan>,
    pub proxied: crate::proxied::Proxied,
    /// By [`Device`].
    pub counters: [Counters; 2],
    pub statistics: Statistics,
    pub neighbours: neighbours::Neighbours,
    pub groups: multicast::Groups,
    pub dhcp: Option<dhcp::Client>,
    pub conflicts: conflicts::Conflicts,
    pub routers: routers::Routers,
    /// Packets to this machine, with the device on which they seem to arrive.
    pub looped: VecDeque<(Vec<u8>, Device)>,
    /// The time up to which the allowance of ICMP errors is used.
    pub errors_until: u64,
    outbox: output::Outbox,
    fragments: fragments::Fragments,
    solicitation: discovery::Solicitation,
    /// Destinations whose path has a smaller MTU than the card: that MTU, and until when it holds.
    path_mtus: BTreeMap<IpAddr, (usize, u64)>,
}

impl Ip {
    pub fn new(card: Option<Card>, key: &[u8; 16]) -> Self {
        let mut ip = Ip {
            now: 0,
            deadline: NEVER,
            secret: Secret::new(key),
            interface: card.map(Interface::new),
            only_neighbour: None,
            lan: None,
            proxied: Default::default(),
            counters: Default::default(),
            statistics: Statistics::default(),
            neighbours: Default::default(),
            groups: Default::default(),
            dhcp: None,
            conflicts: Default::default(),
            routers: Default::default(),
            looped: VecDeque::new(),
            errors_until: 0,
            outbox: Default::default(),
            fragments: Default::default(),
            solicitation: Default::default(),
            path_mtus: BTreeMap::new(),
        };
        ip.start_discovery();
        ip
    }

    /// Makes sure that [`expire`](Self::expire) runs at this time.
    pub fn wake_at(&mut self, time: u64) {
        self.deadline = self.deadline.min(time);
    }

    /// Runs the timers of this layer. Each sets the deadline for its next time.
    pub fn expire(&mut self) {
        self.deadline = NEVER;
        self.expire_neighbours();
        self.expire_fragments();
        self.expire_routers();
        self.expire_discovery();
        self.expire_probes();
        self.expire_dhcp();
        self.expire_lan();
        self.expire_proxied();
    }
}
