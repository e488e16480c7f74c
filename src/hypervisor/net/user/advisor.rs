//! Tells a member what has become of its neighbours. It does so with packets, which are logged like all others.

use std::net::Ipv4Addr;
use std::sync::Arc;

use lockstep_inet::Advice;
use lockstep_machine::machine::packets::Packets;
use lockstep_os::task;
use tokio::task::JoinSet;

use super::packet::{self, Ip, TCP};
use crate::net::port::Port;

/// The most batches that wait for a guest which takes no packets. It gets an answer to its next attempt instead.
const MOST_WAITING: usize = 64;

/// Never makes the router wait for the guest.
pub struct Advisor {
    port: Arc<Port>,
    guest: Ipv4Addr,
    sending: JoinSet<()>,
}

impl Advisor {
    pub fn new(port: Arc<Port>, guest: Ipv4Addr) -> Self {
        Advisor { port, guest, sending: JoinSet::new() }
    }

    /// Has the guest probe its connections to this neighbour, or with the unspecified address to all.
    pub fn check(&mut self, neighbour: Ipv4Addr) {
        let mut packets = Packets::new();
        packet::push_advice(&mut packets, self.guest, Advice::Check(neighbour));
        self.send(packets, usize::MAX);
    }

    /// Answers packets for a neighbour of which no host is heard. If its boot `has_ended`, connections are reset. One
    /// that is being opened may still reach the next boot.
    pub fn answer(&mut self, undelivered: &Packets, has_ended: bool) {
        let mut answers = Packets::new();
        for ip in undelivered.iter().filter_map(Ip::of).filter(|ip| ip.protocol == TCP && !ip.is_reset()) {
            let Some(flow) = ip.flow() else { continue };
            let advice = Advice::Undelivered(ip.to, [flow.guest_port, flow.remote.port()]);
            match ip.acknowledged().filter(|_| has_ended) {
                Some(next) => packet::push_reset(&mut answers, self.guest, flow, next),
                None => packet::push_advice(&mut answers, self.guest, advice),
            }
        }
        self.send(answers, MOST_WAITING);
    }

    fn send(&mut self, packets: Packets, most_waiting: usize) {
        while self.sending.try_join_next().is_some() {}
        if !packets.is_empty() && self.sending.len() < most_waiting {
            let port = self.port.clone();
            self.sending.spawn(task::any(async move { port.switch.send(&port, &packets, |_| true).await }));
        }
    }
}
