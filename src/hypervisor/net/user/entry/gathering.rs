//! Lets the requests of clients that were answered together go to the guest together.
//!
//! Each message in a tunnel wakes the guest's host. The first request alone would also get a round of the output gate
//! for itself, behind which the others wait. A lone client waits for nothing.

use std::collections::BTreeSet;
use std::sync::Mutex;

use lockstep_machine::machine::packets::Packets;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_transport::timer::Timer;

use crate::net::port::lock;
use crate::net::received::Received;
use crate::net::user::packet::Ip;

/// How long after an answer its client's next request is waited for, ns.
const PATIENCE_NS: u64 = 400_000;
/// Many clients take longer, because one after the other gets its answer: so long for each, up to a limit.
const EACH_NS: u64 = 125_000;
const LONGEST_NS: u64 = 1_000_000;
/// So many bytes are worth a message.
const ENOUGH_BYTES: usize = 16 << 10;

/// The clients that may be about to send.
#[derive(Default)]
struct Awaited {
    count: usize,
    until_ns: u64,
}

/// The gathering of one tunnel.
#[derive(Default)]
pub(super) struct Gathering(Mutex<Awaited>);

impl Gathering {
    /// The guest's packets have arrived.
    pub fn answered(&self, packets: &Packets, now_ns: u64) {
        let flows = packets.iter().filter_map(Ip::of).filter(Ip::has_tcp_data).filter_map(|ip| ip.flow());
        let count = flows.collect::<BTreeSet<_>>().len();
        if count > 0 {
            let patience_ns = (count as u64 * EACH_NS).clamp(PATIENCE_NS, LONGEST_NS);
            *lock(&self.0) = Awaited { count, until_ns: now_ns + patience_ns };
        }
    }

    /// Notes packets for the guest. Returns until when they wait for more.
    fn waits_until(&self, packets: &Packets, now_ns: u64) -> Option<u64> {
        let mut awaited = lock(&self.0);
        awaited.count = awaited.count.saturating_sub(packets.len());
        Some(awaited.until_ns).filter(|until_ns| awaited.count > 0 && now_ns < *until_ns)
    }

    /// Returns `packets`, and those that `more` gives in time.
    pub async fn gather<F: Future<Output = Packets>>(
        &self,
        mut packets: Packets,
        more: impl Fn() -> F,
        timer: &mut Timer,
    ) -> Received {
        let (mut all, mut bytes, mut end_ns) = (Received::default(), 0, u64::MAX);
        loop {
            let until_ns = self.waits_until(&packets, boot_clock_ns());
            bytes += packets.bytes().len();
            all.append(&mut packets, |_| ());
            let Some(until_ns) = until_ns.filter(|_| bytes < ENOUGH_BYTES) else { return all };
            // Further answers do not prolong the wait.
            end_ns = end_ns.min(until_ns);
            tokio::select! {
                biased;
                next = more() => packets = next,
                () = timer.until(end_ns) => return all,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use super::*;
    use crate::net::user::packet::{self, Flow, IP_AT};
    use crate::net::user::{GATEWAY, GUEST};

    /// A segment with so many bytes of data for each of these clients.
    fn segments(clients: &[u16], bytes: u8) -> Packets {
        let mut all = Packets::new();
        for &guest_port in clients {
            let mut one = Packets::new();
            packet::push_reset(&mut one, GUEST, Flow { remote: SocketAddrV4::new(GATEWAY, 1), guest_port }, 0);
            let mut segment = one.get(0).unwrap().to_vec();
            segment[IP_AT + 3] += bytes;
            segment.resize(segment.len() + usize::from(bytes), 0);
            all.push(&segment);
        }
        all
    }

    #[test]
    fn a_request_waits_only_for_clients_that_were_just_answered_with_its_own() {
        let (gathering, request) = (Gathering::default(), segments(&[1], 9));
        gathering.answered(&segments(&[1, 2, 3], 9), 0);
        assert_eq!(
            [1, 2, 3].map(|now| gathering.waits_until(&request, now)),
            [Some(PATIENCE_NS), Some(PATIENCE_NS), None]
        );
        gathering.answered(&segments(&[1, 2, 3], 9), 0);
        assert_eq!(gathering.waits_until(&request, PATIENCE_NS), None);
        gathering.answered(&segments(&[1, 1, 1], 9), 0);
        gathering.answered(&segments(&[2, 3], 0), 0);
        assert_eq!(gathering.waits_until(&request, 1), None, "one client has got data");
    }

    #[test]
    fn many_clients_are_waited_for_longer() {
        let waits = [6, 20].map(|count| {
            let gathering = Gathering::default();
            gathering.answered(&segments(&Vec::from_iter(1..=count), 9), 0);
            gathering.waits_until(&segments(&[1], 9), 1)
        });
        assert_eq!(waits, [Some(6 * EACH_NS), Some(LONGEST_NS)]);
    }

    #[tokio::test]
    async fn a_request_leaves_although_the_others_never_come() {
        let gathering = Gathering::default();
        gathering.answered(&segments(&[1, 2, 3], 9), boot_clock_ns());
        let mut all = gathering.gather(segments(&[1], 9), std::future::pending, &mut Timer::default()).await;
        assert_eq!(all.take(Packets::MAX_COUNT), Some(segments(&[1], 9)));
    }
}
