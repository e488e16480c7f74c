//! Which socket has which port. Connections are found by both of their addresses, so they are here only if a program
//! has bound them.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::ops::RangeInclusive;

use crate::secret::Purpose;
use crate::socket::{Role, Socket, covers};
use crate::{Device, Endpoint, Error, Id, Protocol, Result, Stack};

/// The ports from which the stack chooses.
pub const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

#[derive(Default)]
pub(crate) struct Ports(BTreeMap<(Protocol, u16), Vec<Id>>);

impl Ports {
    /// The sockets at a port, the newest last.
    pub fn at(&self, protocol: Protocol, port: u16) -> &[Id] {
        self.0.get(&(protocol, port)).map_or(&[], Vec::as_slice)
    }

    /// The sockets at all ports.
    pub fn all(&self) -> impl Iterator<Item = Id> {
        self.0.values().flatten().copied()
    }
}

/// The ephemeral ports from a random one on, after a few of one parity. `connect` prefers even ports and `bind` odd
/// ones, so that they seldom meet. To exhaust a parity first would make each later search pass all its ports.
pub(crate) fn candidates(random: u64, odd: bool) -> impl Iterator<Item = u16> {
    const PREFERRED: u64 = 8;
    let count = EPHEMERAL_PORTS.len() as u64;
    let first = 2 * (random % (count / 2)) + u64::from(odd);
    let steps = (0..PREFERRED).map(|step| 2 * step).chain(0..count);
    steps.map(move |step| EPHEMERAL_PORTS.start() + ((first + step) % count) as u16)
}

/// Whether `new` may not have the address `ip` at the port of `old`.
fn conflicts(new: &Socket, ip: IpAddr, old: &Socket) -> bool {
    let (mine, theirs) = (&new.options, &old.options);
    let overlap = old.covers(ip) || covers(ip, mine.v6_only, old.local.ip);
    let apart = mine.device.zip(theirs.device).is_some_and(|(mine, theirs)| mine != theirs);
    let reused = mine.reuse_address && theirs.reuse_address && !matches!(old.role, Role::Listener(_));
    let shared = mine.reuse_port && theirs.reuse_port && mine.user == theirs.user;
    overlap && !apart && !reused && !shared && !old.is_stand_in()
}

impl Stack {
    /// Gives a socket its address. Port 0 stands for a free one.
    pub fn bind(&mut self, id: Id, at: Endpoint) -> Result {
        let socket = &self.sockets[id];
        if at.ip.is_ipv4() && socket.options.v6_only {
            return Err(Error::Invalid);
        }
        let own =
            at.ip.is_unspecified() || self.ip.is_own(at.ip) || at.ip.is_multicast() || self.ip.is_broadcast(at.ip);
        if !own && !socket.options.free_bind {
            return Err(Error::AddressNotAvailable);
        }
        if let Protocol::Raw(_) = socket.protocol {
            let socket = &mut self.sockets[id];
            (socket.local.ip, socket.chosen.ip) = (at.ip, at.ip);
            return Ok(());
        }
        if socket.local.port != 0 {
            return Err(Error::Invalid);
        }
        if at.port != 0 || !socket.options.bind_no_port {
            let port = if at.port == 0 { self.free_port(id)? } else { at.port };
            self.check_port(id, Endpoint { port, ..at })?;
            self.enter_port(id, port);
        }
        let socket = &mut self.sockets[id];
        (socket.local.ip, socket.chosen) = (at.ip, at);
        Ok(())
    }

    /// Gives a socket a port if it has none.
    pub(crate) fn ensure_port(&mut self, id: Id) -> Result {
        if !self.sockets[id].bound {
            let port = self.free_port(id)?;
            self.enter_port(id, port);
        }
        Ok(())
    }

    fn free_port(&mut self, id: Id) -> Result<u16> {
        let protocol = self.sockets[id].protocol;
        let mut ports = candidates(self.ip.secret.random(), true);
        ports.find(|&port| self.ports.at(protocol, port).is_empty()).ok_or(Error::AddressInUse)
    }

    /// Fails if another socket keeps this one from an address.
    pub(crate) fn check_port(&self, id: Id, at: Endpoint) -> Result {
        let socket = &self.sockets[id];
        let mut others = self.ports.at(socket.protocol, at.port).iter().filter(|&&other| other != id);
        if others.any(|&other| conflicts(socket, at.ip, &self.sockets[other])) {
            Err(Error::AddressInUse)
        } else {
            Ok(())
        }
    }

    pub(crate) fn enter_port(&mut self, id: Id, port: u16) {
        let socket = &mut self.sockets[id];
        (socket.local.port, socket.bound) = (port, true);
        let protocol = socket.protocol;
        self.ports.0.entry((protocol, port)).or_default().push(id);
        self.unmute(protocol, port);
    }

    pub(crate) fn leave_port(&mut self, id: Id) {
        let socket = &mut self.sockets[id];
        let key = (socket.protocol, socket.local.port);
        if core::mem::take(&mut socket.bound)
            && let Some(ids) = self.ports.0.get_mut(&key)
        {
            ids.retain(|&other| other != id);
            if ids.is_empty() {
                self.ports.0.remove(&key);
            }
        }
    }

    /// Whether a packet to `ip` is for the address of this socket.
    pub(crate) fn reaches(&self, socket: &Socket, ip: IpAddr) -> bool {
        socket.covers(ip) || self.ip.alias(ip) == Some(socket.local.ip)
    }

    /// The listeners or datagram sockets that accept a packet from `from` to `to`.
    pub(crate) fn receivers(
        &self,
        protocol: Protocol,
        to: Endpoint,
        from: Endpoint,
        device: Device,
    ) -> impl Iterator<Item = Id> + Clone {
        self.ports.at(protocol, to.port).iter().copied().filter(move |&id| {
            let socket = &self.sockets[id];
            let has_ports = matches!(protocol, Protocol::Tcp | Protocol::Udp);
            matches!(socket.role, Role::Listener(_) | Role::Datagrams(_))
                && self.reaches(socket, to.ip)
                && socket.remote.is_none_or(|peer| peer.ip == from.ip && (peer.port == from.port || !has_ports))
                && socket.options.device.is_none_or(|own| own == device)
        })
    }

    /// The one of them with the most specific address. Sockets that share a port get equal shares of the peers.
    pub(crate) fn receiver(&self, protocol: Protocol, to: Endpoint, from: Endpoint, device: Device) -> Option<Id> {
        let rank = |&id: &Id| {
            let socket = &self.sockets[id];
            (socket.remote.is_some(), !socket.local.ip.is_unspecified(), socket.options.device.is_some(), !socket.v6)
        };
        let all = self.receivers(protocol, to, from, device).filter(|&id| !self.sockets[id].is_stand_in());
        let best = all.clone().max_by_key(rank)?;
        if !self.sockets[best].options.reuse_port {
            return Some(best);
        }
        let mut equals = all.filter(|id| rank(id) == rank(&best));
        let share = self.ip.secret.hash(Purpose::Balance, from) as usize % equals.clone().count();
        equals.nth(share)
    }
}
