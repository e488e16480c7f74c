//! Connections between the members of a network of VMs, and what their router says about them.
//!
//! A member is silent while it fails over, or while this machine's own packets wait for a lost backup. Neither is known
//! in time for a short time-out. So an unanswered attempt counts only if the router has reported that it found no host of
//! the peer. No advice ends a connection, so a late or repeated one does no harm.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use super::Tuple;
use super::connection::Connection;
use crate::{Endpoint, Id, NEVER, SECOND, Stack};

/// An ICMP type for experiments (RFC 4727), which other stacks ignore.
pub(crate) const ADVICE: u8 = 253;
/// Longer silence counts even without a report, which the hosts of earlier releases do not send.
const LONGEST_PAUSE_NS: u64 = 600 * SECOND;
/// The first and the longest time between the probes of a check.
const CHECK_NS: [u64; 2] = [SECOND, 32 * SECOND];

/// A router's message to its member. Running guests depend on its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// This peer may have lost its connections, which are probed until it answers or resets them. The unspecified
    /// address stands for all members.
    Check(Ipv4Addr),
    /// A segment from the first port to the second one of this peer has found none of its hosts.
    Undelivered(Ipv4Addr, [u16; 2]),
}

impl Advice {
    /// The ICMP message, without its checksum.
    pub fn to_bytes(self) -> Vec<u8> {
        let (code, peer, [own, peers]) = match self {
            Advice::Check(peer) => (0, peer, [0; 2]),
            Advice::Undelivered(peer, ports) => (1, peer, ports),
        };
        [&[ADVICE, code, 0, 0][..], &peer.octets(), &own.to_be_bytes(), &peers.to_be_bytes()].concat()
    }

    fn parse(message: &[u8]) -> Option<Self> {
        let &[_, code, _, _, a, b, c, d, e, f, g, h] = message.first_chunk()?;
        let peer = Ipv4Addr::new(a, b, c, d);
        match code {
            0 => Some(Advice::Check(peer)),
            1 => Some(Advice::Undelivered(peer, [[e, f], [g, h]].map(u16::from_be_bytes))),
            _ => None,
        }
    }
}

/// A network of VMs.
#[derive(Clone, Copy, Debug)]
pub struct Members {
    /// The first of their addresses.
    pub network: Ipv4Addr,
    /// The length of their common prefix.
    pub prefix: u8,
    /// The source of [`Advice`]. No member may be able to send with it.
    pub router: Ipv4Addr,
}

impl Members {
    /// Whether this can be the address of a member.
    pub fn contain(&self, ip: IpAddr) -> bool {
        matches!(ip, IpAddr::V4(ip) if (ip.to_bits() ^ self.network.to_bits()).leading_zeros() >= self.prefix.into())
    }
}

/// What a connection knows of a peer that is a member.
#[derive(Default)]
pub(super) struct Member {
    /// The router has reported a segment since the last attempt.
    is_unreachable: bool,
    /// When the first unanswered attempt was made.
    silent_since: u64,
    /// When the next probe of a check is due, and the wait after it.
    check: Option<(u64, u64)>,
}

impl Connection {
    /// Called when an attempt has timed out. Returns whether the peer's silence is taken for a pause.
    pub(super) fn excuse(&mut self, now: u64) -> bool {
        let Some(member) = &mut self.member else { return false };
        let is_unreachable = core::mem::take(&mut member.is_unreachable);
        if self.unanswered == 0 {
            member.silent_since = now;
            return false;
        }
        !is_unreachable && now - member.silent_since < LONGEST_PAUSE_NS
    }

    pub(super) fn check_deadline(&self) -> u64 {
        self.member.as_ref().and_then(|member| member.check).map_or(NEVER, |(due, _)| due)
    }

    /// Sends the probe of a check, if one is due. It does not count as an attempt.
    pub(super) fn continue_check(&mut self, now: u64) {
        if let Some(Member { check: Some((due, wait)), .. }) = &mut self.member
            && *due <= now
        {
            (self.owed.probe, *due, *wait) = (true, now + *wait, (2 * *wait).min(CHECK_NS[1]));
        }
    }

    pub(super) fn end_check(&mut self) {
        self.member.iter_mut().for_each(|member| member.check = None);
    }
}

impl Stack {
    /// Makes this machine a member, before it has any connection.
    pub fn set_members(&mut self, members: Members) {
        self.members = Some(members);
    }

    pub(crate) fn receive_advice(&mut self, from: IpAddr, to: IpAddr, message: &[u8]) {
        let is_router = self.members.is_some_and(|members| from == members.router);
        match Advice::parse(message).filter(|_| is_router) {
            Some(Advice::Check(peer)) => {
                if peer.is_unspecified() {
                    self.after_move();
                }
                let is_meant =
                    |&id: &Id| peer.is_unspecified() || self.sockets[id].remote.is_some_and(|remote| remote.ip == peer);
                let meant: Vec<Id> = self.connections.values().copied().filter(is_meant).collect();
                meant.into_iter().for_each(|id| self.begin_check(id));
            }
            Some(Advice::Undelivered(peer, [own, port])) => {
                let tuple = Tuple::new(Endpoint { ip: to, port: own }, Endpoint { ip: peer.into(), port });
                let Some(&id) = self.connections.get(&tuple) else { return };
                self.parts(id).0.member.iter_mut().for_each(|member| member.is_unreachable = true);
            }
            None => {}
        }
    }

    fn begin_check(&mut self, id: Id) {
        let (connection, context) = self.parts(id);
        // A handshake is repeated anyway, and nothing waits for a peer whose stream has ended.
        let is_open = !connection.state.is_opening() && !connection.receiver.has_ended();
        if let Some(member) = connection.member.as_mut().filter(|_| is_open) {
            member.check = Some((context.now, CHECK_NS[0]));
            self.settle(id);
        }
    }
}
