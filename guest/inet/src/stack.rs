//! The stack's state, and the steps that drive it.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use crate::ip::Ip;
use crate::ports::Ports;
use crate::socket::{Owner, Role, Sockets};
use crate::statistics::Statistics;
use crate::tcp::Tuple;
use crate::{
    Address, AdvertisedRoute, Card, Conflict, Counters, Device, Id, Interface, Lease, Link, Members, NEVER, Result,
    Route, SECOND,
};

/// The memory of all sockets.
pub(crate) struct Memory {
    pub used: usize,
    pub limit: usize,
    /// Whether the machine has little memory left, whoever uses it.
    pub scarce: bool,
}

impl Memory {
    /// Whether new connections are refused, and old ones get only small buffers.
    pub fn is_short(&self) -> bool {
        self.scarce || self.used >= self.limit
    }
}

/// A TCP/IP stack with a loopback device and at most one card.
pub struct Stack {
    pub(crate) ip: Ip,
    pub(crate) sockets: Sockets,
    pub(crate) ports: Ports,
    pub(crate) connections: BTreeMap<Tuple, Id>,
    /// The last connections that have entered TIME-WAIT, with their first sequence numbers. Empty without a limit.
    pub(crate) time_wait: VecDeque<(Tuple, u32)>,
    pub(crate) max_time_wait: Option<usize>,
    pub(crate) members: Option<Members>,
    pub(crate) services: BTreeMap<u32, crate::tcp::Service>,
    /// Whether a peer's [origins](crate::origin) are believed.
    pub(crate) is_proxy: fn(IpAddr) -> bool,
    pub(crate) memory: Memory,
    /// When to look at a socket. A timer that is stopped or put off keeps its entry, because most are set again soon.
    pub(crate) timers: BTreeSet<(u64, Id)>,
    /// Connections that may have something to send, by [`Device`].
    pub(crate) senders: [VecDeque<Id>; 2],
    /// Datagram sockets that wait for room in the card's queue.
    pub(crate) blocked: BTreeSet<Id>,
    pub(crate) changed: VecDeque<Id>,
    /// The data of a segment on its way through the loopback device.
    pub(crate) scratch: Vec<u8>,
}

impl Stack {
    /// A stack whose sockets take about `memory` bytes at most. `key` must be random.
    pub fn new(card: Option<Card>, memory: usize, key: &[u8; 16]) -> Self {
        Stack {
            ip: Ip::new(card, key),
            sockets: Sockets::default(),
            ports: Ports::default(),
            connections: BTreeMap::new(),
            time_wait: VecDeque::new(),
            max_time_wait: None,
            members: None,
            services: BTreeMap::new(),
            is_proxy: |_| false,
            memory: Memory { used: 0, limit: memory, scarce: false },
            timers: BTreeSet::new(),
            senders: Default::default(),
            blocked: BTreeSet::new(),
            changed: VecDeque::new(),
            scratch: Vec::new(),
        }
    }

    /// Gives the card its IPv4 address.
    pub fn configure(&mut self, address: Ipv4Addr, prefix: u8, gateway: Option<Ipv4Addr>) {
        self.ip.configure(Some((address, prefix)), gateway);
    }

    /// Takes every IPv4 address but that of `neighbour` for its own, as a transparent proxy does. Echo requests
    /// to the addresses of others are left to a raw socket.
    pub fn stand_in_for_all_but(&mut self, neighbour: Ipv4Addr) {
        self.ip.only_neighbour = Some(neighbour);
    }

    /// Gets the card's IPv4 address from a DHCP server, and keeps it renewed.
    pub fn start_dhcp(&mut self) {
        self.ip.start_dhcp();
    }

    /// What the DHCP server has granted.
    pub fn lease(&self) -> Option<&Lease> {
        self.ip.dhcp.as_ref()?.lease()
    }

    /// The card with its addresses.
    pub fn interface(&self) -> Option<&Interface> {
        self.ip.interface.as_ref()
    }

    /// What a device has received and sent.
    pub fn counters(&self, device: Device) -> Counters {
        self.ip.counters[device as usize]
    }

    /// What the protocols have counted.
    #[doc(hidden)]
    pub fn statistics(&self) -> &Statistics {
        &self.ip.statistics
    }

    /// How a packet gets to `to`.
    pub fn route(&self, to: IpAddr) -> Result<Route> {
        self.ip.route(to)
    }

    /// The known neighbours, with their hardware addresses if they have answered.
    pub fn neighbours(&self) -> impl Iterator<Item = (IpAddr, Option<[u8; 6]>)> {
        self.ip.neighbours.all()
    }

    /// Sets a neighbour's hardware address. ARP does not change a permanent one.
    #[doc(hidden)]
    pub fn set_neighbour(&mut self, ip: IpAddr, hardware: [u8; 6], is_permanent: bool) {
        self.ip.set_neighbour(ip, hardware, is_permanent);
    }

    /// Whether it was set as permanent.
    #[doc(hidden)]
    pub fn is_permanent_neighbour(&self, ip: IpAddr) -> bool {
        self.ip.neighbours.is_permanent(ip)
    }

    /// Forgets a neighbour, and drops what waits for it.
    #[doc(hidden)]
    pub fn forget_neighbour(&mut self, ip: IpAddr) {
        self.ip.neighbours.forget(ip);
    }

    /// The present conflict about an IPv4 address.
    #[doc(hidden)]
    pub fn conflict(&self) -> Option<Conflict> {
        self.ip.conflicts.found
    }

    /// The routes of IPv6, apart from the link-local one.
    #[doc(hidden)]
    pub fn advertised_routes(&self) -> &[AdvertisedRoute] {
        &self.ip.routers.routes
    }

    /// The seconds for which one of the machine's addresses stays preferred, and valid. `u32::MAX`: for ever.
    #[doc(hidden)]
    pub fn lifetimes(&self, own: &Address) -> [u32; 2] {
        let left = |end: u64| end.saturating_sub(self.ip.now).div_ceil(SECOND).try_into().unwrap_or(u32::MAX);
        [self.ip.routers.preferred_until(own), own.expires_ns].map(left)
    }

    /// The bytes that all sockets take, and their limit.
    pub fn memory(&self) -> (usize, usize) {
        (self.memory.used, self.memory.limit)
    }

    /// Tells whether the machine has little memory left. The stack then acts as if it had reached its limit.
    pub fn set_memory_scarce(&mut self, scarce: bool) {
        self.memory.scarce = scarce;
    }

    /// Keeps only the newest `count` connections in TIME-WAIT.
    #[doc(hidden)]
    pub fn limit_time_wait(&mut self, count: usize) {
        self.max_time_wait = Some(count);
    }

    /// Sets the time. It never goes back.
    pub fn advance(&mut self, now_ns: u64) {
        self.ip.now = self.ip.now.max(now_ns);
    }

    /// When [`expire`](Self::expire) may have something to do.
    pub fn deadline(&self) -> Option<u64> {
        let first = self.timers.first().map_or(NEVER, |timer| timer.0).min(self.ip.deadline);
        (first != NEVER).then_some(first)
    }

    /// Runs a timer that has expired. Returns false if there is none.
    pub fn expire(&mut self) -> bool {
        if self.ip.deadline <= self.ip.now {
            self.ip.expire();
            return true;
        }
        let Some(&(time, id)) = self.timers.first().filter(|timer| timer.0 <= self.ip.now) else { return false };
        self.timers.remove(&(time, id));
        self.sockets[id].armed = NEVER;
        if self.sockets[id].is_stand_in() {
            self.close(id)
        } else {
            self.expire_connection(id)
        }
        true
    }

    /// Delivers a packet from this machine to itself. Returns false if there is none.
    pub fn loop_back(&mut self) -> bool {
        if let Some((packet, device)) = self.ip.looped.pop_front() {
            self.receive_looped(&packet, device);
        } else if let Some(id) = self.senders[Device::Loopback as usize].pop_front() {
            self.loop_segment(id);
        } else {
            return false;
        }
        true
    }

    /// Sends a few frames. Returns false if there is nothing to send, or no room for it.
    pub fn transmit(&mut self, link: &mut impl Link) -> bool {
        if !self.has_output() || !link.has_room() {
            return false;
        }
        if self.ip.transmit(link) {
            while self.ip.has_room()
                && let Some(id) = self.blocked.pop_first()
            {
                self.report(id);
            }
        } else if let Some(id) = self.senders[Device::Card as usize].pop_front() {
            self.transmit_segments(id, link);
        }
        true
    }

    /// Whether [`transmit`](Self::transmit) may have something to send.
    pub fn has_output(&self) -> bool {
        self.ip.has_frames() || !self.senders[Device::Card as usize].is_empty()
    }

    /// Whether a packet waits for its neighbour's hardware address.
    pub fn is_resolving(&self) -> bool {
        self.ip.neighbours.hold_packets()
    }

    /// The next socket whose [readiness](Self::readiness) may have grown, in the order of the events.
    pub fn next_changed(&mut self) -> Option<Id> {
        loop {
            let id = self.changed.pop_front()?;
            if self.sockets.get_mut(id).is_some_and(|socket| core::mem::take(&mut socket.reported)) {
                return Some(id);
            }
        }
    }

    /// Adds a socket to those for [`next_changed`](Self::next_changed).
    pub(crate) fn report(&mut self, id: Id) {
        let socket = &mut self.sockets[id];
        if socket.owner == Owner::Program && !core::mem::replace(&mut socket.reported, true) {
            self.changed.push_back(id);
        }
    }

    /// Accounts for the memory that a socket takes now.
    pub(crate) fn charge(&mut self, id: Id) {
        /// The entries of a socket in the tables, and what its user keeps for it.
        const ENTRIES: usize = 512;
        let socket = &mut self.sockets[id];
        let held = match &socket.role {
            Role::Idle | Role::Listener(_) => 0,
            Role::Connection(connection) => connection.memory(),
            Role::Datagrams(datagrams) => datagrams.memory(),
        };
        let bytes = size_of_val(socket) + ENTRIES + held;
        self.memory.used = self.memory.used + bytes - core::mem::replace(&mut socket.charged, bytes);
    }
}
