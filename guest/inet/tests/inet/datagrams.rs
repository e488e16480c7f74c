//! UDP and echo: fragments, path MTUs, errors and groups.

use std::net::IpAddr;

use lockstep_inet::{Device, Endpoint, Envelope, Error, Id, Protocol};

use crate::network::{CLIENT, MILLISECOND, Network, PORT, SECOND, SERVER, Wire};
use crate::seeds;

fn send(network: &mut Network, id: Id, to: Endpoint, bytes: &[u8]) -> Result<(), Error> {
    let sent = network.stacks[CLIENT].send_datagram(id, bytes, &Envelope { to: Some(to), ..Envelope::default() });
    network.run_for(SECOND / 10);
    sent
}

fn receive(network: &mut Network, side: usize, id: Id) -> Result<Vec<u8>, Error> {
    network.stacks[side].receive_datagram(id, false).map(|datagram| datagram.unwrap().bytes)
}

#[test]
fn fragments_are_put_together_in_any_order() {
    for seed in seeds(10) {
        let mut network =
            Network::new(seed, Wire { delay_ns: MILLISECOND, reordering: 500, duplication: 100, ..Wire::default() });
        let (server, client) = (network.bind(Protocol::Udp), network.stacks[CLIENT].open(Protocol::Udp, true).unwrap());
        for (v6, longest) in [(false, 65507), (true, 65527)] {
            let to = network.server(v6);
            for length in [0, 1452, 1453, 1472, 1473, 2 * 1480 - 8, longest] {
                let bytes: Vec<u8> = (0..length).map(|_| network.below(256) as u8).collect();
                send(&mut network, client, to, &bytes).unwrap();
                assert!(receive(&mut network, SERVER, server) == Ok(bytes.clone()), "{length} bytes");
                while let Ok(copy) = receive(&mut network, SERVER, server) {
                    assert!(copy == bytes);
                }
            }
            assert_eq!(send(&mut network, client, to, &vec![0; longest + 1]), Err(Error::TooLong));
        }
    }
}

#[test]
fn a_narrow_path_loses_one_datagram() {
    let mut network = Network::new(1, Wire { mtu: Some(1000), ..Wire::default() });
    let (server, client) = (network.bind(Protocol::Udp), network.stacks[CLIENT].open(Protocol::Udp, false).unwrap());
    let to = network.server(false);
    for expected in [Err(Error::WouldBlock), Ok(1400)] {
        send(&mut network, client, to, &[1; 1400]).unwrap();
        assert_eq!(receive(&mut network, SERVER, server).map(|bytes| bytes.len()), expected);
    }
}

#[test]
fn only_a_connected_socket_learns_that_a_port_is_closed() {
    for v6 in [false, true] {
        let mut network = Network::new(1, Wire::default());
        let (client, to) = (network.stacks[CLIENT].open(Protocol::Udp, v6).unwrap(), network.server(v6));
        for expected in [Error::WouldBlock, Error::Refused] {
            send(&mut network, client, to, b"?").unwrap();
            assert_eq!(receive(&mut network, CLIENT, client), Err(expected));
            network.stacks[CLIENT].connect(client, to).unwrap();
        }
    }
}

#[test]
fn echo_requests_are_answered() {
    for (v6, request, reply) in [(false, 8, 0), (true, 128, 129)] {
        let mut network = Network::new(1, Wire::default());
        let (client, to) = (network.stacks[CLIENT].open(Protocol::Echo, v6).unwrap(), network.server(v6));
        send(&mut network, client, to, &[&[request, 0, 0, 0, 0, 0, 0, 7][..], &[9; 3000]].concat()).unwrap();
        let answer = receive(&mut network, CLIENT, client).unwrap();
        assert_eq!((answer[0], answer[7], &answer[8..]), (reply, 7, &[9; 3000][..]));
    }
}

#[test]
fn a_group_reaches_its_members_while_they_are_members() {
    for group in ["239.1.2.3", "ff05::123"] {
        let ip: IpAddr = group.parse().unwrap();
        let mut network = Network::new(1, Wire::default());
        let (server, client) = (network.bind(Protocol::Udp), network.stacks[CLIENT].open(Protocol::Udp, true).unwrap());
        let reaches = |network: &mut Network| {
            send(network, client, Endpoint { ip, port: PORT }, b"all").unwrap();
            receive(network, SERVER, server).is_ok()
        };
        assert!(!reaches(&mut network));
        network.stacks[SERVER].join(server, ip, Device::Card).unwrap();
        assert!(reaches(&mut network));
        network.stacks[SERVER].leave(server, ip, Device::Card).unwrap();
        assert!(!reaches(&mut network));
    }
}
