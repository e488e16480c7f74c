//! ICMP for both versions of IP: echo, and errors about packets (RFC 792, RFC 4443).

use alloc::vec::Vec;

use crate::input::Arrival;
use crate::ip::Ip;
use crate::ip::packet::{self, Header, Packet, protocol};
use crate::lan::is_inner;
use crate::tcp::ADVICE;
use crate::{Endpoint, Error, MILLISECOND, Stack};

/// The types of an echo request and its reply.
pub(crate) fn echo_types(v4: bool) -> (u8, u8) {
    if v4 { (8, 0) } else { (128, 129) }
}

/// Why this machine cannot deliver a packet.
#[derive(Clone, Copy)]
pub(crate) enum Reason {
    Host,
    Protocol,
    Port,
}

/// An ICMP error about a packet of this machine.
#[derive(Clone, Copy)]
pub(crate) struct Notice<'a> {
    pub error: Error,
    /// Whether trying again is of no use.
    pub hard: bool,
    pub kind: u8,
    pub code: u8,
    /// The MTU of the path, if the error is `TooLong`.
    pub mtu: u32,
    pub reporter: core::net::IpAddr,
    /// The packet's source and destination, with ports if it is TCP or UDP.
    pub local: Endpoint,
    pub remote: Endpoint,
    /// At least the first 8 bytes after its IP header.
    pub quoted: &'a [u8],
}

/// The error for a type and code, and whether it is hard. Linux reads them in the same way.
fn meaning(v4: bool, kind: u8, code: u8) -> Option<(Error, bool)> {
    Some(match (v4, kind, code) {
        (true, 3, 0 | 11) | (false, 1, 0) => (Error::NetworkUnreachable, false),
        (true, 3, 6 | 9) => (Error::NetworkUnreachable, true),
        (true, 3, 1 | 5 | 12) | (true, 11, 0) | (false, 1, 2 | 3) | (false, 3, _) => (Error::HostUnreachable, false),
        (true, 3, 3) | (false, 1, 4) => (Error::Refused, true),
        (true, 3, 4) | (false, 2, _) => (Error::TooLong, true),
        (true, 3, 2) | (true, 12, _) | (false, 4, _) => (Error::Protocol, true),
        (true, 3, _) => (Error::HostUnreachable, true),
        (false, 1, _) => (Error::Denied, true),
        _ => return None,
    })
}

impl Ip {
    /// Sends an ICMP message, whose checksum is still missing.
    pub(crate) fn send_icmp(&mut self, header: Header, mut message: Vec<u8>) {
        header.fill_checksum(&mut message, 2);
        // Nobody could be told that there is no route.
        let _ = self.send(header, &message);
    }

    /// Tells the sender of a packet why it was not delivered.
    pub(crate) fn reject(&mut self, packet: &Packet, reason: Reason) {
        /// Strangers get one error a millisecond, after a burst of 50.
        const BURST_NS: u64 = 50 * MILLISECOND;
        let Header { from, to, .. } = packet.header;
        if !self.is_own(from) {
            if self.errors_until > self.now + BURST_NS {
                return;
            }
            self.errors_until = self.errors_until.max(self.now) + MILLISECOND;
        }
        let ([kind, code], most) = match (from.is_ipv4(), reason) {
            (true, Reason::Host) => ([3, 1], 520),
            (true, Reason::Protocol) => ([3, 2], 520),
            (true, Reason::Port) => ([3, 3], 520),
            (false, Reason::Host) => ([1, 3], 1184),
            (false, Reason::Protocol | Reason::Port) => ([1, 4], 1184),
        };
        let mut message = alloc::vec![kind, code, 0, 0, 0, 0, 0, 0];
        message.extend(packet.header.to_bytes(packet.payload.len()));
        message.extend(&packet.payload[..packet.payload.len().min(most)]);
        self.send_icmp(Header::icmp(if self.is_own(to) { to } else { from }, from), message);
    }
}

impl Stack {
    pub(crate) fn receive_icmp(&mut self, packet: &Packet, arrival: Arrival) {
        let (header, message) = (packet.header, packet.payload);
        let counters = &mut self.ip.statistics.of(header.to).icmp;
        let Some((&[kind, code, _, _, ref word @ ..], rest)) = message.split_first_chunk::<8>() else {
            counters.in_truncated += 1;
            return;
        };
        if !header.is_checksum_right(message) {
            counters.in_checksum_errors += 1;
            return;
        }
        *counters.received.entry(kind).or_default() += 1;
        let v4 = header.to.is_ipv4();
        let (request, reply) = echo_types(v4);
        if kind == request {
            // Answers to IPv4 broadcasts would multiply a stranger's traffic.
            let is_ignored = v4 && arrival.to_many || self.ip.stands_in_for(header.to);
            if let Some(route) = self.ip.route(header.from).ok().filter(|_| !is_ignored) {
                let from = if arrival.to_many { route.source } else { header.to };
                self.ip.send_icmp(Header::icmp(from, header.from), [&[reply, 0], &message[2..]].concat());
            }
        } else if kind == reply {
            self.receive_echo(packet, u16::from_be_bytes([word[0], word[1]]), arrival);
        } else if v4 && kind == ADVICE {
            self.receive_advice(header.from, header.to, message);
        } else if let Some((error, hard)) = meaning(v4, kind, code) {
            let Some((about, quoted)) = packet::parse_quoted(rest, v4) else { return };
            let is_forged = is_inner(about.from) && self.ip.crosses_lan(header.to, header.from);
            if arrival.to_many || !self.ip.is_own(about.from) || is_forged {
                return;
            }
            let port = |at: usize| u16::from_be_bytes([quoted[at], quoted[at + 1]]);
            let (local, remote) =
                (Endpoint { ip: about.from, port: port(0) }, Endpoint { ip: about.to, port: port(2) });
            let mtu = u32::from_be_bytes(*word) & if v4 { 0xffff } else { u32::MAX };
            let notice = Notice { error, hard, kind, code, mtu, reporter: header.from, local, remote, quoted };
            if about.protocol == protocol::TCP {
                self.notify_connection(&notice);
            }
            self.notify_datagrams(about.protocol, notice);
        } else if !v4 {
            self.ip.receive_discovery(&header, message);
        }
    }
}
