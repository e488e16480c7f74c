//! How a socket gets an address and a peer, and how it loses the peer.

use alloc::collections::VecDeque;
use alloc::rc::Rc;

use linux_raw_sys::net::SOCK_DGRAM;
use smoltcp::iface::SocketHandle;
use smoltcp::socket::tcp;
use smoltcp::wire::IpEndpoint;

use super::{NEVER, Socket, State, has_ended, this_process};
use crate::errno::{
    Answer, EADDRINUSE, EADDRNOTAVAIL, EAGAIN, ECONNREFUSED, ECONNRESET, EINPROGRESS, EINVAL, EISCONN, ENOTCONN,
    EOPNOTSUPP,
};
use crate::net::address::{
    self, ANY_V4, ANY_V6, Address, any, bound, free_name, free_number, free_port, from_endpoint, is_here,
};
use crate::net::{self};

impl Socket {
    /// `bind`
    pub fn bind(&self, address: Address) -> Answer<()> {
        if *self.local.borrow() != Address::None {
            return Err(EINVAL);
        }
        let address = match address {
            Address::Internet(ip, 0) => Address::Internet(ip, free_port(self.kind)),
            Address::None => free_name(self.kind),
            Address::Netlink(0) => free_number(self.kind),
            other => other,
        };
        let takes_v4 = |port| bound(self.kind, &Address::Internet(ANY_V4, port)).is_some();
        let taken = match address {
            Address::Internet(ANY_V6, port) if !self.is_for_v6_only() => takes_v4(port),
            Address::Internet(ip, _) if !ip.is_unspecified() && !is_here(ip) => return Err(EADDRNOTAVAIL),
            _ => false,
        };
        if taken || bound(self.kind, &address).is_some() {
            return Err(EADDRINUSE);
        }
        if let (Address::Internet(_, port), State::Datagrams(datagrams)) = (&address, &mut *self.state.borrow_mut()) {
            // Without a network, `localhost` still works.
            datagrams.handle = net::datagrams(*port).ok();
        }
        address::enter(self.kind, &address, self.this.clone());
        *self.local.borrow_mut() = address;
        self.watch();
        Ok(())
    }

    /// `listen`
    pub fn listen(&self, backlog: usize) -> Answer<()> {
        if self.kind == SOCK_DGRAM {
            return Err(EOPNOTSUPP);
        }
        if *self.local.borrow() == Address::None {
            if !self.is_internet() {
                return Err(EINVAL);
            }
            self.bind(Address::Internet(any(self.family), 0))?;
        }
        let mut state = self.state.borrow_mut();
        match &mut *state {
            State::Idle => *state = State::Listening { waiting: VecDeque::new(), backlog },
            State::Listening { backlog: old, .. } => *old = backlog,
            _ => return Err(EINVAL),
        }
        drop(state);
        self.peer.set(this_process());
        if let Some((port, families)) = self.port() {
            net::listen(port, families, backlog);
        }
        self.watch();
        Ok(())
    }

    /// `accept`
    pub fn accept(&self) -> Answer<Rc<Socket>> {
        self.seen.set(NEVER);
        let mut state = self.state.borrow_mut();
        let State::Listening { waiting, .. } = &mut *state else { return Err(EINVAL) };
        if let Some(socket) = waiting.pop_front() {
            return Ok(socket);
        }
        drop(state);
        let handle = self.port().and_then(|(port, families)| net::accept(port, families)).ok_or(EAGAIN)?;
        let socket = Self::with_state(self.family, self.kind, State::Stream(handle), Rc::default());
        socket.was_connected.set(true);
        *socket.options.borrow_mut() = self.options.borrow().clone();
        let (local, remote) = net::tcp(handle, |tcp| (tcp.local_endpoint(), tcp.remote_endpoint()));
        *socket.local.borrow_mut() = from_endpoint(local);
        *socket.remote.borrow_mut() = from_endpoint(remote);
        socket.watch();
        Ok(socket)
    }

    /// `connect`. After EINPROGRESS, the queue is woken when the connection is complete or has failed.
    pub fn connect(&self, address: Address) -> Answer<()> {
        if self.kind == SOCK_DGRAM {
            if let Address::Internet(ip, _) = address {
                if !is_here(ip) {
                    net::source(ip)?;
                }
                if *self.local.borrow() == Address::None {
                    self.bind(Address::Internet(any(self.family), 0))?;
                }
            }
            *self.remote.borrow_mut() = address;
            return Ok(());
        }
        match &*self.state.borrow() {
            State::Idle => {}
            State::Stream(handle) => return self.connected(*handle),
            _ => return Err(EISCONN),
        }
        let here = match &address {
            Address::Internet(ip, _) => is_here(*ip),
            _ => true,
        };
        if here {
            let listener = bound(self.kind, &address).ok_or(ECONNREFUSED)?;
            let mut state = listener.state.borrow_mut();
            let State::Listening { waiting, backlog, .. } = &mut *state else { return Err(ECONNREFUSED) };
            if waiting.len() > *backlog {
                return Err(EAGAIN);
            }
            let (mine, theirs) = Self::pair_on([self.family, listener.family], self.kind, self.queue.clone());
            if *self.local.borrow() == Address::None
                && let Address::Internet(ip, _) = address
            {
                *self.local.borrow_mut() = Address::Internet(ip, free_port(self.kind));
            }
            self.peer.set(listener.peer.get());
            *theirs.local.borrow_mut() = address.clone();
            *theirs.remote.borrow_mut() = self.local.borrow().clone();
            *self.remote.borrow_mut() = address;
            *self.state.borrow_mut() = mine.state.replace(State::Idle);
            waiting.push_back(theirs);
            drop(state);
            listener.queue.wake();
            return Ok(());
        }
        let Address::Internet(ip, port) = address else { return Err(ECONNREFUSED) };
        let own_port = match *self.local.borrow() {
            Address::Internet(_, port) => port,
            _ => free_port(self.kind),
        };
        let own = net::source(ip)?;
        let handle = net::connect(IpEndpoint::new(ip.into(), port), own_port)?;
        *self.state.borrow_mut() = State::Stream(handle);
        *self.remote.borrow_mut() = address;
        *self.local.borrow_mut() = Address::Internet(own, own_port);
        self.watch();
        Err(EINPROGRESS)
    }

    fn connected(&self, handle: SocketHandle) -> Answer<()> {
        match net::tcp(handle, |tcp| (tcp.state(), has_ended(tcp))) {
            (tcp::State::SynSent | tcp::State::SynReceived, _) => Err(EINPROGRESS),
            (tcp::State::Closed, false) => Err(if self.was_connected.get() { ECONNRESET } else { ECONNREFUSED }),
            _ => {
                self.was_connected.set(true);
                Ok(())
            }
        }
    }

    /// The result of a connection that was started.
    pub fn outcome(&self) -> Answer<()> {
        match *self.state.borrow() {
            State::Stream(handle) => self.connected(handle),
            _ => Ok(()),
        }
    }

    /// `SO_ERROR`: the error since the last call.
    pub fn take_error(&self) -> u32 {
        let failed = match &*self.state.borrow() {
            State::Local(local) if local.was_reset() => Some(ECONNRESET),
            _ => self.outcome().err().filter(|&error| error != EINPROGRESS),
        };
        failed.map_or(0, |error| error.0)
    }

    /// `shutdown`
    pub fn shutdown(&self, how: u64) -> Answer<()> {
        if how > 2 {
            return Err(EINVAL);
        }
        match &*self.state.borrow() {
            State::Stream(handle) if how > 0 => net::tcp(*handle, tcp::Socket::close),
            State::Local(local) => local.shutdown(how != 1, how != 0),
            State::Stream(_) => {}
            _ => return Err(ENOTCONN),
        }
        net::poll();
        Ok(())
    }
}
