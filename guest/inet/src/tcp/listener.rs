//! Sockets that accept connections.

use alloc::boxed::Box;
use alloc::collections::{BTreeSet, VecDeque};

use super::connection::State;
use super::dispatch::Incoming;
use super::segment::Segment;
use super::{Tuple, cookie};
use crate::socket::{Owner, Role, Socket};
use crate::{Error, Id, Protocol, Result, SECOND, Stack};

/// The most connections that wait for `accept` at a listener.
pub const MAX_BACKLOG: usize = 65535;
/// The most half-open connections that a listener keeps. Others get cookies.
const MAX_HALF_OPEN: usize = 1024;

#[derive(Default)]
pub(crate) struct Listener {
    pub backlog: usize,
    /// Connections that wait for `accept`. As on Linux, there is room for one more than the backlog.
    pub ready: VecDeque<Id>,
    pub(super) half_open: BTreeSet<Id>,
    /// Whether it only keeps connections for a [successor](super::succession).
    pub(super) is_stand_in: bool,
    /// The connections that it has got from another listener. They leave its backlog free until the queue is empty.
    pub(super) inherited: usize,
    /// Until when one of its cookies may come back.
    pub(super) cookies_until: u64,
}

impl Listener {
    fn is_full(&self) -> bool {
        self.ready.len() > self.backlog + self.inherited
    }
}

impl Stack {
    pub(super) fn listener(&mut self, id: Id) -> Result<&mut Listener> {
        match &mut self.sockets[id].role {
            Role::Listener(listener) => Ok(listener),
            Role::Idle | Role::Connection(_) => Err(Error::Invalid),
            Role::Datagrams(_) => Err(Error::Unsupported),
        }
    }

    /// Accepts connections, or changes how many may wait.
    pub fn listen(&mut self, id: Id, backlog: usize) -> Result {
        if let Role::Idle = self.sockets[id].role {
            self.ensure_port(id)?;
            self.check_port(id, self.sockets[id].local)?;
            self.sockets[id].role = Role::Listener(Box::default());
            self.inherit(id);
        }
        self.listener(id).map(|listener| listener.backlog = backlog.min(MAX_BACKLOG))
    }

    /// Takes the connection that has waited longest.
    pub fn accept(&mut self, id: Id) -> Result<Id> {
        let listener = self.listener(id)?;
        let accepted = listener.ready.pop_front().ok_or(Error::WouldBlock)?;
        if listener.ready.is_empty() {
            listener.inherited = 0;
        }
        self.note_accepted(id);
        self.sockets[accepted].owner = Owner::Program;
        Ok(accepted)
    }

    /// Resets the connections that were not accepted.
    pub(crate) fn stop_listening(&mut self, id: Id) {
        self.note_closed(id);
        let Role::Listener(listener) = core::mem::replace(&mut self.sockets[id].role, Role::Idle) else { return };
        for child in listener.ready.into_iter().chain(listener.half_open) {
            self.sockets[child].owner = Owner::Nobody;
            self.abort(child);
        }
    }

    /// Takes a segment that belongs to no connection. Returns false if it is to be refused.
    pub(super) fn receive_new(&mut self, incoming: &Incoming) -> bool {
        let Incoming { local, remote, segment, device, .. } = *incoming;
        let (now, short, tuple) = (self.ip.now, self.memory.is_short(), Tuple::new(local, remote));
        let target = self.translate_incoming(Protocol::Tcp, local, remote);
        let Some(target) = target else { return false };
        let regular = self.receiver(Protocol::Tcp, target, remote, device);
        let Some(id) = self.stand_in_for(regular, target, remote, device).or(regular) else { return false };
        let Ok(listener) = self.listener(id) else { return false };
        // While the queue is full, the peer gets no answer and tries again.
        let full = listener.is_full();
        match (segment.syn, segment.ack) {
            (Some(_), None) if short => false,
            (Some(offer), None) if !full => {
                let stateless = listener.half_open.len() >= MAX_HALF_OPEN;
                if stateless {
                    listener.cookies_until = now + 2 * cookie::PERIOD_NS;
                }
                let first = stateless.then(|| cookie::make(&self.ip.secret, tuple, segment.seq, offer, now));
                let Some(child) = self.open_child(id, incoming, &segment, first) else { return true };
                if stateless {
                    let (connection, context) = self.parts(child);
                    let answer = connection.syn(context);
                    self.send_bare(local, remote, answer);
                    self.ip.statistics.tcp.syn_cookies_sent += 1;
                    self.end_connection(child);
                }
                self.settle(child);
                true
            }
            (None, Some(ack)) if now < listener.cookies_until => {
                let (seq, first) = (segment.seq.wrapping_sub(1), ack.wrapping_sub(1));
                let Some(offer) = cookie::check(&self.ip.secret, tuple, seq, first, now).filter(|_| !short) else {
                    // Data after a first segment that was lost or found the queue full. That one will be sent again.
                    return !short && !incoming.data.is_empty();
                };
                let syn = Segment { seq, syn: Some(offer), ..segment };
                if !full && let Some(child) = self.open_child(id, incoming, &syn, Some(first)) {
                    let (connection, context) = self.parts(child);
                    // The peer has this SYN already, with its window.
                    connection.syn(context);
                    connection.owed.syn = false;
                    self.feed(child, incoming);
                }
                true
            }
            (_, Some(_)) => false,
            (Some(_), None) => {
                self.ip.statistics.tcp.listen_overflows += 1;
                true
            }
            (None, None) => true,
        }
    }

    /// A half-open connection that has received this SYN. `first`: its own sequence number, if that is a cookie.
    fn open_child(&mut self, id: Id, incoming: &Incoming, syn: &Segment, first: Option<u32>) -> Option<Id> {
        let route = self.ip.route(incoming.remote.ip).ok()?;
        let Socket { v6, ref options, .. } = self.sockets[id];
        let mut socket = Socket::new(Protocol::Tcp, v6, options.clone(), Owner::Listener(id), Role::Idle);
        socket.local = incoming.local;
        socket.listener_port = Some(self.sockets[id].local.port).filter(|port| *port != incoming.local.port);
        if first.is_some() {
            socket.options.defer_accept_s = 0;
        }
        let child = self.sockets.insert(socket).ok()?;
        self.begin_connection(child, incoming.remote, &route, first);
        let (connection, context) = self.parts(child);
        connection.agree(syn.seq, syn.syn.unwrap_or_default(), syn.stamps, context.now);
        self.listener(id).ok()?.half_open.insert(child);
        Some(child)
    }

    /// Whether a half-open connection must ignore this segment, and stay half open.
    pub(super) fn holds_back(&mut self, child: Id, incoming: &Incoming) -> bool {
        let (Owner::Listener(id), segment) = (self.sockets[child].owner, incoming.segment) else { return false };
        let (connection, context) = self.parts(child);
        if connection.state != State::SynReceived || segment.reset || segment.syn.is_some() {
            return false;
        }
        // The peer answers each repeated SYN, and the last of them comes after 31 s.
        let deferred_until = connection.probed_ns + u64::from(context.options.defer_accept_s.min(30)) * SECOND;
        let deferred = incoming.data.is_empty() && !segment.fin && context.now < deferred_until;
        deferred || self.listener(id).is_ok_and(|listener| listener.is_full())
    }

    /// Follows the end of the handshake of a listener's connection.
    pub(super) fn end_handshake(&mut self, id: Id, child: Id, failed: bool) {
        let Ok(listener) = self.listener(id) else { return };
        if !listener.half_open.remove(&child) {
            return;
        }
        if failed {
            self.sockets[child].owner = Owner::Nobody;
        } else {
            listener.ready.push_back(child);
            self.ip.statistics.tcp.passive_opens += 1;
            self.report(id);
        }
    }
}
