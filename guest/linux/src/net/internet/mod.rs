//! IPv4 and IPv6 sockets. They translate between programs and the TCP/IP stack.

pub mod address;
mod claims;
mod control;
mod options;

use alloc::boxed::Box;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{OnceCell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_NET_BIND_SERVICE, CAP_NET_RAW};
use linux_raw_sys::net::{
    AF_INET, AF_INET6, AF_UNSPEC, MSG_DONTROUTE, MSG_DONTWAIT, MSG_ERRQUEUE, MSG_MORE, MSG_OOB, MSG_PEEK, SO_DONTROUTE,
    SO_LINGER, SOCK_DGRAM, SOCK_RAW, SOCK_STREAM, SOL_ICMPV6, SOL_IP, SOL_IPV6, SOL_RAW, SOL_SOCKET, SOL_TCP, SOL_UDP,
};
use lockstep_inet::dialogues::{Dialogue, Dialogues};
use lockstep_inet::{self as inet, Envelope, Error, Hop, Id, Options, Readiness, State, Summary};

pub use self::options::tcp_info;
use super::network::{self, call, inspect};
use super::options::UDP_CORK;
use super::socket::{Base, Class, Destination, Outgoing, Protocol, Received};
use crate::errno::{
    Answer, EACCES, EADDRINUSE, EADDRNOTAVAIL, EAFNOSUPPORT, EAGAIN, EALREADY, ECONNABORTED, ECONNREFUSED, ECONNRESET,
    EDESTADDRREQ, EHOSTUNREACH, EINPROGRESS, EINVAL, EISCONN, EMSGSIZE, ENETUNREACH, ENOBUFS, ENODEV, ENOTCONN,
    EOPNOTSUPP, EPIPE, EPROTO, EPROTONOSUPPORT, ESOCKTNOSUPPORT, ETIMEDOUT, Errno,
};
use crate::fs::group_commit;
use crate::process::{credentials, namespace};
use crate::{clock, sched};

/// Ports below this one need a privilege: `net.ipv4.ip_unprivileged_port_start`. As in a container, none does at first.
pub static FIRST_FREE_PORT: AtomicU64 = AtomicU64::new(0);

const ICMP: u32 = 1;
/// `MSG_FASTOPEN`
const FAST_OPEN: u32 = 0x2000_0000;

/// The number of one of the stack's errors.
pub(super) fn errno(error: Error) -> Errno {
    match error {
        Error::WouldBlock => EAGAIN,
        Error::InProgress => EINPROGRESS,
        Error::Already => EALREADY,
        Error::AddressInUse => EADDRINUSE,
        Error::AddressNotAvailable => EADDRNOTAVAIL,
        Error::NetworkUnreachable => ENETUNREACH,
        Error::HostUnreachable => EHOSTUNREACH,
        Error::Refused => ECONNREFUSED,
        Error::Reset => ECONNRESET,
        Error::Aborted => ECONNABORTED,
        Error::TimedOut => ETIMEDOUT,
        Error::BrokenPipe => EPIPE,
        Error::NotConnected => ENOTCONN,
        Error::IsConnected => EISCONN,
        Error::Invalid => EINVAL,
        Error::TooLong => EMSGSIZE,
        Error::NoDestination => EDESTADDRREQ,
        Error::Denied => EACCES,
        Error::NoMemory => ENOBUFS,
        Error::Unsupported => EOPNOTSUPP,
        Error::NoDevice => ENODEV,
        Error::Protocol => EPROTO,
    }
}

/// A TCP, UDP, echo or raw socket.
pub struct Internet {
    base: Base,
    id: Id,
    /// A datagram to which the program will add more.
    begun: RefCell<Option<Box<Begun>>>,
    claim: RefCell<Option<claims::Claim>>,
    /// `None`: the peer is on this machine, so no answer to it waits for the disk.
    dialogue: OnceCell<Option<Box<RefCell<Dialogue>>>>,
}

/// Where a datagram goes, and its bytes so far.
type Begun = (Envelope, Vec<u8>);

/// A new socket.
pub fn open(class: Class) -> Answer<Rc<dyn Protocol>> {
    Ok(create(class)?)
}

/// One that probes its peer after this many seconds of silence.
pub(super) fn open_with_keep_alive(class: Class, idle_s: u16) -> Answer<Rc<dyn Protocol>> {
    let socket = create(class)?;
    inspect(|stack| stack.set_options(socket.id, |options| (options.keep_alive, options.keep_idle_s) = (true, idle_s)));
    Ok(socket)
}

fn create(class: Class) -> Answer<Rc<Internet>> {
    let v6 = class.family == AF_INET6;
    let icmp = if v6 { SOL_ICMPV6 } else { ICMP };
    let (protocol, number) = match (class.kind, class.protocol) {
        (_, 263..) => return Err(EINVAL),
        (SOCK_STREAM, 0 | SOL_TCP) => (inet::Protocol::Tcp, SOL_TCP),
        (SOCK_DGRAM, 0 | SOL_UDP) => (inet::Protocol::Udp, SOL_UDP),
        (SOCK_DGRAM, number) if number == icmp => (inet::Protocol::Echo, icmp),
        // Protocol 255 would need headers from the program.
        (SOCK_RAW, number @ 1..255) => {
            credentials::require(CAP_NET_RAW)?;
            (inet::Protocol::Raw(number as u8), number)
        }
        (SOCK_STREAM | SOCK_DGRAM | SOCK_RAW, _) => return Err(EPROTONOSUPPORT),
        _ => return Err(ESOCKTNOSUPPORT),
    };
    let base = Base::new(Class { protocol: number, ..class });
    let owners = (base.user, namespace::current().service.get());
    let id = call(|stack| {
        stack.open(protocol, v6).inspect(|&id| stack.set_options(id, |it| (it.user, it.service) = owners))
    })
    .map_err(errno)?;
    if namespace::current().opens_all_ports.get() {
        inspect(|stack| stack.expose(id));
    }
    Ok(Internet::new(base, id))
}

/// All sockets of the stack that have an address, each with its inode number or 0.
pub fn all() -> impl Iterator<Item = (Summary, u64)> {
    inspect(|stack| stack.ids()).filter_map(|id| {
        lockstep_runtime::safepoint();
        let summary = inspect(|stack| stack.summary(id))?;
        let listed =
            summary.local.port != 0 && (summary.protocol != inet::Protocol::Tcp || summary.state != State::Closed);
        listed.then(|| (summary, network::watcher(id).map_or(0, |socket| socket.base.inode())))
    })
}

impl Internet {
    fn new(base: Base, id: Id) -> Rc<Self> {
        let (begun, claim, dialogue) = Default::default();
        let socket = Rc::new(Internet { base, id, begun, claim, dialogue });
        network::watch(id, Rc::downgrade(&socket));
        socket
    }

    fn summary(&self) -> Summary {
        inspect(|stack| stack.summary(self.id)).expect("the socket is open")
    }

    /// Reports a request or an answer of this connection.
    fn note(&self, step: fn(&mut Dialogues, &mut Dialogue)) {
        let begin = || {
            let Summary { local, remote, .. } = self.summary();
            remote.filter(|peer| peer.ip != local.ip && !peer.ip.is_loopback()).map(|_| Box::default())
        };
        group_commit::follow(|dialogues| {
            if let Some(dialogue) = self.dialogue.get_or_init(begin) {
                step(dialogues, &mut dialogue.borrow_mut());
            }
        });
    }

    fn family(&self) -> u32 {
        self.base.class.family
    }

    /// Waits before the socket is closed, if `SO_LINGER` says so, until its peer has acknowledged everything.
    pub fn linger(&self) {
        let Some(seconds) = self.base.value(SOL_SOCKET, SO_LINGER).filter(|&seconds| seconds > 0) else { return };
        if self.base.is_stream() && self.summary().unread == 0 && self.shutdown(false, true).is_ok() {
            let deadline = clock::now_ns() + seconds as u64 * 1_000_000_000;
            let done = || (!self.summary().state.is_closing()).then_some(());
            // After a signal or the time-out, the stack goes on by itself.
            let _ = sched::wait(&[&self.base.queue], Some(deadline), done);
        }
    }

    /// Refuses a destination behind a router, if the socket or the flags of a message ask for that.
    fn permit_route(&self, to: core::net::IpAddr, flags: u32) -> Answer<()> {
        let is_direct = flags & MSG_DONTROUTE != 0 || self.base.is_on(SOL_SOCKET, SO_DONTROUTE);
        let hop = || inspect(|stack| stack.route(to)).map(|route| route.hop);
        if is_direct && matches!(hop(), Ok(Hop::Neighbour(hop)) if hop != to) { Err(ENETUNREACH) } else { Ok(()) }
    }

    fn send_datagram(&self, bytes: &[u8], envelope: &Envelope) -> Answer<()> {
        let send = || call(|stack| stack.send_datagram(self.id, bytes, envelope)).map_err(errno);
        match send() {
            Err(EAGAIN) => network::flush(),
            answer => return answer,
        }
        send()
    }

    /// Sends a datagram, or keeps it if the program has announced `more` of it.
    fn send_joined(&self, bytes: &[u8], envelope: Envelope, more: bool) -> Answer<()> {
        let begun = self.begun.take();
        if begun.is_none() && !more {
            return self.send_datagram(bytes, &envelope);
        }
        let mut begun = begun.unwrap_or_else(|| (envelope, Vec::new()).into());
        let before = begun.1.len();
        if before + bytes.len() > u16::MAX.into() {
            return Err(EMSGSIZE);
        }
        begun.1.extend_from_slice(bytes);
        let sent = if more { Ok(()) } else { self.send_datagram(&begun.1, &begun.0) };
        if sent == Err(EAGAIN) {
            begun.1.truncate(before);
        }
        if more || sent == Err(EAGAIN) {
            self.begun.replace(Some(begun));
        }
        sent
    }
}

impl Protocol for Internet {
    fn base(&self) -> &Base {
        &self.base
    }

    fn bind(&self, bytes: &[u8]) -> Answer<()> {
        let at = address::read_as(self.family(), bytes)?;
        let family = address::family(bytes)?;
        // Old programs leave the family of the wildcard address at 0.
        if family != self.family() && (family, self.family(), at.ip.is_unspecified()) != (AF_UNSPEC, AF_INET, true) {
            return Err(EAFNOSUPPORT);
        }
        if at.port != 0 && u64::from(at.port) < FIRST_FREE_PORT.load(Relaxed) && !credentials::may(CAP_NET_BIND_SERVICE)
        {
            return Err(EACCES);
        }
        let claim = claims::claim(self.base.is_stream(), at.port)?;
        call(|stack| stack.bind(self.id, at)).map_err(errno)?;
        self.claim.replace(claim);
        Ok(())
    }

    fn resolve(&self, bytes: &[u8], connects: bool) -> Answer<Destination> {
        let stream = self.base.is_stream();
        if stream && !connects {
            return Ok(Destination::Nowhere);
        }
        let to = match (address::family(bytes)?, self.family()) {
            (AF_UNSPEC, AF_INET) if !connects => address::read_as(AF_INET, bytes)?,
            (AF_UNSPEC, _) => return Ok(Destination::Nowhere),
            (AF_INET, AF_INET6) if !stream => address::read(AF_INET, bytes)?,
            (_, family) => address::read(family, bytes)?,
        };
        // Only the containers that have the socket reach the API.
        if to == super::docker_socket::API { Err(ECONNREFUSED) } else { Ok(Destination::Internet(to)) }
    }

    fn connect(&self, to: &Destination) -> Answer<()> {
        match *to {
            Destination::Internet(to) => {
                self.permit_route(to.ip, 0)?;
                call(|stack| stack.connect(self.id, to)).map_err(errno)?;
            }
            _ => call(|stack| stack.disconnect(self.id)),
        }
        Ok(())
    }

    fn name(&self) -> Vec<u8> {
        address::write(self.family(), inspect(|stack| stack.local(self.id)))
    }

    fn peer_name(&self, any_time: bool) -> Answer<Vec<u8>> {
        let Summary { remote, state, .. } = self.summary();
        let peer = remote.filter(|_| any_time || state != State::SynSent && !state.is_over());
        let peer = peer.ok_or(ENOTCONN)?;
        Ok(address::write(self.family(), inspect(|stack| stack.origin(self.id)).unwrap_or(peer)))
    }

    fn send(&self, bytes: &[u8], message: &mut Outgoing) -> Answer<usize> {
        let (more, is_urgent) = (message.flags & MSG_MORE != 0, message.flags & MSG_OOB != 0);
        if message.flags & FAST_OPEN != 0 || is_urgent && !self.base.is_stream() {
            return Err(EOPNOTSUPP);
        }
        if self.base.is_stream() {
            let send = |stack: &mut inet::Stack| {
                let count = stack.send(self.id, bytes, more && !is_urgent)?;
                if is_urgent && count > 0 && count == bytes.len() {
                    stack.mark_urgent(self.id);
                }
                Ok(count)
            };
            return call(send).map_err(errno).inspect(|_| self.note(Dialogues::on_answer));
        }
        let to = if let Some(Destination::Internet(to)) = message.to { Some(to) } else { None };
        let peer = || self.summary().remote.filter(|_| message.flags & MSG_DONTROUTE != 0);
        to.or_else(peer).map_or(Ok(()), |to| self.permit_route(to.ip, message.flags))?;
        let envelope = Envelope { to, ..control::envelope(&message.controls)? };
        self.send_joined(bytes, envelope, more || self.base.is_on(SOL_UDP, UDP_CORK)).map(|()| bytes.len())
    }

    fn receive(&self, to: &mut [u8], flags: u32, seen: usize) -> Answer<Received> {
        let peek = flags & MSG_PEEK != 0;
        if flags & MSG_ERRQUEUE != 0 {
            let rejection = call(|stack| stack.take_rejection(self.id)).ok_or(EAGAIN)?;
            let (from, controls) =
                (address::write(self.family(), rejection.to), control::of_rejection(self, &rejection));
            return Ok(Received { from, controls, ..Received::copy(&rejection.bytes, to) });
        }
        if self.base.is_stream() {
            if flags & MSG_OOB != 0 {
                let byte = inspect(|stack| stack.take_urgent(self.id, peek)).map_err(errno)?;
                // Whoever watches for urgent data must know that the next byte is a new one.
                self.base.queue.wake();
                return Ok(Received { stops: true, ..Received::copy(&[byte], to) });
            }
            let length = call(|stack| if peek { stack.peek(self.id, seen, to) } else { stack.read(self.id, to) })
                .map_err(errno)?;
            self.note(Dialogues::on_request);
            return Ok(Received { length, whole: length, stops: !peek && self.is_at_mark(), ..Received::default() });
        }
        let Some(datagram) = call(|stack| stack.receive_datagram(self.id, peek)).map_err(errno)? else {
            return if flags & MSG_DONTWAIT != 0 { Err(EAGAIN) } else { Ok(Received::default()) };
        };
        let (from, controls) = (address::write(self.family(), datagram.from), control::of_datagram(self, &datagram));
        Ok(Received { from, controls, ..Received::copy(&datagram.bytes, to) })
    }

    fn readiness(&self) -> Readiness {
        inspect(|stack| stack.readiness(self.id))
    }

    fn queued(&self) -> Answer<[usize; 2]> {
        match self.summary() {
            Summary { state: State::Listen, .. } => Err(EINVAL),
            Summary { protocol: inet::Protocol::Tcp, unread, unacknowledged, .. } => Ok([unread, unacknowledged]),
            _ => Ok([inspect(|stack| stack.next_datagram_length(self.id)).unwrap_or(0), 0]),
        }
    }

    fn has_urgent(&self) -> bool {
        inspect(|stack| stack.has_urgent(self.id))
    }

    fn is_at_mark(&self) -> bool {
        inspect(|stack| stack.is_at_mark(self.id))
    }

    fn listen(&self, backlog: usize) -> Answer<()> {
        call(|stack| stack.listen(self.id, backlog)).map_err(errno)
    }

    fn is_listening(&self) -> bool {
        self.summary().state == State::Listen
    }

    fn accept(&self) -> Answer<Rc<dyn Protocol>> {
        let id = inspect(|stack| stack.accept(self.id)).map_err(errno)?;
        Ok(Internet::new(self.base.inherited(), id))
    }

    fn shutdown(&self, receiving: bool, sending: bool) -> Answer<()> {
        call(|stack| stack.shutdown(self.id, receiving, sending)).map_err(errno)
    }

    fn take_error(&self) -> Option<Errno> {
        inspect(|stack| stack.take_error(self.id)).map(errno)
    }

    fn has_level(&self, level: u32) -> bool {
        let Class { family, kind, protocol } = self.base.class;
        match level {
            SOL_IP => true,
            SOL_IPV6 => family == AF_INET6,
            SOL_TCP | SOL_UDP => level == protocol && kind != SOCK_RAW,
            SOL_RAW => kind == SOCK_RAW,
            SOL_ICMPV6 => level == protocol && kind == SOCK_RAW,
            _ => false,
        }
    }

    fn configure(&self, change: &dyn Fn(&mut Options)) {
        call(|stack| stack.set_options(self.id, change));
        if !self.base.is_on(SOL_UDP, UDP_CORK)
            && self.base.value(SOL_UDP, UDP_CORK).is_some()
            && self.begun.borrow().is_some()
        {
            // A datagram may be lost, and `setsockopt` does not report it.
            let _ = self.send_joined(&[], Envelope::default(), false);
        }
    }

    fn set_option(&self, level: u32, name: u32, value: &[u8]) -> Answer<()> {
        options::set(self, level, name, value)
    }

    fn option(&self, level: u32, name: u32) -> Answer<Vec<u8>> {
        options::get(self, level, name)
    }
}

impl Drop for Internet {
    fn drop(&mut self) {
        if let Some(Some(dialogue)) = self.dialogue.get_mut() {
            group_commit::follow(|dialogues| dialogues.on_end(dialogue.get_mut()));
        }
        network::watch(self.id, Weak::new());
        call(|stack| stack.close(self.id));
    }
}
