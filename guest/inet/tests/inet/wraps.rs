//! Numbers that wrap around, and clocks that jump.

use lockstep_inet::{Envelope, Error, Id, Protocol};

use crate::network::{CLIENT, MILLISECOND, Network, SECOND, SERVER, Wire, is_tcp_v4};
use crate::seeds;
use crate::transfer::Transfer;

const DAY_MS: u64 = 86_400_000;
/// Offsets in a frame with IPv4 and TCP. That of the timestamp does not hold for a SYN.
const IDENTIFIER: usize = 18;
const SEQUENCE: usize = 38;
const STAMP: usize = 58;

fn connected_at(seed: u64, now: u64) -> (Network, [Id; 2]) {
    let mut network = Network::new(seed, Wire { delay_ns: MILLISECOND, offloads: true, ..Wire::default() });
    network.run_for(now);
    let listener = network.listen();
    let ends = network.connect(listener, false);
    (network, ends)
}

fn last_segment(network: &Network) -> &[u8] {
    &network.frames.iter().rfind(|(side, frame)| *side == CLIENT && is_tcp_v4(frame)).unwrap().1
}

/// A field of the client's last segment.
fn last(network: &Network, field: usize) -> u32 {
    u32::from_be_bytes(*last_segment(network)[field..].first_chunk().unwrap())
}

#[test]
fn streams_cross_the_wraps_of_sequence_numbers_and_timestamps() {
    for seed in seeds(4) {
        // Both begin with a secret plus the time.
        for (field, unit_ns, margin) in [(SEQUENCE, 64, 50_000), (STAMP, MILLISECOND, 5)] {
            let left = u32::MAX - margin - last(&connected_at(seed, 0).0, field);
            let (mut network, ends) = connected_at(seed, u64::from(left) * unit_ns);
            let first = last(&network, field);
            network.wire = Wire { loss: 50, duplication: 100, reordering: 300, ..network.wire };
            Transfer::new(ends, [200_000; 2]).finish(&mut network);
            assert!(last(&network, field) < first, "the field at {field} has not wrapped from {first}");
        }
    }
}

#[test]
fn a_connection_goes_on_after_the_clocks_jump_with_a_segment_in_flight() {
    for days in [1, 24, 25, 49, 50, 365, 3650] {
        let (mut network, ends) = connected_at(0, 0);
        network.stacks[CLIENT].send(ends[CLIENT], b"?", false).unwrap();
        network.flush();
        let before = last(&network, STAMP);
        network.now += days * DAY_MS * MILLISECOND;
        network.run_for(SECOND);
        assert_eq!(network.stacks[SERVER].read(ends[SERVER], &mut [0; 2]), Ok(1));
        assert!(Transfer::new(ends, [5000; 2]).finish(&mut network) < SECOND, "{days} days");
        assert!(last(&network, STAMP).wrapping_sub(before) < 1 << 31, "Linux would drop it after {days} days");
    }
}

/// What the server reads from a segment whose timestamp is `step_ms` ahead, and which arrives after `wait_ns`.
fn read_with_step(step_ms: i64, wait_ns: u64) -> Result<usize, Error> {
    let (mut network, ends) = connected_at(0, 0);
    network.wire.loss = 1000;
    network.stacks[CLIENT].send(ends[CLIENT], b"?", false).unwrap();
    network.flush();
    let mut frame = last_segment(&network).to_vec();
    frame[STAMP..][..4].copy_from_slice(&last(&network, STAMP).wrapping_add(step_ms as u32).to_be_bytes());
    network.run_for(wait_ns);
    network.stacks[SERVER].receive(&frame, true);
    network.stacks[SERVER].read(ends[SERVER], &mut [0; 2])
}

#[test]
fn a_peer_whose_clock_has_run_on_is_told_from_an_old_duplicate() {
    assert_eq!(read_with_step(25 * DAY_MS as i64, 0), Ok(1));
    assert_eq!(read_with_step(-1000, 0), Err(Error::WouldBlock));
    assert_eq!(read_with_step(-1000, 120 * SECOND), Ok(1), "no duplicate lives so long");
}

#[test]
fn fragments_cross_the_wrap_of_their_identifiers() {
    let mut network = Network::new(0, Wire::default());
    let (server, client) = (network.bind(Protocol::Udp), network.stacks[CLIENT].open(Protocol::Udp, false).unwrap());
    let envelope = Envelope { to: Some(network.server(false)), ..Envelope::default() };
    let mut exchange = |bytes: &[u8]| {
        network.frames.clear();
        network.stacks[CLIENT].send_datagram(client, bytes, &envelope).unwrap();
        network.run_for(1);
        assert!(network.stacks[SERVER].receive_datagram(server, false).unwrap().unwrap().bytes == bytes);
        u16::from_be_bytes(*network.frames.last().unwrap().1[IDENTIFIER..].first_chunk().unwrap())
    };
    for _ in exchange(&[0; 2000])..u16::MAX - 1 {
        exchange(&[]);
    }
    assert_eq!([1, 2, 3].map(|byte| exchange(&[byte; 2000])), [u16::MAX, 0, 1]);
}
