//! Keeps a service's ports open while it is restarted or replaced.
//!
//! From the service's stop on, a *stand-in* takes the new connections in place of each of its listeners. The next listener
//! at that address inherits them. The service's own connections never reach a stand-in, or its health check and its
//! start-up scripts would take that for the server.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::listener::{Listener, MAX_BACKLOG};
use super::{Tuple, connection::State};
use crate::socket::{Owner, Role, Socket, covers};
use crate::{Device, Endpoint, Id, Options, Protocol, SECOND, Stack};

/// How long a stand-in waits for a successor. Then it resets its connections.
pub const MAX_HOLD_NS: u64 = 60 * SECOND;
/// A server may close its listeners this long before its end, or crash this long before the script that has started it.
const RECENT_NS: u64 = 10 * SECOND;
/// The most closed listeners that a service remembers.
const MAX_CLOSED: usize = 64;

/// What a stand-in copies of a listener.
#[derive(Clone)]
struct Pattern {
    local: Endpoint,
    v6: bool,
    is_exposed: bool,
    options: Options,
}

impl Pattern {
    /// `None`: the socket is no listener that clients could know.
    fn of(socket: &Socket) -> Option<Self> {
        let Socket { local, v6, is_exposed, options, role: Role::Listener(listener), .. } = socket else { return None };
        (!listener.is_stand_in && socket.chosen.port != 0 && options.service != 0).then(|| Pattern {
            local: *local,
            v6: *v6,
            is_exposed: *is_exposed,
            options: options.clone(),
        })
    }
}

/// The state of the sockets with one [number](Options::service).
#[derive(Default)]
pub(crate) struct Service {
    /// Whether its listeners are about to go, and so get no further connections.
    is_stopping: bool,
    /// When it has last accepted a connection.
    accepted_ns: Option<u64>,
    /// Its listeners that were closed, each with that time.
    closed: Vec<(u64, Pattern)>,
}

impl Socket {
    pub(crate) fn is_stand_in(&self) -> bool {
        matches!(&self.role, Role::Listener(listener) if listener.is_stand_in)
    }
}

impl Stack {
    /// A service is about to stop, or has just crashed. New connections to its ports wait from now on.
    pub fn hold_ports(&mut self, service: u32) {
        let (now, state) = (self.ip.now, self.services.entry(service).or_default());
        state.is_stopping = true;
        for (_, pattern) in core::mem::take(&mut state.closed).iter().filter(|(at, _)| now - at < RECENT_NS) {
            self.provide_stand_in(pattern);
        }
        self.listeners_of(service).into_iter().for_each(|id| self.relieve(id));
    }

    /// The last process of that service has ended. Its next listeners inherit the connections.
    pub fn await_successor(&mut self, service: u32) {
        self.services.remove(&service);
    }

    /// A service stays down. The connections that wait for it are reset.
    pub fn release_ports(&mut self, service: u32) {
        self.services.remove(&service);
        for id in self.listeners_of(service) {
            if self.sockets[id].is_stand_in() {
                self.close(id);
            }
        }
    }

    /// When a service has last accepted a connection.
    pub fn last_accepted_ns(&self, service: u32) -> Option<u64> {
        self.services.get(&service)?.accepted_ns
    }

    fn listeners_of(&self, service: u32) -> Vec<Id> {
        let is_meant = |socket: &Socket| socket.options.service == service && matches!(socket.role, Role::Listener(_));
        self.ports.all().filter(|&id| is_meant(&self.sockets[id])).collect()
    }

    /// `None`: there is no memory for one.
    fn provide_stand_in(&mut self, Pattern { local, v6, is_exposed, options }: &Pattern) -> Option<Id> {
        let is_it = |socket: &Socket| socket.is_stand_in() && socket.local == *local;
        if let Some(&known) = self.ports.at(Protocol::Tcp, local.port).iter().find(|&&id| is_it(&self.sockets[id])) {
            return Some(known);
        }
        let options = Options { defer_accept_s: 0, reuse_port: false, ..options.clone() };
        let role =
            Role::Listener(Box::new(Listener { backlog: MAX_BACKLOG, is_stand_in: true, ..Listener::default() }));
        let mut socket = Socket::new(Protocol::Tcp, *v6, options, Owner::Nobody, role);
        (socket.local, socket.chosen, socket.is_exposed) = (*local, *local, *is_exposed);
        socket.armed = self.ip.now + MAX_HOLD_NS;
        let id = self.sockets.insert(socket).ok()?;
        self.timers.insert((self.sockets[id].armed, id));
        self.enter_port(id, local.port);
        self.charge(id);
        Some(id)
    }

    /// Gives a listener a stand-in, with the connections that it has not accepted.
    fn relieve(&mut self, id: Id) {
        let Some(pattern) = Pattern::of(&self.sockets[id]) else { return };
        if let Some(stand_in) = self.provide_stand_in(&pattern) {
            self.hand_over(id, stand_in, |stack, child| {
                let (local, remote) = stack.sockets[child].ends();
                stack.service_of_peer(local, remote) != Some(pattern.options.service)
            });
        }
    }

    /// Moves those connections that nobody has accepted, and that are `wanted`, to another listener.
    fn hand_over(&mut self, from: Id, to: Id, wanted: impl Fn(&Stack, Id) -> bool) {
        let Role::Listener(old) = &self.sockets[from].role else { return };
        let moved = Vec::from_iter(old.ready.iter().chain(&old.half_open).copied().filter(|&id| wanted(self, id)));
        let Socket { v6, options, .. } = &self.sockets[to];
        let (v6, options) = (*v6, Options { defer_accept_s: 0, ..options.clone() });
        for &child in &moved {
            let socket = &mut self.sockets[child];
            (socket.owner, socket.v6, socket.options) = (Owner::Listener(to), v6, options.clone());
        }
        let Ok(old) = self.listener(from) else { return };
        let (ready, half_open) = (core::mem::take(&mut old.ready), core::mem::take(&mut old.half_open));
        for (child, is_ready) in
            ready.into_iter().map(|id| (id, true)).chain(half_open.into_iter().map(|id| (id, false)))
        {
            let owner = if self.sockets[child].owner == Owner::Listener(to) { to } else { from };
            match self.listener(owner) {
                Ok(listener) if is_ready => listener.ready.push_back(child),
                Ok(listener) => _ = listener.half_open.insert(child),
                Err(_) => {}
            }
        }
        if let Ok(new) = self.listener(to) {
            new.inherited += moved.len();
        }
    }

    /// A socket has begun to listen.
    pub(super) fn inherit(&mut self, id: Id) {
        let Socket { local, options: Options { service, v6_only, .. }, .. } = self.sockets[id];
        if self.services.get(&service).is_some_and(|state| state.is_stopping) {
            return self.relieve(id);
        }
        let all = self.ports.at(Protocol::Tcp, local.port).iter().copied();
        for stand_in in Vec::from_iter(all.filter(|&other| self.sockets[other].is_stand_in())) {
            self.hand_over(stand_in, id, |stack, child| {
                stack.reaches(&stack.sockets[id], stack.sockets[child].local.ip)
            });
            let old = &self.sockets[stand_in];
            let is_dual = old.local.ip.is_unspecified() && old.local.ip.is_ipv6() && !old.options.v6_only;
            if covers(local.ip, v6_only, old.local.ip) && !(is_dual && v6_only) {
                self.close(stand_in);
            }
        }
        self.report(id);
    }

    pub(super) fn note_accepted(&mut self, id: Id) {
        let service = self.sockets[id].options.service;
        if service != 0 {
            self.services.entry(service).or_default().accepted_ns = Some(self.ip.now);
        }
    }

    /// A listener is about to be closed. Its service may turn out to have crashed.
    pub(super) fn note_closed(&mut self, id: Id) {
        let Some(pattern) = Pattern::of(&self.sockets[id]) else { return };
        let closed = &mut self.services.entry(pattern.options.service).or_default().closed;
        closed.retain(|(_, known)| known.local != pattern.local);
        closed.drain(..closed.len().saturating_sub(MAX_CLOSED - 1));
        closed.push((self.ip.now, pattern));
    }

    /// The service of the other end of a connection, if that is in this machine.
    fn service_of_peer(&self, local: Endpoint, remote: Endpoint) -> Option<u32> {
        let peer = &self.sockets[*self.connections.get(&Tuple::new(remote, local))?];
        matches!(&peer.role, Role::Connection(it) if it.state != State::TimeWait).then_some(peer.options.service)
    }

    /// The stand-in that takes a new connection, in place of the `regular` listener if there is one.
    pub(super) fn stand_in_for(&self, regular: Option<Id>, to: Endpoint, from: Endpoint, device: Device) -> Option<Id> {
        let is_stopping =
            |id: Id| self.services.get(&self.sockets[id].options.service).is_some_and(|it| it.is_stopping);
        if regular.is_some_and(|id| !is_stopping(id)) {
            return None;
        }
        let own = self.service_of_peer(to, from);
        self.receivers(Protocol::Tcp, to, from, device)
            .find(|&id| self.sockets[id].is_stand_in() && Some(self.sockets[id].options.service) != own)
    }
}
