//! Takes segments to and from their connections, and runs the connections' timers.

use alloc::boxed::Box;
use core::num::NonZero;

use lockstep_heap::TryGrow;

use super::connection::{Connection, Context, State, max_segment};
use super::input::Verdict;
use super::members::Member;
use super::segment::{CHECKSUM, Segment, position};
use crate::icmp::Notice;
use crate::input::Arrival;
use crate::ip::packet::{Header, Packet, as_v6, protocol};
use crate::secret::Purpose;
use crate::socket::{Owner, Role, Socket};
use crate::{Device, Endpoint, Error, Hop, Id, Link, NEVER, Offload, Protocol, Route, Stack};

/// The most data of a packet that the card splits: what fits into an IPv4 packet with the longest TCP header.
const BURST: u64 = 65535 - 20 - 60;
/// The packets that a connection sends before the next one has its turn.
const TURN: usize = 4;

/// Both ends of a connection. The ports come first, because they differ most often.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Tuple(u32, [u8; 16], [u8; 16]);

impl Tuple {
    pub fn new(local: Endpoint, remote: Endpoint) -> Self {
        Tuple(u32::from(remote.port) << 16 | u32::from(local.port), as_v6(remote.ip).octets(), as_v6(local.ip).octets())
    }
}

/// A received segment.
#[derive(Clone, Copy)]
pub(super) struct Incoming<'a> {
    pub local: Endpoint,
    pub remote: Endpoint,
    pub device: Device,
    pub segment: Segment,
    pub data: &'a [u8],
}

impl Socket {
    /// The connection of a socket that has one, and its context.
    fn parts(&mut self, now: u64, short: bool) -> (&mut Connection, Context<'_>) {
        let Role::Connection(connection) = &mut self.role else { unreachable!("the socket has no connection") };
        (connection, Context { now, options: &self.options, short, orphan: self.owner == Owner::Nobody })
    }

    /// Its own address and its peer's.
    pub(super) fn ends(&self) -> (Endpoint, Endpoint) {
        (self.local, self.remote.expect("a connection has a peer"))
    }
}

impl Stack {
    /// The connection of a socket that has one, and its context.
    pub(super) fn parts(&mut self, id: Id) -> (&mut Connection, Context<'_>) {
        self.sockets[id].parts(self.ip.now, self.memory.is_short())
    }

    /// Gives an idle socket a connection, whose SYN has the number `first` or an unpredictable one (RFC 6528).
    pub(super) fn begin_connection(&mut self, id: Id, remote: Endpoint, route: &Route, first: Option<u32>) {
        let (socket, now, secret) = (&mut self.sockets[id], self.ip.now, &self.ip.secret);
        let tuple = Tuple::new(socket.local, remote);
        let first = first.unwrap_or_else(|| secret.hash(Purpose::Sequence, tuple).wrapping_add(now / 64) as u32);
        let stamp_offset = secret.hash(Purpose::Timestamp, (socket.local.ip, remote.ip)) as u32;
        let device = if route.hop == Hop::Loopback { Device::Loopback } else { Device::Card };
        let context = Context { now, options: &socket.options, short: false, orphan: false };
        let mut connection = Box::new(Connection::new(first, stamp_offset, route, device, context));
        if device == Device::Card && self.members.is_some_and(|members| members.contain(remote.ip)) {
            connection.member = Some(Member::default());
        }
        socket.role = Role::Connection(connection);
        socket.remote = Some(remote);
        self.connections.insert(tuple, id);
    }

    /// Ends a connection without a word to its peer.
    pub(super) fn end_connection(&mut self, id: Id) {
        self.parts(id).0.end();
    }

    /// Resets a connection.
    pub(super) fn abort(&mut self, id: Id) {
        self.follow(id, Verdict::Abort);
        self.settle(id);
    }

    fn follow(&mut self, id: Id, verdict: Verdict) {
        let error = match verdict {
            Verdict::Nothing | Verdict::Refuse => return,
            Verdict::Abort => Error::Reset,
            Verdict::Failed(error) => error,
        };
        let (state, counters) = (self.parts(id).0.state, &mut self.ip.statistics.tcp);
        counters.attempt_fails += u64::from(state.is_opening());
        counters.established_resets += u64::from(matches!(state, State::Established | State::CloseWait));
        // A peer that we give up may still be there, and must not wait for ever.
        let (connection, _) = self.parts(id);
        let tells = verdict == Verdict::Abort || error == Error::TimedOut && !connection.state.is_opening();
        if let Some(reset) = connection.reset().filter(|_| tells) {
            let (local, remote) = self.sockets[id].ends();
            self.send_bare(local, remote, reset);
        }
        self.end_connection(id);
        self.sockets[id].error = Some(error);
    }

    /// Brings the tables up to date after any change of a connection, and asks it for output later.
    pub(super) fn settle(&mut self, id: Id) {
        let (connection, _) = self.parts(id);
        if connection.state != State::Closed && !core::mem::replace(&mut connection.queued, true) {
            let device = connection.device;
            self.senders[device as usize].push_back(id);
        }
        self.update_tables(id);
    }

    fn update_tables(&mut self, id: Id) {
        // Connections in TIME-WAIT must never take the memory for new ones.
        let crowded = self.memory.scarce || self.memory.used > self.memory.limit / 2;
        let (connection, context) = self.parts(id);
        if crowded && connection.state == State::TimeWait && connection.owed.acks == 0 {
            connection.end();
        }
        let (state, deadline) = (connection.state, connection.deadline(context));
        if core::mem::take(&mut connection.news) {
            self.report(id);
            if let (Owner::Listener(listener), false) = (self.sockets[id].owner, state.is_opening()) {
                self.end_handshake(listener, id, state == State::Closed);
            }
        }
        let socket = &mut self.sockets[id];
        if deadline < socket.armed {
            if socket.armed != NEVER {
                self.timers.remove(&(socket.armed, id));
            }
            self.timers.insert((deadline, id));
            socket.armed = deadline;
        }
        if state == State::Closed {
            let (local, remote) = socket.ends();
            let tuple = Tuple::new(local, remote);
            // A newer connection may have the same ends.
            if self.connections.get(&tuple) == Some(&id) {
                self.connections.remove(&tuple);
            }
            if socket.owner == Owner::Nobody {
                return self.remove(id);
            }
        }
        self.charge(id);
    }

    pub(crate) fn expire_connection(&mut self, id: Id) {
        if let Role::Connection(_) = self.sockets[id].role {
            let (connection, context) = self.parts(id);
            if connection.deadline(context) > context.now {
                return self.update_tables(id);
            }
            let verdict = connection.expire(context);
            self.follow(id, verdict);
            self.settle(id);
        }
    }

    pub(crate) fn receive_tcp(&mut self, packet: &Packet, arrival: Arrival) {
        if arrival.to_many {
            return;
        }
        let counters = &mut self.ip.statistics.tcp;
        counters.in_segments += 1;
        if !arrival.checked && !packet.header.is_checksum_right(packet.payload) {
            counters.in_checksum_errors += 1;
            return;
        }
        let Some(([from, to], segment, data)) = Segment::parse(packet) else {
            counters.in_malformed += 1;
            return;
        };
        let (local, remote) =
            (Endpoint { ip: packet.header.to, port: to }, Endpoint { ip: packet.header.from, port: from });
        self.receive_segment(&Incoming { local, remote, device: arrival.device, segment, data });
    }

    fn receive_segment(&mut self, incoming: &Incoming) {
        if let Some(&id) = self.connections.get(&Tuple::new(incoming.local, incoming.remote)) {
            if !self.parts(id).0.yields_to(&incoming.segment) {
                if !self.holds_back(id, incoming) && !self.defers_probe(id, incoming) {
                    self.feed(id, incoming);
                }
                return;
            }
            self.end_connection(id);
            self.settle(id);
        }
        if !incoming.segment.reset && !self.receive_new(incoming) {
            self.refuse(incoming);
        }
    }

    /// Gives a connection its segment.
    pub(super) fn feed(&mut self, id: Id, incoming: &Incoming) {
        let (connection, context) = self.parts(id);
        let (before, first) = (connection.state, connection.first);
        let verdict = connection.receive(&incoming.segment, incoming.data, context);
        let enters_time_wait = connection.state == State::TimeWait && before != State::TimeWait;
        if verdict == Verdict::Refuse && !incoming.segment.reset {
            self.refuse(incoming);
        }
        self.follow(id, verdict);
        self.settle(id);
        if let Some(limit) = self.max_time_wait.filter(|_| enters_time_wait) {
            self.time_wait.push_back((Tuple::new(incoming.local, incoming.remote), first));
            if self.time_wait.len() > limit {
                self.end_oldest_time_wait();
            }
        }
    }

    fn end_oldest_time_wait(&mut self) {
        let Some((tuple, first)) = self.time_wait.pop_front() else { return };
        let Some(&id) = self.connections.get(&tuple) else { return };
        let (connection, _) = self.parts(id);
        // A newer connection may have the same ends. One that has yet to acknowledge the FIN is left to its timer.
        if connection.first == first && connection.state == State::TimeWait && connection.owed.acks == 0 {
            connection.end();
            self.settle(id);
        }
    }

    fn refuse(&mut self, incoming: &Incoming) {
        self.send_bare(incoming.local, incoming.remote, incoming.segment.refusal(incoming.data.len()));
    }

    /// Sends a segment without data, whose connection may be gone before the card has room.
    pub(super) fn send_bare(&mut self, local: Endpoint, remote: Endpoint, segment: Segment) {
        let header = Header::new(local.ip, remote.ip, protocol::TCP);
        let mut bytes = segment.to_bytes([local.port, remote.port]);
        header.fill_checksum(&mut bytes, CHECKSUM);
        self.ip.statistics.tcp.out_segments += 1;
        self.ip.statistics.tcp.out_resets += u64::from(segment.reset);
        // Without a route, the peer cannot be told.
        let _ = self.ip.send(header, &bytes);
    }

    /// Takes a socket off the queue of senders. Returns false if it is not the connection that was put there.
    fn dequeue(&mut self, id: Id, device: Device) -> bool {
        match self.sockets.get_mut(id).map(|socket| &mut socket.role) {
            Some(Role::Connection(connection)) if connection.device == device => {
                core::mem::take(&mut connection.queued)
            }
            _ => false,
        }
    }

    /// Hands a connection's next segment straight to its peer in this machine.
    pub(crate) fn loop_segment(&mut self, id: Id) {
        if !self.dequeue(id, Device::Loopback) {
            return;
        }
        let (remote, local) = self.sockets[id].ends();
        let (connection, context) = self.sockets[id].parts(self.ip.now, self.memory.is_short());
        let Some((segment, range)) = connection.next_output(0, context, &mut self.ip.statistics.tcp) else {
            return self.update_tables(id);
        };
        let mut scratch = core::mem::take(&mut self.scratch);
        scratch.resize(scratch.len().max(range.len()), 0);
        let data = &mut scratch[..range.len()];
        connection.queue.copy(range.start, data);
        self.settle(id);
        let bytes = range.len() + 52;
        self.ip.count_looped(bytes);
        self.ip.statistics.count_looped_segment(local.ip, bytes);
        let incoming = Incoming { local, remote, device: Device::of(local.ip), segment, data };
        if !self.ports.at(Protocol::Raw(protocol::TCP), protocol::TCP.into()).is_empty() {
            self.copy_to_raw_sockets(&incoming);
        }
        self.receive_segment(&incoming);
        self.scratch = scratch;
    }

    /// A segment within this machine becomes a packet only for raw sockets.
    fn copy_to_raw_sockets(&mut self, &Incoming { local, remote, device, segment, data }: &Incoming) {
        let header = Header { dont_fragment: true, ..Header::new(remote.ip, local.ip, protocol::TCP) };
        let mut payload = segment.to_bytes([remote.port, local.port]);
        if payload.try_grow_exact(data.len()).is_ok() {
            payload.extend_from_slice(data);
            header.fill_checksum(&mut payload, CHECKSUM);
            let packet = Packet { header, fragment: None, payload: &payload };
            self.receive_raw(&packet, Arrival { device, checked: true, to_many: false });
        }
    }

    /// Gives a connection its turn at the card, which has room.
    pub(crate) fn transmit_segments(&mut self, id: Id, link: &mut impl Link) {
        if !self.dequeue(id, Device::Card) {
            return;
        }
        let Some(card) = self.ip.interface.as_ref().map(|interface| interface.card) else { return };
        let (local, remote) = self.sockets[id].ends();
        let (connection, context) = self.sockets[id].parts(self.ip.now, self.memory.is_short());
        let header = Header {
            hop_limit: context.options.hop_limit,
            class: context.options.class,
            dont_fragment: true,
            ..Header::new(local.ip, remote.ip, protocol::TCP)
        };
        // Without its address or a route, the connection's segments are lost, until they return or it times out.
        let route = self.ip.route(remote.ip).ok().filter(|_| self.ip.is_own(local.ip));
        route.iter().for_each(|route| connection.fit_segments(max_segment(route)));
        let burst = if card.segments && local.ip.is_ipv4() { BURST } else { 0 };
        for _ in 0..TURN {
            let Some((segment, range)) = connection.next_output(burst, context, &mut self.ip.statistics.tcp) else {
                return self.update_tables(id);
            };
            let Some(Route { hop: Hop::Neighbour(neighbour), .. }) = route else { continue };
            let mut head = [0; 60];
            let head_length = segment.write([local.port, remote.port], &mut head);
            let offload = match NonZero::new(connection.segment as u16) {
                Some(size) if range.len() > size.get().into() => Offload::Segments(size),
                _ if card.checksums => Offload::Checksum,
                _ => Offload::None,
            };
            self.ip.send_direct(link, neighbour, &header, (head_length + range.len(), offload), |to| {
                to[..head_length].copy_from_slice(&head[..head_length]);
                connection.queue.copy(range.start, &mut to[head_length..]);
                if offload == Offload::None {
                    header.fill_checksum(to, CHECKSUM);
                }
            });
            if !link.has_room() {
                break;
            }
        }
        self.settle(id);
    }

    /// Tells a connection of an ICMP error. A stranger who forges one must guess a sequence number in flight.
    pub(crate) fn notify_connection(&mut self, notice: &Notice) {
        let Some(&id) = self.connections.get(&Tuple::new(notice.local, notice.remote)) else { return };
        let Some(&[_, _, _, _, seq @ ..]) = notice.quoted.first_chunk::<8>() else { return };
        let (connection, _) = self.parts(id);
        let at = position(u32::from_be_bytes(seq), connection.first, connection.acked);
        if !(connection.acked as i64..connection.sent as i64).contains(&at) {
            return;
        }
        if notice.error == Error::TooLong {
            self.ip.learn_path_mtu(notice.remote.ip, notice.mtu);
            let Ok(route) = self.ip.route(notice.remote.ip) else { return };
            let (connection, _) = self.parts(id);
            let before = connection.segment;
            connection.fit_segments(max_segment(&route));
            if connection.segment < before {
                // This is no congestion, so the window stays.
                connection.flight.lose_all();
            }
        } else if connection.state.is_opening() {
            self.follow(id, Verdict::Failed(notice.error));
        } else {
            connection.soft_error = Some(notice.error);
        }
        self.settle(id);
    }
}
