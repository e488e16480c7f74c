//! The table of sockets, and the calls that all protocols have.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use core::ops::{Index, IndexMut};

use lockstep_heap::TryGrow;

use crate::datagram::Datagrams;
use crate::tcp::{Connection, Listener};
use crate::{Error, Metrics, NEVER, Options, Result, Stack, State};

/// Names a socket until it is closed. The numbers are small, and are used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub u32);

/// An address and a port. IPv4 addresses are never mapped into IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// The address. `::` includes the IPv4 addresses, unless the socket is for IPv6 only.
    pub ip: IpAddr,
    /// The port.
    pub port: u16,
}

/// What a socket speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// ICMP echo requests and their replies. The port is their identifier.
    Echo,
    /// All packets with this protocol number. Those received over IPv4 begin with their IP header.
    Raw(u8),
}

/// What is possible on a socket without waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Receiving or accepting.
    pub readable: bool,
    /// Sending.
    pub writable: bool,
    /// Nothing more will be received.
    pub read_closed: bool,
    /// Nothing more will be received or sent.
    pub closed: bool,
    /// There is an error to take.
    pub failed: bool,
}

/// A socket, for lists such as that of `ss`.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    /// Its protocol.
    pub protocol: Protocol,
    /// Whether it is an IPv6 socket.
    pub v6: bool,
    /// Its own address.
    pub local: Endpoint,
    /// Its peer's address.
    pub remote: Option<Endpoint>,
    /// A datagram socket is established if it has a peer, and closed otherwise.
    pub state: State,
    /// Bytes to read, or connections to accept.
    pub unread: usize,
    /// Bytes that are not acknowledged, or a listener's backlog.
    pub unacknowledged: usize,
    /// Its owner.
    pub user: u32,
    /// The state of its connection.
    pub metrics: Option<Metrics>,
}

/// Who will close a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Program,
    /// It is not accepted yet.
    Listener(Id),
    /// It is closed, and stays until its peer has got everything.
    Nobody,
}

pub(crate) enum Role {
    /// A TCP socket before `listen` or `connect`.
    Idle,
    Listener(Box<Listener>),
    Connection(Box<Connection>),
    Datagrams(Box<Datagrams>),
}

pub(crate) struct Socket {
    pub protocol: Protocol,
    pub v6: bool,
    pub local: Endpoint,
    pub remote: Option<Endpoint>,
    /// The address that the program has asked for. `local` returns to it when the socket loses its peer.
    pub chosen: Endpoint,
    /// Whether it is in the table of ports.
    pub bound: bool,
    /// Whether the LAN reaches it without an open port.
    pub is_exposed: bool,
    /// The port of its listener, if its peer on the LAN knows another one.
    pub listener_port: Option<u16>,
    /// `None`: it answers keep-alive probes itself. Otherwise whether one waits to be [taken](Stack::take_probe).
    pub is_probed: Option<bool>,
    pub options: Options,
    pub error: Option<Error>,
    pub owner: Owner,
    pub role: Role,
    /// The time of its entry among the timers.
    pub armed: u64,
    /// Whether it is among the changed sockets.
    pub reported: bool,
    /// The memory that is accounted to it.
    pub charged: usize,
}

impl Socket {
    pub fn new(protocol: Protocol, v6: bool, options: Options, owner: Owner, role: Role) -> Self {
        let local =
            Endpoint { ip: if v6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }, port: 0 };
        Socket {
            protocol,
            v6,
            local,
            remote: None,
            chosen: local,
            bound: false,
            is_exposed: false,
            listener_port: None,
            is_probed: None,
            options,
            error: None,
            owner,
            role,
            armed: NEVER,
            reported: false,
            charged: 0,
        }
    }

    /// Whether its own address is `ip`, or stands for it.
    pub fn covers(&self, ip: IpAddr) -> bool {
        covers(self.local.ip, self.options.v6_only, ip)
    }

    /// Where its packets to `to` go: the unspecified address means this machine.
    pub fn destination(&self, to: IpAddr) -> Result<IpAddr> {
        let to = match to {
            to if !to.is_unspecified() => to,
            _ if !self.local.ip.is_unspecified() => self.local.ip,
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        let dual = self.local.ip == Ipv6Addr::UNSPECIFIED && !self.options.v6_only;
        if dual || to.is_ipv4() == self.local.ip.is_ipv4() { Ok(to) } else { Err(Error::NetworkUnreachable) }
    }
}

/// Whether the bound address `own` is `ip`, or stands for it.
pub(crate) fn covers(own: IpAddr, v6_only: bool, ip: IpAddr) -> bool {
    own == ip || own.is_unspecified() && (own.is_ipv4() == ip.is_ipv4() || own.is_ipv6() && !v6_only)
}

/// All sockets.
#[derive(Default)]
pub(crate) struct Sockets {
    slots: Vec<Option<Box<Socket>>>,
    free: Vec<Id>,
}

impl Sockets {
    pub fn insert(&mut self, socket: Socket) -> Result<Id> {
        if self.free.is_empty() {
            self.slots.try_grow(1).and(self.free.try_grow(self.slots.len() + 1)).map_err(|_| Error::NoMemory)?;
            self.free.push(Id(self.slots.len() as u32));
            self.slots.push(None);
        }
        let id = self.free.pop().ok_or(Error::NoMemory)?;
        self.slots[id.0 as usize] = Some(Box::new(socket));
        Ok(id)
    }

    pub fn get_mut(&mut self, id: Id) -> Option<&mut Socket> {
        self.slots[id.0 as usize].as_deref_mut()
    }
}

impl Index<Id> for Sockets {
    type Output = Socket;

    fn index(&self, id: Id) -> &Socket {
        self.slots[id.0 as usize].as_deref().expect("the socket is open")
    }
}

impl IndexMut<Id> for Sockets {
    fn index_mut(&mut self, id: Id) -> &mut Socket {
        self.get_mut(id).expect("the socket is open")
    }
}

impl Stack {
    /// A new socket for IPv4, or for IPv6 and IPv4.
    pub fn open(&mut self, protocol: Protocol, v6: bool) -> Result<Id> {
        if self.memory.used >= self.memory.limit + self.memory.limit / 8 {
            // The margin lets programs open sockets although strangers have used up the limit.
            return Err(Error::NoMemory);
        }
        let role = if protocol == Protocol::Tcp { Role::Idle } else { Role::Datagrams(Box::default()) };
        let options =
            Options { v6_only: v6 && !matches!(protocol, Protocol::Tcp | Protocol::Udp), ..Options::default() };
        let id = self.sockets.insert(Socket::new(protocol, v6, options, Owner::Program, role))?;
        self.charge(id);
        if let Protocol::Raw(number) = protocol {
            self.enter_port(id, number.into());
        }
        Ok(id)
    }

    /// Closes a socket. A connection stays until its peer has got everything.
    pub fn close(&mut self, id: Id) {
        self.leave_port(id);
        match self.sockets[id].role {
            Role::Connection(_) => return self.close_connection(id),
            Role::Listener(_) => self.stop_listening(id),
            Role::Datagrams(_) => self.close_datagrams(id),
            Role::Idle => {}
        }
        self.remove(id);
    }

    /// Frees a socket that no table but the timers has any more.
    pub(crate) fn remove(&mut self, id: Id) {
        if let Some(socket) = self.sockets.slots[id.0 as usize].take() {
            self.timers.remove(&(socket.armed, id));
            self.memory.used -= socket.charged;
            self.sockets.free.push(id);
        }
    }

    /// Gives a socket its peer. For TCP, this fails with `InProgress`, and is to be called again for the result.
    pub fn connect(&mut self, id: Id, to: Endpoint) -> Result {
        match self.sockets[id].protocol {
            Protocol::Tcp => self.connect_stream(id, to),
            _ => self.connect_datagrams(id, to),
        }
    }

    /// Takes a socket's peer away, and resets its connection.
    pub fn disconnect(&mut self, id: Id) {
        if self.sockets[id].protocol == Protocol::Tcp {
            self.make_idle(id);
        }
        let socket = &mut self.sockets[id];
        (socket.remote, socket.listener_port, socket.local.ip) = (None, None, socket.chosen.ip);
        if socket.chosen.port == 0 && !matches!(socket.protocol, Protocol::Raw(_)) {
            self.leave_port(id);
            self.sockets[id].local.port = 0;
        }
    }

    /// Ends receiving, sending, or both.
    pub fn shutdown(&mut self, id: Id, receiving: bool, sending: bool) -> Result {
        self.report(id);
        let socket = &mut self.sockets[id];
        match &mut socket.role {
            Role::Idle => Err(Error::NotConnected),
            Role::Listener(_) => {
                if receiving {
                    self.disconnect(id);
                }
                Ok(())
            }
            Role::Connection(_) => self.shut_connection(id, receiving, sending),
            Role::Datagrams(datagrams) => {
                datagrams.read_closed |= receiving;
                datagrams.write_closed |= sending;
                socket.remote.map(drop).ok_or(Error::NotConnected)
            }
        }
    }

    /// What is possible now. If the socket is not writable, it is reported as changed when it is.
    pub fn readiness(&mut self, id: Id) -> Readiness {
        let socket = &mut self.sockets[id];
        let mut ready = match &mut socket.role {
            Role::Idle => Readiness { writable: true, closed: true, ..Readiness::default() },
            Role::Listener(listener) => Readiness { readable: !listener.ready.is_empty(), ..Readiness::default() },
            Role::Connection(connection) => connection.readiness(&socket.options, self.memory.is_short()),
            Role::Datagrams(datagrams) => {
                if !self.ip.has_room() {
                    self.blocked.insert(id);
                }
                Readiness { writable: self.ip.has_room(), ..datagrams.readiness() }
            }
        };
        ready.failed |= socket.error.is_some();
        ready
    }

    /// Takes the error that the next call would report.
    pub fn take_error(&mut self, id: Id) -> Option<Error> {
        self.sockets[id].error.take()
    }

    /// A socket's options.
    pub fn options(&self, id: Id) -> &Options {
        &self.sockets[id].options
    }

    /// Changes a socket's options.
    pub fn set_options<T>(&mut self, id: Id, change: impl FnOnce(&mut Options) -> T) -> T {
        let result = change(&mut self.sockets[id].options);
        self.apply_options(id);
        result
    }

    /// A socket's own address.
    pub fn local(&self, id: Id) -> Endpoint {
        let Socket { local, listener_port, .. } = self.sockets[id];
        Endpoint { port: listener_port.unwrap_or(local.port), ..local }
    }

    /// The address of a socket's peer, even if the connection is not complete or has ended.
    pub fn remote(&self, id: Id) -> Option<Endpoint> {
        self.sockets[id].remote
    }

    /// All numbers that sockets may have.
    pub fn ids(&self) -> impl Iterator<Item = Id> + use<> {
        (0..self.sockets.slots.len() as u32).map(Id)
    }

    /// Describes the socket with this number, if there is one.
    pub fn summary(&self, id: Id) -> Option<Summary> {
        let socket = self.sockets.slots.get(id.0 as usize)?.as_deref()?;
        let (state, unread, unacknowledged, metrics) = match &socket.role {
            Role::Idle => (State::Closed, 0, 0, None),
            Role::Listener(listener) => (State::Listen, listener.ready.len(), listener.backlog, None),
            Role::Connection(connection) => (
                connection.state,
                connection.unread(),
                connection.unacknowledged(),
                Some(connection.metrics(&socket.options, self.ip.now)),
            ),
            Role::Datagrams(datagrams) => {
                (socket.remote.map_or(State::Closed, |_| State::Established), datagrams.memory(), 0, None)
            }
        };
        let Socket { protocol, v6, local, remote, .. } = *socket;
        Some(Summary { protocol, v6, local, remote, state, unread, unacknowledged, user: socket.options.user, metrics })
    }
}
