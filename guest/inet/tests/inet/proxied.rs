//! UDP clients behind a proxy. The client's stack is the proxy.

use std::net::SocketAddr;

use lockstep_inet::{Endpoint, Envelope, Error, Id, Protocol};

use crate::network::{CLIENT, Network, PORT, SECOND, SERVER, Wire, address};

fn endpoint(text: &str) -> Endpoint {
    let address: SocketAddr = text.parse().unwrap();
    Endpoint { ip: address.ip(), port: address.port() }
}

/// A server that trusts the proxy. It has no route to any client, so an answer that misses the proxy fails.
fn trusting() -> (Network, Id) {
    let mut network = Network::new(1, Wire::default());
    network.stacks[SERVER].trust_proxies(|ip| ip == address(CLIENT));
    let server = network.bind(Protocol::Udp);
    (network, server)
}

/// The proxy's socket for a client.
fn proxy_for(network: &mut Network, client: Endpoint) -> Id {
    let to = network.server(false);
    let stack = &mut network.stacks[CLIENT];
    let id = stack.open(Protocol::Udp, false).unwrap();
    stack.connect(id, to).unwrap();
    stack.set_origin(id, client);
    id
}

fn ask(network: &mut Network, proxy: Id, bytes: &[u8]) {
    network.stacks[CLIENT].send_datagram(proxy, bytes, &Envelope::default()).unwrap();
    network.run_for(1);
}

fn read(network: &mut Network, server: Id) -> (Endpoint, Vec<u8>) {
    let datagram = network.stacks[SERVER].receive_datagram(server, false).unwrap().unwrap();
    (datagram.from, datagram.bytes)
}

/// Answers a client. Returns whether the answer has arrived at this socket of the proxy.
fn answer(network: &mut Network, server: Id, to: Option<Endpoint>, proxy: Id) -> Result<bool, Error> {
    network.stacks[SERVER].send_datagram(server, b"answer", &Envelope { to, ..Envelope::default() })?;
    network.run_for(1);
    Ok(network.stacks[CLIENT].receive_datagram(proxy, false).is_ok_and(|got| got.unwrap().bytes == b"answer"))
}

#[test]
fn a_server_sees_the_client_and_answers_through_the_proxy() {
    for client in ["192.0.2.7:4711", "[2001:db8::7]:4711"].map(endpoint) {
        let (mut network, server) = trusting();
        let proxy = proxy_for(&mut network, client);
        for length in [0, 1, 1465, 1472, 65487] {
            ask(&mut network, proxy, &vec![7; length]);
            assert!(read(&mut network, server) == (client, vec![7; length]), "{length} bytes");
            assert_eq!(answer(&mut network, server, Some(client), proxy), Ok(true));
        }
        network.stacks[SERVER].connect(server, client).unwrap();
        assert_eq!(network.stacks[SERVER].remote(server), Some(client));
        ask(&mut network, proxy, b"again");
        assert_eq!(read(&mut network, server).0, client);
        assert_eq!(answer(&mut network, server, None, proxy), Ok(true));
    }
}

#[test]
fn a_server_sees_the_proxy_where_the_client_cannot_be_shown() {
    let posers = ["127.0.0.1:9", "[::1]:9", "10.0.0.2:9", "198.18.128.5:9", "0.0.0.0:9", "224.0.0.1:9", "192.0.2.7:0"];
    let others =
        [("192.0.2.7:9", 1, false, true), ("[2001:db8::7]:9", 1, true, false), ("192.0.2.7:9", 65507, true, true)];
    for (client, length, is_trusted, has_v6) in posers.map(|poser| (poser, 1, true, true)).into_iter().chain(others) {
        let mut network = Network::new(1, Wire::default());
        if is_trusted {
            network.stacks[SERVER].trust_proxies(|_| true);
        }
        let server = network.stacks[SERVER].open(Protocol::Udp, has_v6).unwrap();
        let any = network.stacks[SERVER].local(server);
        network.stacks[SERVER].bind(server, Endpoint { port: PORT, ..any }).unwrap();
        let proxy = proxy_for(&mut network, endpoint(client));
        ask(&mut network, proxy, &vec![7; length]);
        let substitute = network.stacks[CLIENT].local(proxy);
        assert!(read(&mut network, server) == (substitute, vec![7; length]), "{client}");
        assert_eq!(answer(&mut network, server, Some(substitute), proxy), Ok(true));
    }
}

#[test]
fn an_answer_takes_the_way_of_the_datagram_that_was_read_last() {
    let (mut network, server) = trusting();
    let (client, other) = (endpoint("192.0.2.7:4711"), endpoint("192.0.2.8:4711"));
    let proxies = [(); 2].map(|()| proxy_for(&mut network, client));
    proxies.into_iter().for_each(|proxy| ask(&mut network, proxy, b"both"));
    for proxy in proxies {
        read(&mut network, server);
        assert_eq!(answer(&mut network, server, Some(client), proxy), Ok(true));
    }

    // The proxy gives its port to another client, who must not get the first one's data.
    network.stacks[CLIENT].set_origin(proxies[1], other);
    ask(&mut network, proxies[1], b"other");
    read(&mut network, server);
    assert_eq!(answer(&mut network, server, Some(client), proxies[1]), Err(Error::NetworkUnreachable));

    network.stacks[CLIENT].close(proxies[1]);
    assert_eq!(answer(&mut network, server, Some(other), proxies[0]), Ok(false));
    assert_eq!(answer(&mut network, server, Some(other), proxies[0]), Err(Error::NetworkUnreachable));

    // A client that has used the proxy comes directly.
    let (direct, to) = (network.stacks[CLIENT].open(Protocol::Udp, false).unwrap(), network.server(false));
    network.stacks[CLIENT].connect(direct, to).unwrap();
    let client = network.stacks[CLIENT].local(direct);
    for socket in [proxy_for(&mut network, client), direct] {
        ask(&mut network, socket, b"either");
        assert_eq!(read(&mut network, server).0, client);
        assert_eq!(answer(&mut network, server, Some(client), socket), Ok(true));
    }
}

#[test]
fn a_client_is_forgotten_after_two_silent_minutes_or_for_newer_ones() {
    let (mut network, server) = trusting();
    let numbered = |port| Endpoint { port, ..endpoint("192.0.2.7:0") };
    let visit = |network: &mut Network, port| {
        let proxy = proxy_for(network, numbered(port));
        ask(network, proxy, b"hello");
        read(network, server);
        proxy
    };
    let [first, second, third] = [1, 2, 3].map(|port| visit(&mut network, port));
    assert_eq!(answer(&mut network, server, Some(numbered(1)), first), Ok(true));
    (4..=16385).for_each(|port| _ = visit(&mut network, port));
    assert_eq!(answer(&mut network, server, Some(numbered(2)), second), Err(Error::NetworkUnreachable));
    assert_eq!(answer(&mut network, server, Some(numbered(3)), third), Ok(true));

    for _ in 0..2 {
        network.run_for(119 * SECOND);
        assert_eq!(answer(&mut network, server, Some(numbered(1)), first), Ok(true));
    }
    assert_eq!(answer(&mut network, server, Some(numbered(3)), third), Err(Error::NetworkUnreachable));
}
