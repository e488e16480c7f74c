//! The packets for one neighbour: those that wait for a tunnel to its live host, and the newest that have left.
//!
//! Those are repeated when another host goes live, which spares the guest its retransmission timer. Only TCP is
//! repeated, because only TCP drops duplicates.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use lockstep_machine::machine::packets::Packets;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::net::port::lock;
use crate::net::user::packet::{Ip, TCP};

/// The most bytes that wait. Further packets are dropped, as by a congested router.
const WAITING_BYTES: usize = 4 << 20;
/// The most bytes that are kept for a repetition.
const SENT_BYTES: usize = 512 << 10;
/// Older packets are not sent. This outlasts a failover; after a longer pause, a datagram would only surprise.
const LIFETIME: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Queue {
    batches: VecDeque<(Instant, Packets)>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, at: Instant, packets: Packets) {
        self.bytes += packets.bytes().len();
        self.batches.push_back((at, packets));
    }

    fn pop(&mut self) -> Option<(Instant, Packets)> {
        self.batches.pop_front().inspect(|(_, packets)| self.bytes -= packets.bytes().len())
    }

    /// Drops the oldest packets: those that have expired, and those beyond `most` bytes.
    fn trim(&mut self, now: Instant, most: usize) {
        while self.batches.front().is_some_and(|(at, _)| *at + LIFETIME <= now || self.bytes > most) {
            self.pop();
        }
    }
}

#[derive(Default)]
struct Queues {
    waiting: Queue,
    sent: Queue,
}

impl Queues {
    fn push(&mut self, now: Instant, packets: Packets) {
        self.waiting.trim(now, usize::MAX);
        if self.waiting.bytes + packets.bytes().len() <= WAITING_BYTES {
            self.waiting.push(now, packets);
        }
    }

    fn next(&mut self, now: Instant) -> Option<Packets> {
        self.waiting.trim(now, usize::MAX);
        let (at, packets) = self.waiting.pop()?;
        let mut segments = Packets::new();
        for packet in packets.iter().filter(|packet| Ip::of(packet).is_some_and(|ip| ip.protocol == TCP)) {
            segments.push(packet);
        }
        if !segments.is_empty() {
            self.sent.push(at, segments);
        }
        self.sent.trim(now, SENT_BYTES);
        Some(packets)
    }

    fn repeat(&mut self) {
        let later = std::mem::replace(&mut self.waiting, std::mem::take(&mut self.sent));
        later.batches.into_iter().for_each(|(at, packets)| self.waiting.push(at, packets));
    }
}

#[derive(Default)]
pub struct Outbox {
    queues: Mutex<Queues>,
    has_packets: Notify,
}

impl Outbox {
    pub fn push(&self, packets: Packets) {
        lock(&self.queues).push(Instant::now(), packets);
        self.has_packets.notify_waiters();
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.queues).waiting.batches.is_empty()
    }

    /// Another host is live, or another tunnel leads to it.
    pub fn repeat(&self) {
        lock(&self.queues).repeat();
        self.has_packets.notify_waiters();
    }

    /// Waits for packets. Cancellation safe.
    pub async fn next(&self) -> Packets {
        loop {
            let has_packets = self.has_packets.notified();
            if let Some(packets) = lock(&self.queues).next(Instant::now()) {
                return packets;
            }
            has_packets.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::user::packet::{self, Flow, IP_AT, UDP};

    /// A packet with this protocol, which has `mark` as its last byte.
    fn marked(protocol: u8, mark: u8, bytes: usize) -> Packets {
        let mut packets = Packets::new();
        let flow = Flow { remote: "198.18.128.1:1".parse().unwrap(), guest_port: 2 };
        packet::push_reset(&mut packets, "198.18.128.2".parse().unwrap(), flow, 0);
        let mut packet = packets.get(0).unwrap().to_vec();
        packet[IP_AT + 9] = protocol;
        packet.resize(bytes, mark);
        packets.clear();
        packets.push(&packet);
        packets
    }

    fn marks(queues: &mut Queues, now: Instant) -> Vec<u8> {
        std::iter::from_fn(|| queues.next(now)).map(|packets| *packets.bytes().last().unwrap()).collect()
    }

    #[test]
    fn a_new_host_gets_the_newest_segments_again_and_no_datagram_twice() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        for (protocol, mark) in [(TCP, 1), (UDP, 2), (TCP, 3)] {
            queues.push(now, marked(protocol, mark, 100));
        }
        assert_eq!(marks(&mut queues, now), [1, 2, 3]);
        queues.push(now + LIFETIME / 2, marked(TCP, 4, 100));
        queues.repeat();
        assert_eq!(marks(&mut queues, now + LIFETIME / 2), [1, 3, 4]);
        queues.repeat();
        assert_eq!(marks(&mut queues, now + LIFETIME), [4]);
    }

    #[test]
    fn a_neighbour_that_takes_nothing_costs_little_memory() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        (0..=255).for_each(|mark| queues.push(now, marked(TCP, mark, 64 << 10)));
        assert_eq!(marks(&mut queues, now), Vec::from_iter(0..64));
        queues.repeat();
        assert_eq!(marks(&mut queues, now), Vec::from_iter(56..64));
    }
}
