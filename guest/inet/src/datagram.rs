//! UDP, echo and raw sockets.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::net::IpAddr;

use lockstep_heap::TryGrow;
use smoltcp::wire::UdpPacket;

use crate::icmp::{Notice, Reason, echo_types};
use crate::input::Arrival;
use crate::ip::packet::{Header, Packet, protocol};
use crate::memberships::{FilterMode, Memberships};
use crate::socket::{Role, Socket};
use crate::{Device, Endpoint, Error, Fragmenting, Hop, Id, Protocol, Readiness, Result, Route, Stack, origin};

/// The memory for a socket's received datagrams, unless it chooses.
const BUFFER: usize = 208 << 10;
/// What a datagram costs beyond its bytes.
const OVERHEAD: usize = 256;

/// A received datagram.
#[derive(Clone, Debug)]
pub struct Datagram {
    /// Its data.
    pub bytes: Vec<u8>,
    /// Its sender.
    pub from: Endpoint,
    /// The proxy that has passed it on in the sender's name.
    proxy: Option<Endpoint>,
    /// Its destination.
    pub to: Endpoint,
    /// Where it came in.
    pub device: Device,
    /// The hop limit that it had left.
    pub hop_limit: u8,
    /// Its type of service, or traffic class.
    pub class: u8,
    /// When it came.
    pub time_ns: u64,
}

/// An ICMP error about a datagram that a socket has sent.
#[derive(Clone, Debug)]
pub struct Rejection {
    /// Its meaning.
    pub error: Error,
    /// The ICMP type.
    pub kind: u8,
    /// The ICMP code.
    pub code: u8,
    /// The path's MTU, if the error is `TooLong`.
    pub mtu: u32,
    /// Who has sent the error.
    pub reporter: IpAddr,
    /// The datagram's destination.
    pub to: Endpoint,
    /// The beginning of its data.
    pub bytes: Vec<u8>,
}

/// How to send one datagram. `None`: as the socket does.
#[derive(Clone, Copy, Debug, Default)]
pub struct Envelope {
    /// The destination.
    pub to: Option<Endpoint>,
    /// The source address.
    pub from: Option<IpAddr>,
    /// The device for a multicast.
    pub device: Option<Device>,
    /// The hop limit.
    pub hop_limit: Option<u8>,
    /// The type of service, or traffic class.
    pub class: Option<u8>,
}

#[derive(Default)]
pub(crate) struct Datagrams {
    queue: VecDeque<Datagram>,
    rejections: VecDeque<Rejection>,
    /// The memory of both queues.
    memory: usize,
    groups: Memberships,
    /// One bit for each ICMP type that a raw socket does not want.
    filter: [u32; 8],
    /// The client that each UDP datagram of this socket names.
    pub origin: Option<Endpoint>,
    pub read_closed: bool,
    pub write_closed: bool,
}

impl Datagrams {
    pub fn memory(&self) -> usize {
        self.memory
    }

    pub fn readiness(&self) -> Readiness {
        Readiness {
            readable: !self.queue.is_empty() || self.read_closed,
            writable: true,
            read_closed: self.read_closed,
            closed: self.read_closed && self.write_closed,
            failed: !self.rejections.is_empty(),
        }
    }
}

fn datagrams(socket: &mut Socket) -> Result<&mut Datagrams> {
    if let Role::Datagrams(datagrams) = &mut socket.role { Ok(datagrams) } else { Err(Error::Unsupported) }
}

impl Stack {
    /// The route of a socket's datagrams to `to`, with their source address.
    fn route_datagram(&self, id: Id, to: IpAddr, envelope: &Envelope) -> Result<Route> {
        let socket = &self.sockets[id];
        let options = &socket.options;
        let bound = Some(socket.local.ip).filter(|&ip| self.ip.is_own(ip));
        let chosen = options.multicast_source.filter(|ip| to.is_multicast() && ip.is_ipv4() == to.is_ipv4());
        // In IPv6 it only selects the device, and the source depends on the group's scope.
        let from = envelope.from.or(bound).or(chosen.filter(IpAddr::is_ipv4));
        if from.is_some_and(|from| !self.ip.is_own(from) || from.is_ipv4() != to.is_ipv4()) {
            return Err(Error::Invalid);
        }
        let device = envelope.device.or(options.device).or(chosen.or(from).map(Device::of));
        let route = match device {
            Some(Device::Loopback) if to.is_multicast() => Route::loopback(to),
            _ => self.ip.route(to)?,
        };
        if route.hop != Hop::Loopback && options.device == Some(Device::Loopback) {
            return Err(Error::NetworkUnreachable);
        }
        if route.hop != Hop::Loopback && from.is_some_and(|from| from.is_loopback()) {
            return Err(Error::Invalid);
        }
        if self.ip.is_broadcast(to) && !options.broadcast {
            return Err(Error::Denied);
        }
        Ok(Route { source: from.map_or(route.source, |from| self.ip.source_for(from, &route)), ..route })
    }

    /// The proxy through which a socket's datagrams reach `to`.
    fn proxy_for(&mut self, id: Id, to: Endpoint) -> Option<Endpoint> {
        let socket = &self.sockets[id];
        (socket.protocol == Protocol::Udp).then(|| self.ip.proxy_for((socket.local.port, to))).flatten()
    }

    pub(crate) fn connect_datagrams(&mut self, id: Id, to: Endpoint) -> Result {
        let proxy = self.proxy_for(id, to);
        let socket = &mut self.sockets[id];
        let before = core::mem::replace(&mut socket.local.ip, socket.chosen.ip);
        let routed = socket
            .destination(proxy.unwrap_or(to).ip)
            .and_then(|ip| Ok((ip, self.route_datagram(id, ip, &Envelope::default())?)));
        self.sockets[id].local.ip = before;
        let (ip, route) = routed?;
        self.ensure_port(id)?;
        let socket = &mut self.sockets[id];
        if socket.chosen.ip.is_unspecified() {
            socket.local.ip = route.source;
        }
        socket.remote = Some(if proxy.is_some() { to } else { Endpoint { ip, ..to } });
        Ok(())
    }

    /// Sends a datagram. For an echo or raw socket, `bytes` begin with the header of their protocol.
    pub fn send_datagram(&mut self, id: Id, bytes: &[u8], envelope: &Envelope) -> Result {
        let socket = &self.sockets[id];
        let to = envelope.to.or(socket.remote).ok_or(Error::NoDestination)?;
        if socket.protocol == Protocol::Udp && envelope.to.is_some_and(|to| to.port == 0) {
            return Err(Error::Invalid);
        }
        let to = self.proxy_for(id, to).unwrap_or(to);
        let socket = &self.sockets[id];
        let to = Endpoint { ip: socket.destination(to.ip)?, ..to };
        let v4 = to.ip.is_ipv4();
        let length = bytes.len() + if socket.protocol == Protocol::Udp { 8 } else { 0 };
        let longest = if v4 { 65515 } else { 65535 };
        if length > longest {
            return Err(Error::TooLong);
        }
        let route = self.route_datagram(id, to.ip, envelope)?;
        self.ensure_port(id)?;
        let source_port = self.translate_outgoing(id, to, &route);
        let socket = &mut self.sockets[id];
        socket.error.take().map_or(Ok(()), Err)?;
        if datagrams(socket)?.write_closed {
            return Err(Error::BrokenPipe);
        }
        if route.hop != Hop::Loopback && !self.ip.has_room() {
            self.blocked.insert(id);
            return Err(Error::WouldBlock);
        }
        let trailer = datagrams(socket)?.origin.map(origin::words).filter(|words| length + 4 * words.len() <= longest);
        let options = &socket.options;
        let usual_hop_limit = if to.ip.is_multicast() { options.multicast_hop_limit } else { options.hop_limit };
        let mut header = Header {
            hop_limit: envelope.hop_limit.unwrap_or(usual_hop_limit),
            class: envelope.class.unwrap_or(options.class),
            dont_fragment: options.fragmenting != Fragmenting::Anywhere,
            ..Header::icmp(route.source, to.ip)
        };
        let mtu = match (options.fragmenting, &self.ip.interface) {
            (Fragmenting::Probe, Some(interface)) if route.hop != Hop::Loopback => self.ip.link_mtu(interface),
            _ => options.v6_mtu.filter(|_| !v4).map_or(route.mtu, |mtu| route.mtu.min(mtu.max(1280).into())),
        };
        if matches!(options.fragmenting, Fragmenting::Never | Fragmenting::Probe) && header.length() + length > mtu {
            return Err(Error::TooLong);
        }
        let mut payload = Vec::new();
        payload.try_grow_exact(length).map_err(|_| Error::NoMemory)?;
        if socket.protocol == Protocol::Udp {
            payload.extend([source_port, to.port, length as u16, 0].iter().flat_map(|word| word.to_be_bytes()));
        }
        payload.extend_from_slice(bytes);
        match socket.protocol {
            Protocol::Echo if length < 8 || bytes[..2] != [echo_types(v4).0, 0] => return Err(Error::Invalid),
            Protocol::Echo => {
                payload[4..6].copy_from_slice(&socket.local.port.to_be_bytes());
                header.fill_checksum(&mut payload, 2);
            }
            Protocol::Raw(protocol::ICMPV6) if !v4 && length < 4 => return Err(Error::Invalid),
            Protocol::Raw(protocol::ICMPV6) if !v4 => header.fill_checksum(&mut payload, 2),
            Protocol::Raw(number) => header.protocol = number,
            Protocol::Udp | Protocol::Tcp => {
                header.protocol = protocol::UDP;
                self.ip.statistics.of(to.ip).udp.out_datagrams += 1;
                if route.hop != Hop::Loopback {
                    header.fill_checksum(&mut payload, 6);
                }
                payload.extend(trailer.into_iter().flatten().flat_map(u32::to_be_bytes));
            }
        }
        if route.hop == Hop::Broadcast
            || route.hop == Hop::Multicast && options.multicast_loop && self.ip.is_member(to.ip)
        {
            self.ip.loop_back(&header, &payload, Device::Card);
        }
        if route.hop != Hop::Loopback || !to.ip.is_multicast() || self.ip.groups.contains(to.ip, Device::Loopback) {
            self.ip.send_by(Route { mtu, ..route }, header, &payload);
        }
        Ok(())
    }

    /// Takes the next datagram, or with `peek` a copy of it. Returns `None` if receiving was shut down.
    pub fn receive_datagram(&mut self, id: Id, peek: bool) -> Result<Option<Datagram>> {
        let socket = &mut self.sockets[id];
        socket.error.take().map_or(Ok(()), Err)?;
        let datagrams = datagrams(socket)?;
        let Some(datagram) = (if peek { datagrams.queue.front().cloned() } else { datagrams.queue.pop_front() }) else {
            return if datagrams.read_closed { Ok(None) } else { Err(Error::WouldBlock) };
        };
        if !peek {
            datagrams.memory -= datagram.bytes.len() + OVERHEAD;
            self.charge(id);
        }
        if self.sockets[id].protocol == Protocol::Udp {
            // Linux counts a datagram when it is read.
            self.ip.statistics.of(datagram.to.ip).udp.in_datagrams += u64::from(!peek);
            self.ip.note_client((datagram.to.port, datagram.from), datagram.proxy, self.memory.is_short());
        }
        Ok(Some(datagram))
    }

    /// The length of the next datagram.
    pub fn next_datagram_length(&mut self, id: Id) -> Option<usize> {
        datagrams(&mut self.sockets[id]).ok()?.queue.front().map(|datagram| datagram.bytes.len())
    }

    /// Takes the oldest of the errors that [`keep_rejections`](crate::Options::keep_rejections) keeps.
    pub fn take_rejection(&mut self, id: Id) -> Option<Rejection> {
        let socket = &mut self.sockets[id];
        let datagrams = datagrams(socket).ok()?;
        let rejection = datagrams.rejections.pop_front()?;
        datagrams.memory -= rejection.bytes.len() + OVERHEAD;
        socket.error = datagrams.rejections.front().map(|next| next.error);
        self.charge(id);
        Some(rejection)
    }

    /// The ICMP types that a raw socket does not want, one bit for each.
    pub fn icmp_filter(&mut self, id: Id) -> Result<&mut [u32; 8]> {
        Ok(&mut datagrams(&mut self.sockets[id])?.filter)
    }

    /// Joins a multicast group.
    pub fn join(&mut self, id: Id, group: IpAddr, device: Device) -> Result {
        datagrams(&mut self.sockets[id])?.groups.join(&mut self.ip, group, device)
    }

    /// Leaves a multicast group.
    pub fn leave(&mut self, id: Id, group: IpAddr, device: Device) -> Result {
        datagrams(&mut self.sockets[id])?.groups.leave(&mut self.ip, group, device)
    }

    /// Adds a source to a group's filter. The first one that is included joins the group.
    #[doc(hidden)]
    pub fn add_source(&mut self, id: Id, group: IpAddr, device: Device, mode: FilterMode, source: IpAddr) -> Result {
        if self.memory.is_short() {
            return Err(Error::NoMemory);
        }
        datagrams(&mut self.sockets[id])?.groups.add_source(&mut self.ip, group, device, mode, source)
    }

    /// The reverse of [`add_source`](Self::add_source).
    #[doc(hidden)]
    pub fn remove_source(&mut self, id: Id, group: IpAddr, device: Device, mode: FilterMode, source: IpAddr) -> Result {
        datagrams(&mut self.sockets[id])?.groups.remove_source(&mut self.ip, group, device, mode, source)
    }

    pub(crate) fn close_datagrams(&mut self, id: Id) {
        self.blocked.remove(&id);
        if let Ok(datagrams) = datagrams(&mut self.sockets[id]) {
            datagrams.groups.leave_all(&mut self.ip);
        }
    }

    /// A copy of `parts` for one of a socket's queues, or `None` if there is no room.
    fn admit(&mut self, id: Id, parts: &[&[u8]]) -> Option<(&mut Datagrams, Vec<u8>)> {
        let socket = &mut self.sockets[id];
        let chosen = socket.options.receive_buffer.map_or(BUFFER, |bytes| 2 * bytes as usize);
        let datagrams = datagrams(socket).ok()?;
        if datagrams.memory > if self.memory.is_short() { 0 } else { chosen } {
            return None;
        }
        let mut bytes = Vec::new();
        bytes.try_grow_exact(parts.iter().map(|part| part.len()).sum()).ok()?;
        datagrams.queue.try_grow(1).ok()?;
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        datagrams.memory += bytes.len() + OVERHEAD;
        Some((datagrams, bytes))
    }

    /// `origin`: the client in whose name the datagram comes.
    fn enqueue(
        &mut self,
        id: Id,
        header: &Header,
        ports: [u16; 2],
        origin: Option<Endpoint>,
        parts: &[&[u8]],
        device: Device,
    ) {
        let (from, to) = (Endpoint { ip: header.from, port: ports[0] }, Endpoint { ip: header.to, port: ports[1] });
        let (from, proxy) = (origin.unwrap_or(from), origin.and(Some(from)));
        let (Header { hop_limit, class, .. }, time_ns) = (*header, self.ip.now);
        if let Some((datagrams, bytes)) = self.admit(id, parts) {
            datagrams.queue.push_back(Datagram { bytes, from, proxy, to, device, hop_limit, class, time_ns });
            self.charge(id);
            self.report(id);
        } else if self.sockets[id].protocol == Protocol::Udp {
            self.ip.statistics.of(header.to).udp.receive_buffer_errors += 1;
        }
    }

    pub(crate) fn receive_udp(&mut self, packet: &Packet, arrival: Arrival) {
        let (header, Arrival { device, .. }) = (&packet.header, arrival);
        let Some(udp) = parse_udp(packet, arrival.checked) else {
            self.ip.statistics.of(header.to).udp.in_malformed += 1;
            return;
        };
        let ports = [udp.src_port(), udp.dst_port()];
        let (from, to) = (Endpoint { ip: header.from, port: ports[0] }, Endpoint { ip: header.to, port: ports[1] });
        if arrival.to_many && !self.ip.is_own(from.ip) {
            self.mute_if_unused(to.port);
        }
        let target = self.translate_incoming(Protocol::Udp, to, from);
        let (is_open, to) = (target.is_some(), target.unwrap_or(to));
        let ports = [from.port, to.port];
        // A socket that has only IPv4 cannot show a client with IPv6.
        let origin = self.origin_of_datagram(from.ip, &packet.payload[udp.len().into()..]).filter(|&origin| {
            origin.ip.is_ipv4()
                || self.receiver(Protocol::Udp, to, origin, device).is_some_and(|id| self.sockets[id].v6)
        });
        if arrival.to_many {
            for id in self.receivers(Protocol::Udp, to, from, device).filter(|_| is_open).collect::<Vec<_>>() {
                let socket = &mut self.sockets[id];
                let is_wanted = datagrams(socket).ok().and_then(|it| it.groups.admit(to.ip, device, from.ip));
                if !to.ip.is_multicast() || is_wanted.unwrap_or(socket.options.multicast_all) {
                    self.enqueue(id, header, ports, None, &[udp.payload()], device);
                }
            }
        } else if let Some(id) = self.receiver(Protocol::Udp, to, origin.unwrap_or(from), device).filter(|_| is_open) {
            self.enqueue(id, header, ports, origin, &[udp.payload()], device);
        } else {
            self.ip.statistics.of(header.to).udp.no_ports += 1;
            self.ip.reject(packet, Reason::Port);
        }
    }

    pub(crate) fn receive_echo(&mut self, packet: &Packet, identifier: u16, arrival: Arrival) {
        let header = &packet.header;
        let (from, to) = (Endpoint { ip: header.from, port: 0 }, Endpoint { ip: header.to, port: identifier });
        if let Some(id) = self.receiver(Protocol::Echo, to, from, arrival.device) {
            self.enqueue(id, header, [0, identifier], None, &[packet.payload], arrival.device);
        }
    }

    /// Gives each raw socket of its protocol a copy of a packet. Returns whether there is one.
    pub(crate) fn receive_raw(&mut self, packet: &Packet, arrival: Arrival) -> bool {
        let header = &packet.header;
        let (from, to) =
            (Endpoint { ip: header.from, port: 0 }, Endpoint { ip: header.to, port: header.protocol.into() });
        let ids: Vec<Id> = self.receivers(Protocol::Raw(header.protocol), to, from, arrival.device).collect();
        for &id in &ids {
            let kind = usize::from(packet.payload.first().copied().unwrap_or(0));
            let unwanted = self.icmp_filter(id).is_ok_and(|filter| filter[kind / 32] >> (kind % 32) & 1 != 0);
            if unwanted || header.protocol == protocol::ICMPV6 && !header.is_checksum_right(packet.payload) {
                continue;
            }
            let before = if to.ip.is_ipv4() { header.to_bytes(packet.payload.len()) } else { Vec::new() };
            self.enqueue(id, header, [0, 0], None, &[&before, packet.payload], arrival.device);
        }
        !ids.is_empty()
    }

    /// Tells sockets of an error about a packet with this protocol number.
    pub(crate) fn notify_datagrams(&mut self, number: u8, notice: Notice) {
        let Notice { local, remote, quoted, .. } = notice;
        let device = if self.ip.is_own(remote.ip) { Device::of(remote.ip) } else { Device::Card };
        let portless = Notice { remote: Endpoint { port: 0, ..remote }, ..notice };
        let raw = Endpoint { port: number.into(), ..local };
        for id in self.receivers(Protocol::Raw(number), raw, remote, device).collect::<Vec<_>>() {
            self.notify_socket(id, &portless);
        }
        if number == protocol::UDP {
            if notice.error == Error::Refused {
                self.ip.proxied.forget(remote);
            }
            if let Some(id) = self.receiver(Protocol::Udp, local, remote, device) {
                self.notify_socket(id, &Notice { quoted: &quoted[8..], ..notice });
            }
        } else if number == Header::icmp(local.ip, remote.ip).protocol {
            let identifier = Endpoint { port: u16::from_be_bytes([quoted[4], quoted[5]]), ..local };
            match self.receiver(Protocol::Echo, identifier, remote, device) {
                Some(id) if quoted[0] == echo_types(local.ip.is_ipv4()).0 => self.notify_socket(id, &portless),
                // The packet may be the stack's own answer to an echo request.
                _ if notice.error == Error::TooLong => self.ip.learn_path_mtu(remote.ip, notice.mtu),
                _ => {}
            }
        }
    }

    fn notify_socket(&mut self, id: Id, notice: &Notice) {
        let Notice { error, kind, code, mtu, reporter, remote: to, .. } = *notice;
        if error == Error::TooLong {
            self.ip.learn_path_mtu(to.ip, mtu);
        }
        let socket = &self.sockets[id];
        if socket.options.keep_rejections {
            if let Some((datagrams, bytes)) = self.admit(id, &[notice.quoted]) {
                datagrams.rejections.push_back(Rejection { error, kind, code, mtu, reporter, to, bytes });
                self.charge(id);
            }
        } else if !notice.hard || socket.remote.is_none() {
            return;
        }
        self.sockets[id].error = Some(error);
        self.report(id);
    }
}

/// The UDP datagram in a packet, if its length and checksum are right.
pub(crate) fn parse_udp<'a>(packet: &Packet<'a>, checked: bool) -> Option<UdpPacket<&'a [u8]>> {
    let udp = UdpPacket::new_checked(packet.payload).ok()?;
    let unprotected = udp.checksum() == 0 && packet.header.to.is_ipv4();
    (checked || unprotected || packet.header.is_checksum_right(&packet.payload[..udp.len().into()])).then_some(udp)
}
