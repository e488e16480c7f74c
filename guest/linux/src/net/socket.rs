//! Sockets: TCP and UDP over the network, and connections and datagrams within the machine.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::net::IpAddr;

use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLOUT};
use linux_raw_sys::ioctl::FIONREAD;
use linux_raw_sys::net::{
    AF_INET, AF_INET6, AF_NETLINK, IPV6_V6ONLY, SO_LINGER, SO_RCVTIMEO_OLD, SO_SNDTIMEO_OLD, SOCK_DGRAM, SOCK_RAW,
    SOCK_STREAM, SOL_SOCKET,
};
use smoltcp::iface::SocketHandle;
use smoltcp::socket::tcp;
use smoltcp::wire::IpEndpoint;

use crate::errno::{Answer, EAGAIN, ECONNREFUSED, ECONNRESET, EDESTADDRREQ, EMSGSIZE, ENETUNREACH, ENOTCONN, EPIPE};
use crate::fs::files::File;
use crate::fs::{Attributes, mode};
use crate::memory::user;
use crate::net::address::{self, ANY_V6, Address, any, bound, is_here};
use crate::net::datagram::{Datagrams, LARGEST, Received};
use crate::net::local::{Local, PEER_CLOSED};
use crate::net::{self, Families, interfaces};
use crate::process;
use crate::sched::WaitQueue;

mod connection;

enum State {
    Idle,
    /// Connections from this machine that were not accepted yet. The stack has those from the network.
    Listening {
        waiting: VecDeque<Rc<Socket>>,
        backlog: usize,
    },
    /// A TCP connection, even if it is not complete yet.
    Stream(SocketHandle),
    Local(Local),
    Datagrams(Datagrams),
}

/// A socket.
pub struct Socket {
    this: Weak<Socket>,
    /// `AF_INET`, `AF_INET6`, `AF_UNIX` or `AF_NETLINK`.
    pub family: u32,
    /// `SOCK_STREAM`, `SOCK_DGRAM` or `SOCK_SEQPACKET`.
    pub kind: u32,
    state: RefCell<State>,
    /// Its own address.
    pub local: RefCell<Address>,
    /// The address of its peer.
    pub remote: RefCell<Address>,
    /// Number, user and group of the process at the other end of a unix socket. For a listening socket, those of its
    /// own process.
    pub peer: Cell<[u32; 3]>,
    queue: Rc<WaitQueue>,
    /// The stack's state of this socket at the last check, to detect changes.
    seen: Cell<(usize, usize, u32)>,
    /// Whether a program has seen it connected. Later errors then do not count as a refused connection.
    was_connected: Cell<bool>,
    /// Options that programs have set, by level and name. Most of them have no effect.
    pub options: RefCell<BTreeMap<(u32, u32), Vec<u8>>>,
}

/// The level of the options of IPv6.
pub const IPV6: u32 = 41;

/// A value of `seen` that differs from every real one. Set after a program has used the socket: the next packet may
/// restore the old state, and must still count as a change.
const NEVER: (usize, usize, u32) = (usize::MAX, usize::MAX, 0);

fn this_process() -> [u32; 3] {
    let process = process::current();
    let who = process.credentials.borrow();
    [process.id, who.user, who.group]
}

impl Socket {
    /// A new socket.
    pub fn new(family: u32, kind: u32) -> Rc<Self> {
        let state = match kind {
            SOCK_DGRAM | SOCK_RAW => State::Datagrams(Datagrams::default()),
            _ => State::Idle,
        };
        Self::with_state(family, kind, state, Rc::default())
    }

    fn with_state(family: u32, kind: u32, state: State, queue: Rc<WaitQueue>) -> Rc<Self> {
        Rc::new_cyclic(|this| Socket {
            this: this.clone(),
            family,
            kind,
            state: RefCell::new(state),
            local: RefCell::default(),
            remote: RefCell::default(),
            peer: Cell::new(this_process()),
            queue,
            seen: Cell::new(NEVER),
            was_connected: Cell::new(false),
            options: RefCell::default(),
        })
    }

    /// Two sockets that are connected to each other.
    pub fn pair(family: u32, kind: u32) -> (Rc<Self>, Rc<Self>) {
        Self::pair_on([family; 2], kind, Rc::default())
    }

    fn pair_on(families: [u32; 2], kind: u32, queue: Rc<WaitQueue>) -> (Rc<Self>, Rc<Self>) {
        let (a, b) = Local::pair(&queue, kind != SOCK_STREAM);
        let side = |family, local| Self::with_state(family, kind, State::Local(local), queue.clone());
        (side(families[0], a), side(families[1], b))
    }

    fn watch(&self) {
        self.this.upgrade().iter().for_each(net::watch);
    }

    /// Whether it accepts connections.
    pub fn is_listening(&self) -> bool {
        matches!(&*self.state.borrow(), State::Listening { .. })
    }

    /// Whether it is an IPv4 or IPv6 socket.
    pub fn is_internet(&self) -> bool {
        matches!(self.family, AF_INET | AF_INET6)
    }

    /// Whether it does not accept IPv4.
    pub fn is_for_v6_only(&self) -> bool {
        let option = self.options.borrow().get(&(IPV6, IPV6_V6ONLY)).cloned();
        option.is_some_and(|value| value.iter().any(|&byte| byte != 0))
    }

    /// The port at which the network can reach it, and the address families. `None` if it cannot.
    fn port(&self) -> Option<(u16, Families)> {
        match *self.local.borrow() {
            Address::Internet(ip, port) if !ip.is_loopback() => {
                let v4 = ip.is_ipv4() || ip == ANY_V6 && !self.is_for_v6_only();
                Some((port, Families { v4, v6: ip.is_ipv6() }))
            }
            _ => None,
        }
    }

    /// Its address for programs. If a datagram socket has a peer, this is the address that the peer sees.
    pub fn name(&self) -> Address {
        match (&*self.local.borrow(), &*self.remote.borrow()) {
            (Address::Internet(ip, port), Address::Internet(remote, _)) if ip.is_unspecified() => {
                let seen = if is_here(*remote) { Ok(*remote) } else { net::source(*remote) };
                Address::Internet(seen.unwrap_or(*ip), *port)
            }
            (local, _) => local.clone(),
        }
    }

    /// Receives. With `peek`, the data stay in the socket.
    pub fn receive(&self, to: &mut [u8], peek: bool) -> Answer<Received> {
        self.seen.set(NEVER);
        // Borrow the state only immutably: an event of a pipe makes `epoll` call `ready`, which borrows it, too.
        match &*self.state.borrow() {
            State::Stream(handle) => net::tcp(*handle, |tcp| {
                let got = if peek { tcp.peek_slice(to) } else { tcp.recv_slice(to) };
                match got {
                    Ok(0) if !to.is_empty() && tcp.may_recv() => Err(EAGAIN),
                    Ok(length) => Ok(Received::bytes(length)),
                    Err(_) if matches!(tcp.state(), tcp::State::SynSent | tcp::State::SynReceived) => Err(EAGAIN),
                    // The peer has closed the connection. After a reset, there is nothing to read either.
                    Err(tcp::RecvError::Finished) => Ok(Received::default()),
                    Err(_) if tcp.state() == tcp::State::Closed => Err(ECONNRESET),
                    Err(_) => Ok(Received::default()),
                }
            }),
            State::Local(local) => {
                let taken = local.receive(to, peek)?;
                Ok(Received { length: taken.length, whole: taken.whole, from: None })
            }
            State::Datagrams(datagrams) => datagrams.receive(to, peek),
            _ => Err(ENOTCONN),
        }
    }

    /// Sends some of the bytes, and returns how many.
    pub fn send(&self, from: &[u8], to: Option<Address>) -> Answer<usize> {
        self.seen.set(NEVER);
        // Not under the borrow below: this may bind the socket, and may send to the socket itself.
        let datagram = matches!(&*self.state.borrow(), State::Datagrams(_));
        if datagram {
            return self.send_datagram(from, to);
        }
        match &*self.state.borrow() {
            State::Stream(handle) => net::tcp(*handle, |tcp| match tcp.send_slice(from) {
                Ok(0) if !from.is_empty() => Err(EAGAIN),
                Ok(length) => Ok(length),
                Err(_) if matches!(tcp.state(), tcp::State::SynSent | tcp::State::SynReceived) => Err(EAGAIN),
                Err(_) => Err(EPIPE),
            }),
            // An empty write to a TCP connection always succeeds.
            State::Local(_) if from.is_empty() && self.is_internet() => Ok(0),
            State::Local(local) => match local.send(from) {
                Err(EPIPE) if self.kind == SOCK_DGRAM => Err(ECONNREFUSED),
                sent => sent,
            },
            _ if self.is_internet() => Err(EPIPE),
            _ => Err(ENOTCONN),
        }
    }

    fn send_datagram(&self, from: &[u8], to: Option<Address>) -> Answer<usize> {
        if self.family == AF_NETLINK {
            return self.ask_kernel(from);
        }
        let to = to.unwrap_or_else(|| self.remote.borrow().clone());
        if to == Address::None {
            return Err(if self.is_internet() { EDESTADDRREQ } else { ENOTCONN });
        }
        if from.len() > LARGEST {
            return Err(EMSGSIZE);
        }
        if *self.local.borrow() == Address::None && self.is_internet() {
            self.bind(Address::Internet(any(self.family), 0))?;
        }
        let here = match &to {
            Address::Internet(ip, _) => is_here(*ip),
            _ => true,
        };
        if here {
            let target = bound(self.kind, &to).ok_or(ECONNREFUSED)?;
            let source = match (&*self.local.borrow(), &to) {
                (Address::Internet(own, port), Address::Internet(ip, _)) if own.is_unspecified() => {
                    Address::Internet(*ip, *port)
                }
                (local, _) => local.clone(),
            };
            if let State::Datagrams(datagrams) = &*target.state.borrow() {
                datagrams.deliver(source, from, &self.this, self.is_internet())?;
            }
            target.queue.wake();
            return Ok(from.len());
        }
        let (State::Datagrams(datagrams), Address::Internet(ip, port)) = (&*self.state.borrow(), to) else {
            return Err(ENETUNREACH);
        };
        net::source(ip)?;
        let remote = IpEndpoint::new(ip.into(), port);
        let handle = datagrams.handle.ok_or(ENETUNREACH)?;
        net::udp(handle, |udp| udp.send_slice(from, remote)).map_err(|_| EAGAIN)?;
        Ok(from.len())
    }

    /// Sends a request to the kernel through a netlink socket. The answer is in the socket when this returns.
    fn ask_kernel(&self, request: &[u8]) -> Answer<usize> {
        if *self.local.borrow() == Address::None {
            self.bind(Address::Netlink(0))?;
        }
        if let (State::Datagrams(datagrams), Address::Netlink(own)) = (&*self.state.borrow(), &*self.local.borrow()) {
            for message in interfaces::answer(request, *own) {
                datagrams.deliver(Address::Netlink(0), &message, &self.this, false)?;
            }
        }
        self.wake();
        Ok(request.len())
    }

    /// The value of an option of level `SOL_SOCKET`, if a program has set it.
    fn option<const N: usize>(&self, name: u32) -> Option<[u8; N]> {
        self.options.borrow().get(&(SOL_SOCKET, name))?.first_chunk().copied()
    }

    /// Wakes the threads that wait for it.
    pub fn wake(&self) {
        self.queue.wake();
    }

    /// Calls `with` for a connection within the machine.
    pub fn with_local<T>(&self, with: impl FnOnce(&Local) -> T) -> Option<T> {
        if let State::Local(local) = &*self.state.borrow() { Some(with(local)) } else { None }
    }

    /// Number of connections from the network that were not accepted yet.
    fn waiting(&self) -> usize {
        self.port().map_or(0, |(port, families)| net::waiting(port, families))
    }

    /// Whether its peer has this address and port.
    pub fn is_connected_to(&self, (ip, port): (IpAddr, u16)) -> bool {
        *self.remote.borrow() == Address::Internet(ip, port)
    }

    /// Whether its state has changed since the last call. Called after packets have arrived.
    pub fn has_changed(&self) -> bool {
        let now = match &*self.state.borrow() {
            State::Stream(handle) => {
                net::tcp(*handle, |tcp| (tcp.recv_queue(), tcp.send_queue(), tcp.state() as u32 + 1))
            }
            State::Listening { .. } => (self.waiting(), 0, 0),
            State::Datagrams(datagrams) => {
                (datagrams.handle.map_or(0, |handle| net::udp(handle, |udp| udp.recv_queue())), 0, 0)
            }
            _ => return false,
        };
        self.seen.replace(now) != now
    }
}

/// Whether the peer has closed its direction, and everything was read.
fn has_ended(tcp: &mut tcp::Socket) -> bool {
    tcp.peek(0) == Err(tcp::RecvError::Finished)
}

impl File for Socket {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        self.receive(to, false).map(|received| received.length)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        self.send(from, None)
    }

    fn ready(&self) -> u32 {
        match &*self.state.borrow() {
            State::Idle => POLLOUT | POLLHUP,
            State::Listening { waiting, .. } => {
                if !waiting.is_empty() || self.waiting() > 0 {
                    POLLIN
                } else {
                    0
                }
            }
            State::Stream(handle) => net::tcp(*handle, |tcp| match tcp.state() {
                tcp::State::SynSent | tcp::State::SynReceived => 0,
                tcp::State::Closed => {
                    POLLIN | POLLOUT | POLLHUP | PEER_CLOSED | if has_ended(tcp) { 0 } else { POLLERR }
                }
                _ => {
                    let ended = !tcp.may_recv();
                    (if tcp.can_recv() || ended { POLLIN } else { 0 })
                        | (if ended { PEER_CLOSED } else { 0 })
                        | if tcp.can_send() || !tcp.may_send() { POLLOUT } else { 0 }
                }
            }),
            State::Local(local) => local.ready(self.is_internet()),
            State::Datagrams(datagrams) => datagrams.ready(),
        }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }

    fn patience_ns(&self, writes: bool) -> Option<u64> {
        let time = self.option::<16>(if writes { SO_SNDTIMEO_OLD } else { SO_RCVTIMEO_OLD })?;
        let [seconds, micros] = [0, 8].map(|at| time[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)));
        Some(seconds.saturating_mul(1_000_000_000).saturating_add(micros * 1000)).filter(|&ns| ns > 0)
    }

    fn attributes(&self) -> Attributes {
        Attributes { mode: mode::SOCKET | 0o777, links: 1, number: self.this.as_ptr() as u64, ..Attributes::default() }
    }

    fn control(&self, request: u32, argument: u64) -> Answer {
        if request != FIONREAD {
            return interfaces::control(request, argument);
        }
        let waiting = match &*self.state.borrow() {
            State::Stream(handle) => net::tcp(*handle, |tcp| tcp.recv_queue()),
            State::Local(local) => local.held(),
            State::Datagrams(datagrams) => datagrams.next_bytes(),
            _ => 0,
        };
        user::put(argument, waiting as u32).map(|()| 0)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        address::leave(self.kind, &self.local.borrow());
        match &*self.state.borrow() {
            State::Stream(handle) => {
                let lingers = self.option::<8>(SO_LINGER);
                net::close(*handle, lingers.is_some_and(|[on, _, _, _, seconds @ ..]| on != 0 && seconds == [0; 4]));
            }
            State::Listening { .. } => {
                self.port().into_iter().for_each(|(port, families)| net::stop_listening(port, families));
            }
            State::Datagrams(datagrams) => datagrams.handle.into_iter().for_each(net::remove),
            _ => {}
        }
    }
}
