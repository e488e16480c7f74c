//! Connections that arrive while a service is replaced.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lockstep_inet::{Endpoint, Error, Id, MAX_HOLD_NS, Protocol, State};

use crate::network::{CLIENT, MILLISECOND, Network, PORT, SECOND, SERVER, Wire};

const WEB: u32 = 1;
const OTHER: u32 = 2;

fn network() -> Network {
    Network::new(1, Wire { delay_ns: MILLISECOND, ..Wire::default() })
}

fn open(network: &mut Network, service: u32, v6: bool) -> Id {
    let id = network.stacks[SERVER].open(Protocol::Tcp, v6).unwrap();
    network.stacks[SERVER].set_options(id, |options| options.service = service);
    id
}

fn listen(network: &mut Network, ip: IpAddr) -> Id {
    let id = open(network, WEB, ip.is_ipv6());
    network.stacks[SERVER].bind(id, Endpoint { ip, port: PORT }).unwrap();
    network.stacks[SERVER].listen(id, 2).unwrap();
    id
}

fn dial(network: &mut Network) -> Id {
    let id = network.dial(network.server(false));
    network.run_for(10 * MILLISECOND);
    id
}

fn is_open(network: &Network, side: usize, id: Id) -> bool {
    network.stacks[side].summary(id).unwrap().state == State::Established
}

#[test]
fn the_successor_gets_all_connections_with_their_data_in_order() {
    let mut network = network();
    let old = listen(&mut network, Ipv4Addr::UNSPECIFIED.into());
    let mut clients = vec![dial(&mut network)];
    network.stacks[SERVER].hold_ports(WEB);
    clients.push(dial(&mut network));
    assert_eq!(network.stacks[SERVER].accept(old), Err(Error::WouldBlock), "a server that stops gets no new client");
    network.stacks[SERVER].close(old);
    network.stacks[SERVER].await_successor(WEB);
    clients.extend((0..20).map(|_| dial(&mut network)));
    let new = listen(&mut network, Ipv6Addr::UNSPECIFIED.into());
    // The inherited connections do not fill its backlog.
    clients.push(dial(&mut network));
    for (number, &id) in (0..).zip(&clients) {
        network.stacks[CLIENT].send(id, &[number], false).unwrap();
    }
    network.run_for(10 * MILLISECOND);
    for number in 0..clients.len() as u8 {
        let (id, mut byte) = (network.stacks[SERVER].accept(new).unwrap(), [0]);
        assert_eq!((network.stacks[SERVER].read(id, &mut byte), byte), (Ok(1), [number]));
    }
    network.stacks[SERVER].close(new);
    let late = dial(&mut network);
    assert!(!is_open(&network, CLIENT, late), "a server that closes its port by itself refuses, as on Linux");
}

#[test]
fn clients_wait_after_a_crash_for_a_minute_or_until_the_service_is_stopped() {
    for is_stopped in [false, true] {
        let mut network = network();
        let old = listen(&mut network, Ipv4Addr::UNSPECIFIED.into());
        network.stacks[SERVER].close(old);
        network.stacks[SERVER].hold_ports(WEB);
        network.stacks[SERVER].await_successor(WEB);
        let client = dial(&mut network);
        network.run_for(MAX_HOLD_NS - SECOND);
        // A crash loop does not prolong the wait.
        network.stacks[SERVER].hold_ports(WEB);
        assert!(is_open(&network, CLIENT, client));
        if is_stopped {
            network.stacks[SERVER].release_ports(WEB);
        }
        network.run_for(if is_stopped { 10 * MILLISECOND } else { SECOND });
        let late = dial(&mut network);
        assert!(!is_open(&network, CLIENT, client) && !is_open(&network, CLIENT, late));
        assert_eq!(network.sockets(SERVER), 0);
    }
}

#[test]
fn a_neighbour_waits_but_the_service_itself_finds_its_port_closed() {
    let mut network = network();
    let old = listen(&mut network, Ipv4Addr::UNSPECIFIED.into());
    network.stacks[SERVER].hold_ports(WEB);
    let connects = |network: &mut Network, service| {
        let (id, to) = (open(network, service, false), Endpoint { ip: Ipv4Addr::LOCALHOST.into(), port: PORT });
        assert_eq!(network.stacks[SERVER].connect(id, to), Err(Error::InProgress));
        network.run_for(MILLISECOND);
        is_open(network, SERVER, id)
    };
    assert!(connects(&mut network, WEB) && network.stacks[SERVER].accept(old).is_ok(), "its stop may need its port");
    network.stacks[SERVER].close(old);
    network.stacks[SERVER].await_successor(WEB);
    assert_eq!([WEB, OTHER].map(|service| connects(&mut network, service)), [false, true]);
}

#[test]
fn a_listener_that_is_opened_during_the_stop_inherits_nothing() {
    let mut network = network();
    network.stacks[SERVER].hold_ports(WEB);
    let old = listen(&mut network, Ipv4Addr::UNSPECIFIED.into());
    let client = dial(&mut network);
    network.stacks[SERVER].close(old);
    network.stacks[SERVER].await_successor(WEB);
    let new = listen(&mut network, Ipv4Addr::UNSPECIFIED.into());
    assert!(network.stacks[SERVER].accept(new).is_ok() && is_open(&network, CLIENT, client));
}
