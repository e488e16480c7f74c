//! Connections between VMs, of which one fails over or ends.

use std::net::Ipv4Addr;

use lockstep_inet::{Advice, Error, Id, Members, Options, Protocol};
use smoltcp::wire::checksum;

use crate::network::{CLIENT, MILLISECOND, Network, PORT, SECOND, SERVER, Wire, address, seal};

const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);

/// The client is a member, and has a connection with these options.
fn connected(choose: fn(&mut Options)) -> (Network, [Id; 2]) {
    let mut network = Network::new(0, Wire { delay_ns: MILLISECOND, offloads: true, ..Wire::default() });
    network.stacks[CLIENT].set_members(Members { network: Ipv4Addr::new(10, 0, 0, 0), prefix: 24, router: ROUTER });
    let listener = network.listen();
    let ends = network.connect(listener, false);
    network.stacks[CLIENT].set_options(ends[CLIENT], choose);
    (network, ends)
}

fn advise(network: &mut Network, from: Ipv4Addr, advice: Advice) {
    let mut icmp = advice.to_bytes();
    let sum = !checksum::data(&icmp);
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());
    let head = [2, 0, 0, 0, 0, CLIENT as u8, 2, 0, 0, 0, 0, 9, 8, 0, 0x45, 0, 0, 0, 0, 0, 0, 0, 64, 1, 0, 0];
    let mut frame = [&head[..], &from.octets(), &address(CLIENT).octets(), &icmp].concat();
    seal(&mut frame);
    network.stacks[CLIENT].receive(&frame, false);
}

/// The ways in which a client gives up soonest, and whether it has to send for that.
type Impatience = (fn(&mut Options), bool);
const IMPATIENT: [Impatience; 4] = [
    (|options| options.user_timeout_ms = 1000, true),
    (|options| options.user_timeout_ms = 1, true),
    (|it| (it.keep_alive, it.keep_idle_s, it.keep_interval_s, it.keep_count) = (true, 1, 1, 1), false),
    (|it| (it.keep_alive, it.keep_idle_s, it.keep_interval_s, it.user_timeout_ms) = (true, 1, 1, 1000), false),
];

fn with_silent_server((choose, sends): Impatience) -> (Network, Id) {
    let (mut network, [client, _]) = connected(choose);
    network.wire.loss = 1000;
    if sends {
        network.stacks[CLIENT].send(client, b"?", false).unwrap();
    }
    (network, client)
}

#[test]
fn a_pause_counts_against_no_time_out() {
    for impatience in IMPATIENT {
        let (mut network, client) = with_silent_server(impatience);
        network.run_for(20 * SECOND);
        network.wire.loss = 0;
        network.run_for(2 * SECOND);
        assert_eq!(network.stacks[CLIENT].take_error(client), None);
        assert_eq!(network.stacks[CLIENT].summary(client).unwrap().unacknowledged, 0);
    }
    let (mut network, _) = connected(|_| ());
    network.paused_until[SERVER] = network.now + 60 * SECOND;
    let (server, client) = (network.server(false), network.stacks[CLIENT].open(Protocol::Tcp, false).unwrap());
    network.stacks[CLIENT].set_options(client, |options| (options.syn_retries, options.user_timeout_ms) = (1, 1000));
    assert_eq!(network.stacks[CLIENT].connect(client, server), Err(Error::InProgress));
    network.run_for(61 * SECOND);
    assert_eq!(network.stacks[CLIENT].connect(client, server), Ok(()));
}

#[test]
fn silence_counts_if_the_router_finds_no_host_or_after_ten_minutes() {
    for (reporter, seconds) in [(ROUTER, 0..5), (address(SERVER), 600..610)] {
        for impatience in IMPATIENT {
            let (mut network, client) = with_silent_server(impatience);
            let ports = [network.stacks[CLIENT].local(client).port, PORT];
            let ns = network.run_until(|network| {
                advise(network, reporter, Advice::Undelivered(address(SERVER), ports));
                network.stacks[CLIENT].readiness(client).failed
            });
            assert!(seconds.contains(&(ns / SECOND)), "{ns} ns");
        }
    }
}

#[test]
fn a_peer_that_answers_and_never_reads_still_times_out() {
    let (mut network, [client, _]) = connected(|options| options.user_timeout_ms = 1000);
    let ns =
        network.run_until(|network| network.stacks[CLIENT].send(client, &[0; 9000], false) == Err(Error::TimedOut));
    assert!(ns < 5 * SECOND, "{ns} ns");
}

#[test]
fn a_check_ends_only_a_connection_that_its_peer_has_lost() {
    for peer in [address(SERVER), Ipv4Addr::UNSPECIFIED] {
        let (mut network, [client, server]) = connected(|options| options.user_timeout_ms = 1000);
        advise(&mut network, ROUTER, Advice::Check(peer));
        network.run_for(100 * SECOND);
        let frames = network.frames.len();
        network.run_for(100 * SECOND);
        assert_eq!(network.frames.len(), frames, "an answer ends the check");

        network.wire.loss = 1000;
        network.stacks[SERVER].disconnect(server);
        advise(&mut network, ROUTER, Advice::Check(peer));
        network.run_for(3600 * SECOND);
        assert_eq!(network.stacks[CLIENT].take_error(client), None, "silence resets nothing");
        network.wire.loss = 0;
        network.run_for(100 * SECOND);
        assert_eq!(network.stacks[CLIENT].take_error(client), Some(Error::Reset));
    }
}
