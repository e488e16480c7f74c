//! The packets for one neighbour: those that wait for a tunnel to its live host, and the newest that have left.
//!
//! Those are repeated when another host goes live, which spares the guest its retransmission timer. Only TCP is
//! repeated, because only TCP drops duplicates.
//!
//! Early packets go only to the writer that their stamp names. Any other host gets them when they are safe.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_machine::log::entry::WriterId;
use lockstep_machine::machine::packets::Packets;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::net::early::{Early, Stamp};
use crate::net::port::lock;
use crate::net::user::packet::{Ip, TCP};

/// The most bytes that wait. Further packets are dropped, as by a congested router.
const WAITING_BYTES: usize = 4 << 20;
/// The most bytes that are kept for a repetition.
const SENT_BYTES: usize = 512 << 10;
/// Older packets are not sent. This outlasts a failover; after a longer pause, a datagram would only surprise.
const LIFETIME: Duration = Duration::from_secs(3);

struct Batch {
    at: Instant,
    packets: Packets,
    stamp: Option<Stamp>,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<Batch>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, batch: Batch) {
        self.bytes += batch.packets.bytes().len();
        self.batches.push_back(batch);
    }

    fn pop_if(&mut self, is_due: impl FnOnce(&Batch) -> bool) -> Option<Batch> {
        self.batches.pop_front_if(|batch| is_due(batch)).inspect(|batch| self.bytes -= batch.packets.bytes().len())
    }

    /// Drops the oldest packets: those that have expired, and those beyond `most` bytes.
    fn trim(&mut self, now: Instant, most: usize) {
        while self.batches.front().is_some_and(|batch| batch.at + LIFETIME <= now || self.bytes > most) {
            self.pop_if(|_| true);
        }
    }
}

#[derive(Default)]
struct Queues {
    waiting: Queue,
    sent: Queue,
}

impl Queues {
    fn push(&mut self, now: Instant, packets: Packets, stamp: Option<Stamp>) {
        self.waiting.trim(now, usize::MAX);
        if self.waiting.bytes + packets.bytes().len() <= WAITING_BYTES {
            self.waiting.push(Batch { at: now, packets, stamp });
        }
    }

    fn next(&mut self, now: Instant, may_go: impl FnOnce(&Stamp) -> bool) -> Option<(Packets, Option<Stamp>)> {
        self.waiting.trim(now, usize::MAX);
        let Batch { at, packets, stamp } = self.waiting.pop_if(|batch| batch.stamp.as_ref().is_none_or(may_go))?;
        let mut segments = Packets::new();
        for packet in packets.iter().filter(|packet| Ip::of(packet).is_some_and(|ip| ip.protocol == TCP)) {
            segments.push(packet);
        }
        if !segments.is_empty() {
            self.sent.push(Batch { at, packets: segments, stamp });
        }
        self.sent.trim(now, SENT_BYTES);
        Some((packets, stamp))
    }

    fn repeat(&mut self) {
        let later = std::mem::replace(&mut self.waiting, std::mem::take(&mut self.sent));
        later.batches.into_iter().for_each(|batch| self.waiting.push(batch));
    }
}

pub struct Outbox {
    queues: Mutex<Queues>,
    has_packets: Notify,
    pub early: Arc<Early>,
}

impl Outbox {
    pub fn new(early: Arc<Early>) -> Self {
        Outbox { queues: Mutex::default(), has_packets: Notify::new(), early }
    }

    pub fn push(&self, packets: Packets, stamp: Option<Stamp>) {
        lock(&self.queues).push(Instant::now(), packets, stamp);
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

    /// Waits for packets for a host that has announced this `recipient`. Cancellation safe.
    pub async fn next(&self, recipient: Option<WriterId>) -> (Packets, Option<Stamp>) {
        let mut changes = self.early.watch_progress();
        loop {
            let (has_packets, progress) = (self.has_packets.notified(), *changes.borrow_and_update());
            let may_go = |stamp: &Stamp| Some(stamp.recipient) == recipient || progress.is_safe(stamp);
            if let Some((packets, stamp)) = lock(&self.queues).next(Instant::now(), may_go) {
                return (packets, stamp.filter(|stamp| !progress.is_safe(stamp)));
            }
            tokio::select! {
                () = has_packets => {}
                _ = changes.changed(), if !self.is_empty() => {}
            }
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
        std::iter::from_fn(|| queues.next(now, |_| true)).map(|(packets, _)| *packets.bytes().last().unwrap()).collect()
    }

    #[test]
    fn a_new_host_gets_the_newest_segments_again_and_no_datagram_twice() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        for (protocol, mark) in [(TCP, 1), (UDP, 2), (TCP, 3)] {
            queues.push(now, marked(protocol, mark, 100), None);
        }
        assert_eq!(marks(&mut queues, now), [1, 2, 3]);
        queues.push(now + LIFETIME / 2, marked(TCP, 4, 100), None);
        queues.repeat();
        assert_eq!(marks(&mut queues, now + LIFETIME / 2), [1, 3, 4]);
        queues.repeat();
        assert_eq!(marks(&mut queues, now + LIFETIME), [4]);
    }

    #[tokio::test]
    async fn another_writer_gets_early_packets_only_when_they_are_safe() {
        let [own, named, other] = [(1, 1), (2, 1), (2, 2)].map(|(log, generation)| WriterId { log, generation });
        let outbox = Outbox::new(Arc::default());
        outbox.early.set_writer(Some((own, 0)));
        let stamp = outbox.early.stamp(5, named);
        outbox.push(marked(TCP, 1, 100), stamp);
        assert_eq!(outbox.next(Some(named)).await.1, stamp);
        outbox.repeat();
        let mut next = std::pin::pin!(outbox.next(Some(other)));
        assert!(next.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending());
        outbox.early.set_durable(6);
        assert_eq!(next.await.1, None);
    }

    #[test]
    fn a_neighbour_that_takes_nothing_costs_little_memory() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        (0..=255).for_each(|mark| queues.push(now, marked(TCP, mark, 64 << 10), None));
        assert_eq!(marks(&mut queues, now), Vec::from_iter(0..64));
        queues.repeat();
        assert_eq!(marks(&mut queues, now), Vec::from_iter(56..64));
    }
}
