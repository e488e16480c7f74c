//! Passes the guest's pings on through the live host's [socket](EchoSocket), as a router with NAT does.
//!
//! All pings share that socket's identifier, so each request gets a new sequence number. Only the target's own reply
//! becomes a reply for the guest.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Once};

use lockstep_inet::lan::is_inner;
use lockstep_inet::{Endpoint, Envelope};
use nix::errno::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::GATEWAY;
use super::echo_socket::{Answer, EchoSocket, Outcome, Request};
use super::packet::{self, ECHO_REPLY, ECHO_REQUEST};
use super::peer::Socket;

/// The most requests that can still be answered. The oldest makes room for a new one.
const MOST: u16 = 16384;
/// The types of ICMP errors (RFC 792).
const UNREACHABLE: u8 = 3;
const TIME_EXCEEDED: u8 = 11;
const PARAMETER_PROBLEM: u8 = 12;
/// The codes of [`UNREACHABLE`].
const NO_NETWORK: u8 = 0;
const NO_HOST: u8 = 1;
const PROHIBITED: u8 = 13;
/// The hop limit of an answer that the gateway makes itself.
const HOP_LIMIT: u8 = 64;
/// Replies make the host's socket readable, and ICMP errors put it into a state of error.
const ANSWERS: Interest = Interest::READABLE.add(Interest::ERROR);

/// The host's socket, or why there is none.
pub type Shared = Arc<io::Result<AsyncFd<EchoSocket>>>;

/// Registers the socket with this thread's runtime.
pub fn share(socket: io::Result<EchoSocket>) -> Shared {
    // SAFETY: the socket owns its descriptor until it is dropped, and no other code can access it.
    let register = |socket| Ok(unsafe { AsyncFd::register_with_interest(socket, ANSWERS) }?);
    Arc::new(socket.and_then(register))
}

/// The IP header and the ICMP header of a request of the guest. An error quotes them.
#[derive(Clone, Copy)]
struct Headers([u8; 28]);

impl Headers {
    /// Splits a packet of the gateway's raw socket, which has no IP options, if it is an echo request.
    fn of(packet: &[u8]) -> Option<(Self, &[u8])> {
        let (headers, data) = packet.split_first_chunk::<28>()?;
        let is_request = headers[20..22] == [ECHO_REQUEST, 0] && packet::checksum(&[&packet[20..]]) == [0, 0];
        is_request.then_some((Headers(*headers), data))
    }

    fn class(&self) -> u8 {
        self.0[1]
    }

    fn hop_limit(&self) -> u8 {
        self.0[8]
    }

    fn source(&self) -> Ipv4Addr {
        Ipv4Addr::new(self.0[12], self.0[13], self.0[14], self.0[15])
    }

    fn destination(&self) -> Ipv4Addr {
        Ipv4Addr::new(self.0[16], self.0[17], self.0[18], self.0[19])
    }

    fn identifier_and_sequence(&self) -> &[u8] {
        &self.0[24..]
    }
}

struct Pings {
    /// A raw ICMP socket of the gateway's stack, which joins and splits fragments.
    guest: Socket,
    /// The newest requests with their targets, by the sequence number that they have outside. An answer removes none,
    /// because `ping` reports duplicates.
    sent: BTreeMap<u16, (Ipv4Addr, Headers)>,
    sequence: u16,
}

impl Pings {
    fn forward(&mut self, host: &Shared, headers: Headers, to: Ipv4Addr, data: &[u8]) {
        let socket = match &**host {
            Ok(socket) => socket.get_ref(),
            Err(error) => {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::warn!(%error, "the guest cannot ping: that needs root, or a group in net.ipv4.ping_group_range");
                });
                return self.reject(headers, UNREACHABLE, PROHIBITED);
            }
        };
        let Some(hop_limit @ 1..) = headers.hop_limit().checked_sub(1) else {
            return self.reject(headers, TIME_EXCEEDED, 0);
        };
        self.sequence = self.sequence.wrapping_add(1);
        self.sent.remove(&self.sequence.wrapping_sub(MOST));
        self.sent.insert(self.sequence, (to, headers));
        match socket.send(&Request { to, sequence: self.sequence, hop_limit, class: headers.class(), data }) {
            Err(Errno::ENETUNREACH) => self.reject(headers, UNREACHABLE, NO_NETWORK),
            Err(Errno::EHOSTUNREACH) => self.reject(headers, UNREACHABLE, NO_HOST),
            // A full buffer, the host's firewall or a broadcast address loses the request.
            Ok(()) | Err(_) => {}
        }
    }

    fn answer(&self, answer: Answer) {
        let Some(&(_, headers)) = self.sent.get(&answer.sequence).filter(|(to, _)| *to == answer.target) else {
            return;
        };
        let hop_limit = answer.hop_limit.map_or(HOP_LIMIT, |left| left.saturating_sub(1).max(1));
        self.deliver(headers, hop_limit, answer.outcome);
    }

    /// Answers a request with an error of the gateway itself.
    fn reject(&self, headers: Headers, kind: u8, code: u8) {
        self.deliver(headers, HOP_LIMIT, Outcome::Error { reporter: GATEWAY, kind, code, mtu: 0 });
    }

    fn deliver(&self, headers: Headers, hop_limit: u8, outcome: Outcome) {
        let (from, message) = match outcome {
            Outcome::Reply(data) => {
                (headers.destination(), packet::icmp(ECHO_REPLY, 0, &[headers.identifier_and_sequence(), &data]))
            }
            Outcome::Error { reporter, kind: kind @ (UNREACHABLE | TIME_EXCEEDED | PARAMETER_PROBLEM), code, mtu } => {
                // These addresses mean something else to the guest.
                let is_local = reporter.is_loopback() || is_inner(reporter.into());
                let message = packet::icmp(kind, code, &[&[0, 0], &mtu.to_be_bytes(), &headers.0]);
                (if is_local { GATEWAY } else { reporter }, message)
            }
            // A redirect is for the host.
            Outcome::Error { .. } => return,
        };
        let to = Some(Endpoint { ip: headers.source().into(), port: 0 });
        let envelope = Envelope { to, from: Some(from.into()), hop_limit: Some(hop_limit), ..Envelope::default() };
        // A full queue loses the answer.
        let _ = self.guest.with(|stack, id| stack.send_datagram(id, &message, &envelope));
    }
}

/// Relays pings until the guest has ended. `target` returns where a ping to an address goes; `None`: nowhere.
pub async fn relay(guest: Socket, host: Shared, target: impl Fn(Ipv4Addr) -> Option<Ipv4Addr>) {
    // The socket outlives this task, and may still get answers to the requests of an earlier one.
    #[allow(clippy::disallowed_methods, reason = "the guest never sees this number")]
    let sequence = getrandom::u64().unwrap_or_default() as u16;
    let (mut pings, mut buffer) = (Pings { guest, sent: BTreeMap::new(), sequence }, vec![0; 64 << 10]);
    loop {
        let answer = async {
            let Ok(socket) = &*host else { return std::future::pending().await };
            socket.async_io(ANSWERS, |socket| socket.receive(&mut buffer)).await
        };
        tokio::select! {
            packet = pings.guest.datagram() => {
                let Some(packet) = packet else { return };
                if let Some((headers, data)) = Headers::of(&packet)
                    && let Some(to) = target(headers.destination())
                {
                    pings.forward(&host, headers, to, data);
                }
            }
            answer = answer => match answer {
                Ok(answer) => answer.into_iter().for_each(|answer| pings.answer(answer)),
                // The runtime is shutting down.
                Err(_) => return,
            },
        }
        tokio::task::coop::consume_budget().await;
    }
}
