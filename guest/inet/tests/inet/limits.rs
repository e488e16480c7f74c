//! Many connections, and strangers who try to use up a server.

use lockstep_inet::{Error, State};

use crate::network::{CLIENT, MILLISECOND, Network, SECOND, SERVER, Wire, is_tcp_v4, seal};
use crate::transfer::Transfer;

fn wire() -> Wire {
    Wire { delay_ns: MILLISECOND, offloads: true, ..Wire::default() }
}

#[test]
fn idle_connections_take_little_memory_and_no_timer() {
    let mut network = Network::new(1, wire());
    let listener = network.listen();
    for _ in 0..1000 {
        let ends = network.connect(listener, false);
        for side in [CLIENT, SERVER] {
            network.stacks[side].send(ends[side], &[0; 5000], false).unwrap();
            network.run_for(2 * MILLISECOND);
            assert_eq!(network.stacks[1 - side].read(ends[1 - side], &mut [0; 5000]), Ok(5000));
        }
    }
    network.run_for(60 * SECOND);
    let each = network.stacks[SERVER].memory().0 / 1000;
    assert!(each < 1600, "{each} bytes for each");
    assert_eq!(network.stacks[SERVER].deadline(), None);
}

#[test]
fn half_open_connections_close_no_port_and_expire() {
    let mut network = Network::new(1, wire());
    let listener = network.listen();
    network.connect(listener, false);
    let mut syn = network.frames.iter().find(|(_, frame)| is_tcp_v4(frame)).unwrap().1.clone();
    for port in 1..=5000u16 {
        syn[29] = 100 + port as u8 % 100;
        syn[34..36].copy_from_slice(&port.to_be_bytes());
        seal(&mut syn);
        network.stacks[SERVER].receive(&syn, true);
    }
    assert_eq!(network.sockets(SERVER), 2 + 1024);
    let ends = network.connect(listener, false);
    let metrics = network.stacks[SERVER].summary(ends[SERVER]).unwrap().metrics.unwrap();
    assert_eq!((metrics.sack, metrics.timestamps, metrics.scales, metrics.segment), (true, true, Some((7, 7)), 1448));
    Transfer::new(ends, [100_000; 2]).finish(&mut network);
    network.run_for(64 * SECOND);
    assert_eq!(network.sockets(SERVER), 3);
}

#[test]
fn clients_beyond_the_backlog_wait_and_are_served() {
    let mut network = Network::new(1, wire());
    let listener = network.listen();
    network.stacks[SERVER].listen(listener, 10).unwrap();
    let clients: Vec<_> = (0..30).map(|_| network.dial(network.server(false))).collect();
    network.run_for(SECOND / 2);
    assert_eq!(network.stacks[SERVER].summary(listener).unwrap().unread, 11);
    let mut accepted = 0;
    network.run_until(|network| {
        accepted += std::iter::from_fn(|| network.stacks[SERVER].accept(listener).ok()).count();
        accepted == 30
    });
    assert!(clients.iter().all(|&id| network.stacks[CLIENT].summary(id).unwrap().state == State::Established));
}

#[test]
fn at_the_limit_of_memory_new_connections_are_refused_and_old_ones_go_on() {
    const LIMIT: usize = 1 << 20;
    let mut network = Network::with_memory(1, wire(), LIMIT);
    let listener = network.listen();
    let all: Vec<_> = (0..21).map(|_| network.connect(listener, false)).collect();
    // The server reads nothing from these clients.
    for _ in 0..10 {
        for ends in &all[1..] {
            let sent = network.stacks[CLIENT].send(ends[CLIENT], &[0; 100_000], false);
            assert!(matches!(sent, Ok(_) | Err(Error::WouldBlock)));
        }
        network.run_for(SECOND);
    }
    let used = network.stacks[SERVER].memory().0;
    assert!((LIMIT..LIMIT * 3 / 2).contains(&used), "{used} bytes");
    let late = network.dial(network.server(false));
    network.run_for(SECOND);
    assert_eq!(network.stacks[CLIENT].take_error(late), Some(Error::Refused));
    Transfer::new(all[0], [500_000; 2]).finish(&mut network);
    all[1..].iter().for_each(|ends| network.stacks[SERVER].close(ends[SERVER]));
    network.connect(listener, false);
}

#[test]
fn a_forged_reset_must_have_the_exact_number() {
    let mut network = Network::new(1, wire());
    let listener = network.listen();
    let ends = network.connect(listener, false);
    let mut reset = network.frames.iter().rfind(|(side, frame)| *side == CLIENT && is_tcp_v4(frame)).unwrap().1.clone();
    let seq = u32::from_be_bytes(reset[38..42].try_into().unwrap());
    reset[47] = 4;
    for (offset, error) in [(1, None), (u32::MAX, None), (1 << 31, None), (0, Some(Error::Reset))] {
        reset[38..42].copy_from_slice(&seq.wrapping_add(offset).to_be_bytes());
        network.stacks[SERVER].receive(&reset, true);
        assert_eq!(network.stacks[SERVER].take_error(ends[SERVER]), error);
    }
}

#[test]
fn only_the_newest_connections_stay_in_a_limited_time_wait() {
    let mut network = Network::new(1, wire());
    let listener = network.listen();
    network.stacks[CLIENT].limit_time_wait(10);
    for ended in 1..=30 {
        let ends = network.connect(listener, false);
        for side in [CLIENT, SERVER] {
            network.stacks[side].close(ends[side]);
            network.run_for(5 * MILLISECOND);
        }
        assert_eq!([CLIENT, SERVER].map(|side| network.sockets(side)), [ended.min(10), 1]);
    }
}

/// Otherwise each connection beyond 14,116 would try all even ports.
#[test]
fn the_search_for_a_port_does_not_exhaust_one_parity_first() {
    let mut network = Network::with_memory(1, wire(), 64 << 20);
    let takes_an_odd_port = |_| {
        let id = network.dial(network.server(false));
        network.stacks[CLIENT].summary(id).unwrap().local.port % 2 == 1
    };
    assert!((0..10_000).position(takes_an_odd_port).is_some_and(|first| first > 500));
}
