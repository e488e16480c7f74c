//! Takes the guest's packets to the entries, the router and the gateway, and theirs to the guest. It is behind the output
//! gate, and beside the link if there is one.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bincode::{Decode, Encode};
use lockstep_inet::Advice;
use lockstep_machine::machine::packets::{HEADER, Offloads, Packets};
use lockstep_machine::machine::snapshot::NicConfig;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::docker_link::Block;
use super::flows::Flows;
use super::membership::{self, MEMBERS, Neighbours, is_member};
use super::outside::Outside;
use super::packet::{self, Flow, Ip, SWITCH_MAC};
use super::peer::KEEP_IDLE_S;
use super::{GATEWAY, GUEST, is_entry};
use crate::net::NetError;
use crate::net::early::{Recipient, Stamp};
use crate::net::port::{Port, lock};
use crate::net::received::Received;

/// How long an entry may be away before its connections are reset.
const ABSENCE: Duration = Duration::from_secs(60);
/// How long a silent connection is known at least: beyond its next probe and the absence of its entry.
const FLOW_AGE: Duration = Duration::from_secs(3 * KEEP_IDLE_S as u64);
/// Time between two searches for absent entries.
const SWEEP_EVERY: Duration = Duration::from_secs(5);
/// The resets that are sent in one millisecond. Other packets must not wait behind thousands.
const RESETS: usize = 64;
/// How long the tunnels may take for the last packets of a guest.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// How long a boot waits for the list of its neighbours.
const DIRECTORY_TIME: Duration = Duration::from_secs(1);

/// What entries and the gateway know of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct State {
    /// `None`: the guest does not run here.
    pub live: Option<Live>,
    /// `None`: not known yet.
    pub address: Option<Ipv4Addr>,
    /// The MTU of the guest's card.
    pub mtu: u16,
    /// The guest has a fixed address and no gateway, so it cannot answer an entry.
    pub lacks_route: bool,
    /// The console port of the other host.
    pub peer: Option<String>,
    /// `None`: it takes no early packets.
    pub recipient: Option<Recipient>,
}

/// A time in which the guest runs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Live {
    /// The generation in which the host went live.
    pub generation: u64,
    /// Grows when the host goes live, and when the guest reboots.
    pub epoch: u64,
}

/// The guest's packets for one [`Plug`].
#[derive(Default)]
struct Queue {
    packets: Received,
    /// Packets were taken, and the next ones were not asked for yet.
    is_busy: bool,
    /// The newest stamp for each neighbour that has early packets here. It covers the earlier ones too.
    stamps: BTreeMap<Ipv4Addr, Stamp>,
}

impl Queue {
    fn stamp(&mut self, to: Ipv4Addr, stamp: Stamp) {
        if self.stamps.insert(to, stamp).is_some_and(|before| before.position.writer != stamp.position.writer) {
            self.packets.clear();
        }
    }
}

/// The switch's side of a [`Plug`].
struct Jack {
    /// Tells entries apart that have chosen the same address.
    token: u64,
    queue: Mutex<Queue>,
    has_packets: Notify,
}

#[derive(Default)]
struct Inner {
    mac: [u8; 6],
    offloads: Offloads,
    has_fixed_address: bool,
    generation: u64,
    epoch: u64,
    /// An entry may have several tunnels to a host. The last one gets its packets.
    jacks: BTreeMap<Ipv4Addr, Vec<Arc<Jack>>>,
    /// Entries without a tunnel to which the guest may have connections, and since when.
    absent: BTreeMap<Ipv4Addr, Instant>,
    flows: Flows,
    /// Connections that are to be reset.
    abandoned: BTreeMap<Flow, u32>,
    /// The guest is a member of a network.
    is_member: bool,
    /// It also has an address of its own, whose frames are for the link.
    has_lan: bool,
    /// It has yet to be told that this host has gone live.
    has_moved: bool,
    outside: Arc<Outside>,
    /// The members' addresses to which it has sent something, live or in a replay.
    partners: BTreeSet<Ipv4Addr>,
    /// The tunnels of other VMs' routers, with their addresses.
    routers: Vec<(Ipv4Addr, Weak<Jack>)>,
}

/// The switch of a [`Port`].
pub struct Switch {
    /// The gateway gets all packets that neither an entry nor the LAN does.
    pub has_gateway: bool,
    inner: Mutex<Inner>,
    state: watch::Sender<State>,
    /// The address that the guest was last seen to use.
    learned: AtomicU32,
    /// The VMs that a member may reach, and that may reach it. `None`: they are not known yet.
    pub(super) neighbours: watch::Sender<Option<Arc<Neighbours>>>,
    /// Notified when [`has_sent_to`](Self::has_sent_to) holds for another address.
    pub(super) has_new_partner: Notify,
}

impl Switch {
    pub fn new(has_gateway: bool) -> Self {
        let (inner, state, learned, neighbours, has_new_partner) = Default::default();
        Switch { has_gateway, inner, state, learned, neighbours, has_new_partner }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        });
    }

    /// Adopts the guest's card, and the addresses on its command line.
    pub fn configure(&self, card: NicConfig, command_line: &str) -> Result<(), NetError> {
        let setting = |name| super::setting(command_line, name);
        let has_lan = setting("inner=").is_some();
        let fixed: Option<Ipv4Addr> =
            setting("inner=").or(setting("ip=")).and_then(|text| text.split('/').next()?.parse().ok());
        // A real network may use the members' addresses too.
        let is_member = fixed.is_some_and(is_member) && (has_lan || setting("gw=") == Some(&GATEWAY.to_string()));
        match (fixed == Some(GUEST) || is_member, self.has_gateway) {
            (true, false) => return Err(NetError::NeedsUser),
            (false, true) => return Err(NetError::NeedsLink),
            _ => {}
        }
        let mut inner = lock(&self.inner);
        (inner.mac, inner.has_fixed_address, inner.is_member) = (card.mac, fixed.is_some(), is_member);
        inner.outside = Arc::new(Outside::of(command_line));
        inner.has_lan = has_lan;
        let lacks_route = fixed.is_some() && !has_lan && setting("gw=").is_none();
        self.change(|state| {
            (state.address, state.mtu, state.lacks_route) = (fixed.or(state.address), card.mtu, lacks_route)
        });
        Ok(())
    }

    /// The guest has sent packets from this address.
    pub fn learn_address(&self, address: Option<Ipv4Addr>) {
        // A guest that asks for a lease may keep using its address.
        let Some(bits) = address.map(Ipv4Addr::to_bits) else { return };
        if self.learned.swap(bits, Relaxed) != bits && !lock(&self.inner).has_fixed_address {
            self.change(|state| state.address = address);
        }
    }

    /// Waits until the guest is known to be a member of a network, and returns its address.
    pub(super) async fn member_address(&self) -> Ipv4Addr {
        let mut states = self.state.subscribe();
        loop {
            let address = states.borrow_and_update().address;
            if let Some(address) = address.filter(|_| lock(&self.inner).is_member) {
                return address;
            }
            let _ = states.changed().await;
        }
    }

    /// See [`Neighbours::closest`]. None, if they are not known in time.
    pub async fn closest_neighbours(&self) -> Vec<String> {
        let is_member = lock(&self.inner).is_member;
        let Some(own) = self.state.borrow().address.filter(|_| is_member) else { return Vec::new() };
        _ = timeout(DIRECTORY_TIME, self.neighbours.subscribe().wait_for(Option::is_some)).await;
        self.neighbours.borrow().as_ref().map_or_else(Vec::new, |neighbours| neighbours.closest(own))
    }

    /// Whether the guest has sent something to this member.
    pub(super) fn has_sent_to(&self, address: Ipv4Addr) -> bool {
        lock(&self.inner).partners.contains(&address)
    }

    /// Whether a process of this member can still deliver packets.
    pub(super) fn has_tunnel_from(&self, address: Ipv4Addr) -> bool {
        lock(&self.inner).routers.iter().any(|(from, jack)| *from == address && jack.strong_count() > 0)
    }

    pub fn set_peer(&self, console: Option<&str>) {
        self.change(|state| state.peer = console.map(Into::into));
    }

    /// The console port of the other host.
    pub fn peer(&self) -> Option<String> {
        self.state.borrow().peer.clone()
    }

    pub fn set_recipient(&self, recipient: Option<Recipient>) {
        self.change(|state| state.recipient = recipient);
    }

    pub fn set_generation(&self, generation: u64) {
        lock(&self.inner).generation = generation;
    }

    pub fn set_offloads(&self, offloads: Offloads) {
        let mut inner = lock(&self.inner);
        // Only a reset of the card takes offloads back.
        if std::mem::replace(&mut inner.offloads, offloads).guest_csum && !offloads.guest_csum {
            inner.epoch += 1;
            (inner.flows, inner.abandoned) = Default::default();
            self.change(|state| state.live.iter_mut().for_each(|live| live.epoch = inner.epoch));
        }
    }

    pub fn set_live(&self, is_live: bool) {
        let inner = &mut *lock(&self.inner);
        if is_live && self.state.borrow().live.is_none() {
            inner.epoch += 1;
            inner.has_moved = inner.has_lan;
            // Outgoing connections have ended with the gateway that had them. Entries get time to find this host.
            inner.abandoned = inner.flows.take(|remote| !is_entry(remote));
            inner.absent.values_mut().for_each(|since| *since = Instant::now());
        }
        self.change(|state| state.live = is_live.then_some(Live { generation: inner.generation, epoch: inner.epoch }));
    }

    /// Notes a packet of the guest. Returns the address of the plug that it is for; `None`: it is for the link.
    fn route(&self, inner: &mut Inner, packet: &[u8]) -> Option<Ipv4Addr> {
        if inner.has_lan && packet[HEADER..HEADER + 6] != SWITCH_MAC {
            return None;
        }
        let Some(ip) = Ip::of(packet) else { return self.has_gateway.then_some(GATEWAY) };
        // No failover ends a connection between two members, so it is no flow to reset.
        if inner.is_member && is_member(ip.to) {
            if inner.partners.insert(ip.to) {
                self.has_new_partner.notify_one();
            }
            return Some(MEMBERS);
        }
        // Nor one with a container.
        if let Some(block) = Block::of(ip.to).filter(|_| inner.is_member) {
            return Some(block.base());
        }
        let to = match (is_entry(ip.to), self.has_gateway) {
            (true, _) if inner.jacks.contains_key(&ip.to) || inner.absent.contains_key(&ip.to) => ip.to,
            (true, true) => {
                inner.absent.insert(ip.to, Instant::now());
                ip.to
            }
            (false, true) => GATEWAY,
            // A real network may use the entries' addresses too.
            (_, false) => return None,
        };
        inner.flows.note(&ip);
        Some(to)
    }

    fn is_unused(&self, inner: &Inner) -> bool {
        !self.has_gateway && inner.jacks.is_empty() && inner.absent.is_empty()
    }

    /// Notes the connections of a guest that this host may have to take over.
    pub fn note_replayed(&self, packets: &Packets) {
        let mut inner = lock(&self.inner);
        if !self.is_unused(&inner) {
            packets.iter().for_each(|packet| _ = self.route(&mut inner, packet));
        }
    }

    /// Takes packets that have passed the output gate. Returns those that it has taken, and those for the link. Early
    /// ones have a `stamp`.
    pub(in crate::net) fn divert(&self, packets: Packets, stamp: Option<Stamp>) -> (Packets, Packets) {
        let mut inner = lock(&self.inner);
        if self.is_unused(&inner) {
            return (Packets::new(), packets);
        }
        let (mut others, mut batches) = (Packets::new(), BTreeMap::new());
        let routes = Vec::from_iter(packets.iter().map(|packet| self.route(&mut inner, packet)));
        let routed = || packets.iter().zip(&routes);
        for (packet, to) in routed() {
            let Some(to) = *to else {
                others.push(packet);
                continue;
            };
            let all = || Packets::with_capacity(packets.len(), packets.bytes().len());
            batches.entry(to).or_insert_with(all).push_with(|bytes| {
                let start = bytes.len() + HEADER;
                bytes.extend_from_slice(packet);
                // On a real network, the guest has addressed its router.
                bytes[start..start + 6].copy_from_slice(&SWITCH_MAC);
                true
            });
        }
        for (to, mut batch) in batches {
            if let Some(jack) = inner.jacks.get(&to).and_then(|jacks| jacks.last()) {
                let mut queue = lock(&jack.queue);
                if let Some((stamp, ip)) = stamp.and_then(|stamp| Some((stamp, Ip::of(batch.get(0)?)?))) {
                    queue.stamp(ip.to, stamp);
                }
                // A slow entry loses packets, and delays no other.
                queue.packets.append(&mut batch, |_| ());
                drop(queue);
                jack.has_packets.notify_one();
            }
        }
        if others.is_empty() {
            return (packets, others);
        }
        let mut taken = Packets::new();
        routed().filter(|(_, to)| to.is_some()).for_each(|(packet, _)| _ = taken.push(packet));
        (taken, others)
    }

    /// Passes on those packets for the guest whose source is `allowed`.
    pub(super) async fn send(&self, port: &Port, packets: &Packets, allowed: impl Fn(&[u8]) -> bool) {
        port.offer(self.for_guest(packets, allowed)).await;
    }

    /// Those packets, addressed to the guest's card.
    fn for_guest(&self, packets: &Packets, allowed: impl Fn(&[u8]) -> bool) -> Packets {
        let (mac, trusts) = {
            let inner = lock(&self.inner);
            (inner.mac, inner.offloads.guest_csum)
        };
        let mut batch = Packets::with_capacity(packets.len(), packets.bytes().len());
        for packet in packets.iter().filter(|packet| allowed(packet)) {
            batch.push_with(|bytes| {
                let start = bytes.len();
                bytes.extend_from_slice(packet);
                packet::address_to_guest(&mut bytes[start..], mac, trusts);
                true
            });
        }
        batch
    }

    fn is_neighbour(&self, address: Ipv4Addr, token: u64) -> bool {
        let neighbours = self.neighbours.borrow();
        neighbours.as_ref().and_then(|all| all.get(address)).is_some_and(|it| membership::token(&it.vm) == token)
    }

    /// Passes on the packets that come from the member with this address and token, if that is a neighbour.
    async fn send_from_member(&self, port: &Port, packets: &Packets, from: Ipv4Addr, token: u64) {
        if self.is_neighbour(from, token) {
            let own = self.state.borrow().address;
            self.send(port, packets, |packet| Ip::of(packet).is_some_and(|ip| (ip.from, Some(ip.to)) == (from, own)))
                .await;
        }
    }

    /// Waits for a limited time until the guest's packets have left all queues.
    pub async fn drain(&self) {
        let is_idle = |jack: &Arc<Jack>| {
            let queue = lock(&jack.queue);
            queue.packets.is_empty() && !queue.is_busy
        };
        let drained = async {
            while !lock(&self.inner).jacks.values().flatten().all(is_idle) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let _ = timeout(DRAIN_TIME, drained).await;
    }

    /// The next resets for connections whose other end is gone. A guest on a LAN is first told that it has moved.
    fn resets(&self, now: Instant) -> Packets {
        let (inner, mut packets) = (&mut *lock(&self.inner), Packets::new());
        let State { live: Some(_), address: Some(guest), .. } = *self.state.borrow() else { return packets };
        if std::mem::take(&mut inner.has_moved) {
            packet::push_advice(&mut packets, guest, Advice::Check(Ipv4Addr::UNSPECIFIED));
        }
        let gone: BTreeMap<_, _> = inner.absent.extract_if(.., |_, since| *since + ABSENCE <= now).collect();
        if !gone.is_empty() {
            inner.abandoned.append(&mut inner.flows.take(|remote| gone.contains_key(&remote)));
        }
        for (flow, next) in std::iter::from_fn(|| inner.abandoned.pop_first()).take(RESETS) {
            packet::push_reset(&mut packets, guest, flow, next);
        }
        packets
    }

    /// Resets the guest's connections whose other end is gone, for ever.
    pub async fn reset_abandoned(&self, port: &Port) -> Infallible {
        let (mut state, mut aged) = (self.state.subscribe(), Instant::now());
        loop {
            let resets = self.resets(Instant::now());
            if !resets.is_empty() {
                self.send(port, &resets, |_| true).await;
                sleep(Duration::from_millis(1)).await;
                continue;
            }
            if aged.elapsed() >= FLOW_AGE {
                lock(&self.inner).flows.age();
                aged = Instant::now();
            }
            let _ = timeout(SWEEP_EVERY, state.changed()).await;
        }
    }
}

/// What a [`Plug`] receives.
pub enum News {
    /// The host's state: at first, and when it has changed.
    State(State),
    /// Packets of the guest.
    Packets(Packets),
}

/// Connects an entry, a carrier, the gateway, the router or another VM's router with the switch, until it is dropped.
pub struct Plug {
    pub(super) port: Arc<Port>,
    address: Ipv4Addr,
    jack: Arc<Jack>,
}

impl Plug {
    /// `None`: one with another `token` has this address.
    pub fn new(port: Arc<Port>, address: Ipv4Addr, token: u64) -> Option<Self> {
        let jack = Arc::new(Jack { token, queue: Mutex::default(), has_packets: Notify::new() });
        {
            let mut inner = lock(&port.switch.inner);
            let jacks = inner.jacks.entry(address).or_default();
            if jacks.iter().any(|other| other.token != token) {
                return None;
            }
            jacks.push(jack.clone());
            inner.absent.remove(&address);
        }
        Some(Plug { port, address, jack })
    }

    /// That of another VM's router. It gets no packets: they take this VM's own router.
    pub(super) fn of_member(port: Arc<Port>, address: Ipv4Addr, token: u64) -> Self {
        let jack = Arc::new(Jack { token, queue: Mutex::default(), has_packets: Notify::new() });
        {
            let routers = &mut lock(&port.switch.inner).routers;
            routers.retain(|(_, jack)| jack.strong_count() > 0);
            routers.push((address, Arc::downgrade(&jack)));
        }
        Plug { port, address, jack }
    }

    /// The VMs that the guest may reach, once they are known.
    pub(super) fn neighbours(&self) -> watch::Receiver<Option<Arc<Neighbours>>> {
        self.port.switch.neighbours.subscribe()
    }

    /// What else it may reach.
    pub(super) fn outside(&self) -> Arc<Outside> {
        lock(&self.port.switch.inner).outside.clone()
    }

    /// What answers at the guest's `docker.sock`, if it has one.
    pub(super) fn docker_api(&self) -> Option<super::docker::Server> {
        self.port.service.docker_api.get().filter(|_| self.outside().has_docker_socket).cloned()
    }

    /// The states for [`next`](Self::next).
    pub fn states(&self) -> watch::Receiver<State> {
        let mut states = self.port.switch.state.subscribe();
        states.mark_changed();
        states
    }

    /// Waits for news. A new state comes before the packets that follow it. Cancellation safe.
    pub async fn next(&self, states: &mut watch::Receiver<State>) -> News {
        loop {
            {
                // The state is read with the queue locked, so that no later packet can overtake it.
                let mut queue = lock(&self.jack.queue);
                if states.has_changed().unwrap_or(false) {
                    return News::State(states.borrow_and_update().clone());
                }
                let packets = queue.packets.take(Packets::MAX_COUNT);
                queue.is_busy = packets.is_some();
                if let Some(packets) = packets {
                    return News::Packets(packets);
                }
            }
            tokio::select! {
                _ = states.changed() => states.mark_changed(),
                () = self.jack.has_packets.notified() => {}
            }
        }
    }

    /// The stamps for the packets that [`next`](Self::next) has just returned, by their addresses.
    pub(super) fn stamps(&self) -> BTreeMap<Ipv4Addr, Stamp> {
        let mut queue = lock(&self.jack.queue);
        if queue.packets.is_empty() { std::mem::take(&mut queue.stamps) } else { queue.stamps.clone() }
    }

    /// Whether this is the tunnel of a neighbour's router.
    pub(super) fn is_neighbours(&self) -> bool {
        self.port.switch.is_neighbour(self.address, self.jack.token)
    }

    /// Sends packets to the guest, if it runs here. Waits while it has too many.
    pub async fn send(&self, packets: &Packets) {
        if is_member(self.address) {
            return self.port.switch.send_from_member(&self.port, packets, self.address, self.jack.token).await;
        }
        self.port.offer(self.admit(packets)).await;
    }

    /// The same for an entry's packets that have woken the guest, which therefore has room.
    pub(super) fn send_awaited(&self, packets: &Packets) {
        self.port.add_awaited(self.admit(packets));
    }

    /// Those of the packets that this plug may send.
    fn admit(&self, packets: &Packets) -> Packets {
        if let Some(jacks) = lock(&self.port.switch.inner).jacks.get_mut(&self.address) {
            // The tunnel that the entry uses is certain to work.
            jacks.sort_by_key(|jack| Arc::ptr_eq(jack, &self.jack));
        }
        let is_own = |from| from == self.address || Block::of(from).is_some_and(|block| block.base() == self.address);
        let allowed = |packet: &[u8]| self.address == GATEWAY || Ip::of(packet).is_some_and(|ip| is_own(ip.from));
        self.port.switch.for_guest(packets, allowed)
    }
}

impl Drop for Plug {
    fn drop(&mut self) {
        let mut inner = lock(&self.port.switch.inner);
        let Some(jacks) = inner.jacks.get_mut(&self.address) else { return };
        jacks.retain(|jack| !Arc::ptr_eq(jack, &self.jack));
        if jacks.is_empty() {
            inner.jacks.remove(&self.address);
            inner.absent.insert(self.address, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::spec::{Backend, NetSpec};

    /// A packet in which the guest acknowledges the number 77 to this address.
    fn acknowledgement(to: Ipv4Addr) -> Packets {
        let mut packets = Packets::new();
        packet::push_reset(
            &mut packets,
            to,
            Flow { remote: (std::net::SocketAddrV4::new(GUEST, 80)), guest_port: 4000 },
            0,
        );
        let mut packet = packets.get(0).unwrap().to_vec();
        (packet[packet::IP_AT + 31], packet[packet::IP_AT + 33]) = (77, 16);
        packets.clear();
        packets.push(&packet);
        packets
    }

    #[test]
    fn a_member_gets_only_what_a_neighbour_sends_under_its_own_address() {
        use crate::execution::Network;
        use crate::net::user::membership::tests::member;

        let all = [member("db", 1, "back"), member("web", 2, "back front"), member("proxy", 3, "front")];
        let [db, web, proxy] = all.each_ref().map(|member| member.membership.address);
        let port = Port::open(&Backend::User).unwrap();
        let net: NetSpec = format!("user,{}", all[0].membership).parse().unwrap();
        port.switch.configure(net.card("db"), &net.arguments()).unwrap();
        port.switch.neighbours.send_replace(Some(Arc::new(Neighbours::of("db", db, &all))));
        port.go_live(lockstep_replication::output_gate::Protection::Unprotected);
        let runtime = lockstep_os::task::Runtime::single_threaded().unwrap();
        let arrives = |vm: &str, tunnel: Ipv4Addr, from: Ipv4Addr, to: Ipv4Addr| {
            let mut packets = Packets::new();
            packet::push_reset(
                &mut packets,
                to,
                Flow { remote: std::net::SocketAddrV4::new(from, 1), guest_port: 2 },
                0,
            );
            runtime.block_on(Plug::of_member(port.clone(), tunnel, membership::token(vm)).send(&packets));
            port.take(1).is_some()
        };
        assert!(arrives("web", web, web, db));
        assert!(!arrives("proxy", proxy, proxy, db), "it shares no network");
        assert!(!arrives("proxy", web, web, db), "the address is that of another VM");
        assert!(
            !arrives("web", web, proxy, db) && !arrives("web", web, GATEWAY, db) && !arrives("web", web, web, GUEST)
        );
    }

    #[test]
    fn an_address_has_one_entry_whose_connections_are_reset_after_its_absence() {
        let port = Port::open(&Backend::User).unwrap();
        let (switch, net) = (&port.switch, NetSpec::user());
        switch.configure(net.card("vm"), &net.arguments()).unwrap();
        let (leaves, stays) = (Ipv4Addr::new(198, 19, 0, 1), Ipv4Addr::new(198, 19, 0, 2));
        let plugs = [leaves, stays].map(|address| Plug::new(port.clone(), address, 1).unwrap());
        assert!(Plug::new(port.clone(), leaves, 2).is_none());
        assert!(Plug::new(port.clone(), leaves, 1).is_some());
        [leaves, stays].iter().for_each(|address| switch.note_replayed(&acknowledgement(*address)));
        let [left, _stays] = plugs;
        drop(left);
        assert!(switch.resets(Instant::now() + ABSENCE).is_empty(), "only the live host resets");
        switch.set_live(true);
        assert!(switch.resets(Instant::now()).is_empty());
        let resets = switch.resets(Instant::now() + ABSENCE);
        let reset = resets.get(0).unwrap();
        assert_eq!((resets.len(), Ip::of(reset).unwrap().from, reset[packet::IP_AT + 27]), (1, leaves, 77));
    }
}
