//! Connections on bad networks, and on machines that stand still.

use std::net::Ipv4Addr;

use lockstep_inet::{Algorithm, Endpoint, Error, Id, Metrics, Protocol};
use lockstep_kernels::random::Random;

use crate::network::{CLIENT, MILLISECOND, Network, PORT, SECOND, SERVER, Wire};
use crate::seeds;
use crate::transfer::Transfer;

const LOCAL: Wire = Wire {
    delay_ns: MILLISECOND / 10,
    loss: 0,
    duplication: 0,
    reordering: 0,
    offloads: true,
    strips_options: false,
    mtu: None,
};

fn connected(seed: u64, wire: Wire) -> (Network, [Id; 2]) {
    let mut network = Network::new(seed, wire);
    let listener = network.listen();
    let ends = network.connect(listener, false);
    (network, ends)
}

fn metrics(network: &Network, ends: [Id; 2]) -> Metrics {
    network.stacks[SERVER].summary(ends[SERVER]).unwrap().metrics.unwrap()
}

/// A transfer in both directions, with troubles that the seed chooses. Returns all frames.
fn troubled_transfer(seed: u64) -> Vec<(usize, Vec<u8>)> {
    let mut random = Random::new(seed);
    let mut pick = |choices: &[u64]| choices[random.next_u64() as usize % choices.len()];
    let offloads = pick(&[0, 1]) == 1;
    let wire = Wire {
        delay_ns: pick(&[0, MILLISECOND / 10, 10 * MILLISECOND, 150 * MILLISECOND]),
        loss: pick(&[0, 10, 50, 150]),
        duplication: pick(&[0, 100]),
        reordering: pick(&[0, 20, 300]),
        offloads,
        strips_options: offloads && pick(&[0, 1]) == 1,
        mtu: [None, Some(576), Some(1400)][pick(&[0, 0, 1, 2]) as usize],
    };
    println!("{wire:?}");
    let mut network = Network::new(seed, wire);
    let listener = network.listen();
    let ends = network.connect(listener, pick(&[0, 0, 1]) == 1);
    for side in [CLIENT, SERVER] {
        network.stacks[side].set_options(ends[side], |options| {
            options.receive_buffer = [None, Some(1152), Some(20_000)][pick(&[0, 0, 1, 2]) as usize];
            options.send_buffer = [None, Some(4608)][pick(&[0, 0, 1]) as usize];
            options.algorithm = [Algorithm::Cubic, Algorithm::Reno][pick(&[0, 1]) as usize];
            options.unsent_low_water = pick(&[u32::MAX.into(), u32::MAX.into(), 1, 16384]) as u32;
            options.cork = pick(&[0, 0, 0, 1]) == 1;
            options.window_clamp = pick(&[u32::MAX.into(), u32::MAX.into(), 1152, 20_000]) as u32;
        });
    }
    let mut transfer = Transfer::new(ends, [(); 2].map(|()| pick(&[0, 1, 5000, 300_000]) as usize));
    network.run_until(|network| {
        match pick(&std::array::from_fn::<_, 200, _>(|index| index as u64)) {
            0 => network.paused_until[SERVER] = network.now + pick(&[1, 300, 5000]) * MILLISECOND,
            1 => network.stacks[SERVER].set_memory_scarce(pick(&[0, 1]) == 1),
            _ => {}
        }
        transfer.run(network)
    });
    network.stacks[SERVER].close(listener);
    [CLIENT, SERVER].into_iter().for_each(|side| network.stacks[side].close(ends[side]));
    network.run_for(1000 * SECOND);
    assert_eq!(network.stacks.each_ref().map(|stack| (stack.memory().0, stack.deadline())), [(0, None); 2]);
    network.frames
}

#[test]
fn streams_arrive_whole_and_leave_nothing_behind() {
    seeds(200).for_each(|seed| drop(troubled_transfer(seed)));
}

/// These have much loss, no SACK, and a window of two segments, so most losses end in a time-out.
#[test]
fn the_wait_for_a_repetition_does_not_count_as_a_round_trip() {
    for seed in [56_055_999_439_594, 56_055_999_442_944, 56_055_999_443_050] {
        troubled_transfer(seed);
    }
}

#[test]
fn the_same_inputs_give_the_same_frames() {
    seeds(5).for_each(|seed| assert!(troubled_transfer(seed) == troubled_transfer(seed)));
}

/// At 1 % loss, Reno's window is about 12 segments (Mathis et al.), and CUBIC's no smaller.
#[test]
fn losses_cost_no_more_than_congestion_control_demands() {
    const BYTES: usize = 8 << 20;
    let (mut network, ends) = connected(1, Wire { delay_ns: 10 * MILLISECOND, loss: 10, ..LOCAL });
    let round_trips = Transfer::new(ends, [0, BYTES]).finish(&mut network) / (20 * MILLISECOND);
    let (window, repeated) = (BYTES as u64 / 1448 / round_trips, metrics(&network, ends).repeated);
    assert!((10..25).contains(&window), "{window} segments a round trip");
    assert!(repeated < 100, "{repeated} segments were repeated, and about 58 lost");
}

#[test]
fn windows_grow_to_fill_a_long_path() {
    let (mut network, ends) = connected(1, Wire { delay_ns: 50 * MILLISECOND, ..LOCAL });
    let round_trips = Transfer::new(ends, [0, 16 << 20]).finish(&mut network) / (100 * MILLISECOND);
    assert!(round_trips < 20, "{round_trips} round trips");
    assert_eq!(metrics(&network, ends).repeated, 0);
}

/// After a failover, the guest finds that time has passed, and its timers fire before it sees what has come.
#[test]
fn a_pause_neither_ends_a_connection_nor_slows_it() {
    let (mut network, ends) = connected(1, Wire { delay_ns: 5 * MILLISECOND, ..LOCAL });
    network.stacks[SERVER].set_options(ends[SERVER], |options| {
        (options.keep_alive, options.keep_idle_s, options.keep_count, options.user_timeout_ms) = (true, 1, 1, 1000);
    });
    let mut transfer = Transfer::new(ends, [0, 4 << 20]);
    network.run_until(|network| transfer.run(network) || transfer.received[CLIENT] > 1 << 20);
    let before = metrics(&network, ends);
    network.paused_until[SERVER] = network.now + 3600 * SECOND;
    network.run_for(3600 * SECOND);
    assert!(transfer.finish(&mut network) < 100 * MILLISECOND);
    let after = metrics(&network, ends);
    assert!(after.window >= before.window && after.timeout_ns < 250 * MILLISECOND, "{before:?}\n{after:?}");
}

/// While the backup is silent, the host holds the guest's output, and then releases all of it.
#[test]
fn output_that_was_held_does_not_shrink_the_window() {
    let (mut network, ends) = connected(1, Wire { delay_ns: 5 * MILLISECOND, ..LOCAL });
    let mut transfer = Transfer::new(ends, [0, 4 << 20]);
    network.run_until(|network| transfer.run(network) || transfer.received[CLIENT] > 1 << 20);
    let before = metrics(&network, ends).window;
    network.paused_until[CLIENT] = network.now + 2 * SECOND;
    network.run_for(2 * SECOND - 1);
    assert!(metrics(&network, ends).backoff > 1);
    assert!(transfer.finish(&mut network) < 100 * MILLISECOND);
    assert!(metrics(&network, ends).window >= before);
}

#[test]
fn a_lost_answer_is_repeated_after_a_fifth_of_a_second() {
    let (mut network, ends) = connected(1, LOCAL);
    network.wire.loss = 1000;
    network.stacks[SERVER].send(ends[SERVER], b"answer", false).unwrap();
    network.flush();
    network.wire.loss = 0;
    assert_eq!(network.run_until(|network| network.stacks[CLIENT].readiness(ends[CLIENT]).readable) / MILLISECOND, 200);
}

/// The seconds until a socket fails, and its error.
fn failure(network: &mut Network, side: usize, id: Id) -> (u64, Option<Error>) {
    let ns = network.run_until(|network| network.stacks[side].readiness(id).failed);
    ((ns + MILLISECOND) / SECOND, network.stacks[side].take_error(id))
}

#[test]
fn waits_for_a_silent_peer_end_when_they_do_on_linux() {
    let silent = |prepare: fn(&mut Network, Id)| {
        let (mut network, ends) = connected(1, LOCAL);
        // Its neighbour still answers, as a router would.
        network.wire.loss = 999;
        network.wire.delay_ns = 0;
        prepare(&mut network, ends[SERVER]);
        network.stacks[CLIENT] = {
            let card = network.stacks[CLIENT].interface().unwrap().card;
            let mut deaf = lockstep_inet::Stack::new(Some(card), 0, &[0; 16]);
            deaf.configure(crate::network::address(CLIENT), 24, None);
            deaf
        };
        failure(&mut network, SERVER, ends[SERVER])
    };
    let send: fn(&mut Network, Id) = |network, id| assert_eq!(network.stacks[SERVER].send(id, b"?", false), Ok(1));
    assert_eq!(silent(send), (924, Some(Error::TimedOut)));
    let keep_alive: fn(&mut Network, Id) = |network, id| {
        network.stacks[SERVER].set_options(id, |options| (options.keep_alive, options.keep_idle_s) = (true, 10));
    };
    assert_eq!(silent(keep_alive), (10 + 9 * 75, Some(Error::TimedOut)));
    let impatient: fn(&mut Network, Id) = |network, id| {
        network.stacks[SERVER].set_options(id, |options| options.user_timeout_ms = 5000);
        network.stacks[SERVER].send(id, b"?", false).unwrap();
    };
    assert_eq!(silent(impatient), (5, Some(Error::TimedOut)));
}

#[test]
fn connect_reports_why_it_failed() {
    let mut network = Network::new(1, LOCAL);
    let refused = network.dial(network.server(false));
    let dead = network.dial(Endpoint { ip: Ipv4Addr::new(10, 0, 0, 99).into(), port: PORT });
    assert_eq!(failure(&mut network, CLIENT, refused), (0, Some(Error::Refused)));
    assert_eq!(failure(&mut network, CLIENT, dead), (3, Some(Error::HostUnreachable)));
    network.wire.loss = 999;
    let unanswered = network.dial(network.server(false));
    assert_eq!(failure(&mut network, CLIENT, unanswered), (127, Some(Error::TimedOut)));
}

#[test]
fn a_peer_that_answers_may_keep_its_window_closed_for_hours() {
    let (mut network, ends) = connected(1, LOCAL);
    let mut sent = 0;
    while let Ok(length) = network.stacks[SERVER].send(ends[SERVER], &[7; 10_000], false) {
        sent += length;
        network.run_for(MILLISECOND);
    }
    network.run_for(10_000 * SECOND);
    // The update of the window is lost too, so only a probe finds it.
    network.wire.loss = 1000;
    let mut read = |network: &mut Network| {
        sent -= network.stacks[CLIENT].read(ends[CLIENT], &mut vec![0; 1 << 20]).unwrap_or(0);
        sent == 0
    };
    read(&mut network);
    network.flush();
    network.wire.loss = 0;
    network.run_until(read);
}

#[test]
fn a_socket_can_connect_to_itself() {
    let mut network = Network::new(1, LOCAL);
    let (stack, own) = (&mut network.stacks[CLIENT], Endpoint { ip: Ipv4Addr::LOCALHOST.into(), port: PORT });
    let id = stack.open(Protocol::Tcp, false).unwrap();
    stack.bind(id, own).unwrap();
    assert_eq!(stack.connect(id, own), Err(Error::InProgress));
    while stack.loop_back() {}
    assert_eq!((stack.connect(id, own), stack.send(id, b"me", false)), (Ok(()), Ok(2)));
    while stack.loop_back() {}
    assert_eq!(stack.read(id, &mut [0; 9]), Ok(2));
}

#[test]
fn a_syn_names_the_client_of_a_proxy_and_loses_no_option() {
    for ip in [None, Some("192.0.2.7"), Some("2001:db8::7")] {
        let origin = ip.map(|ip| Endpoint { ip: ip.parse().unwrap(), port: 4711 });
        let mut network = Network::new(1, LOCAL);
        network.stacks[SERVER].trust_proxies(|_| true);
        let listener = network.listen();
        let client = network.dial(network.server(false));
        origin.into_iter().for_each(|origin| network.stacks[CLIENT].set_origin(client, origin));
        network.run_until(|network| network.stacks[SERVER].readiness(listener).readable);
        let server = network.stacks[SERVER].accept(listener).unwrap();
        assert_eq!([network.stacks[CLIENT].origin(client), network.stacks[SERVER].origin(server)], [None, origin]);
        let agreed = metrics(&network, [client, server]);
        assert!(agreed.sack && agreed.timestamps && agreed.scales.is_some());
    }
}

#[test]
fn a_clamp_limits_the_window() {
    let mut network = Network::new(0, LOCAL);
    let listener = network.listen();
    network.stacks[SERVER].set_options(listener, |options| options.window_clamp = 5000);
    let ends = network.connect(listener, false);
    let mut transfer = Transfer::new(ends, [300_000; 2]);
    network.run_until(|network| {
        // A FIN needs no room.
        assert!(network.stacks[CLIENT].summary(ends[CLIENT]).unwrap().metrics.unwrap().in_flight <= 5001);
        transfer.run(network)
    });
}
