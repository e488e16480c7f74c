//! Tests the guest's server with unusual networks and clients: a link with a small MTU, a client that writes all
//! requests before it reads an answer, and connections that are reset at once.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::Barrier;

use lockstep_testbed::load::redis::{Connection, Reply};
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::{SERVER, Site, net_option};
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use support::net::{open, start};
use support::pair::Setup;
use support::{TIMEOUT, eventually};

/// A guest that serves Redis clients, and a client connection.
fn serving(site: &Site, card: &str) -> (Process, Connection) {
    let words = ["run", "--detached", "--memory", "512", "--net"].map(str::to_owned);
    let words = [&words[..], &[net_option() + card], &Setup::redis().boots()].concat();
    let guest = Process::lockstep("guest", Some(&site.host(0)), &words).unwrap();
    let client = eventually("the guest's server answers", || {
        let mut connection = open(SERVER, &site.client()).ok()?;
        (connection.ask(&["PING"]).ok()? == Reply::Simple("PONG".into())).then_some(connection)
    });
    (guest, client)
}

#[test]
fn long_answers_arrive_behind_a_link_with_short_packets() {
    let site = Site::new(2, 0).unwrap();
    let host = site.host(0);
    for device in ["guests", "tap0"] {
        run(&format!("ip -n {host} link set {device} mtu 1450")).unwrap();
    }
    // Without this option, packets larger than the MTU would pass the bridge unchanged and be segmented later.
    let (_guest, mut client) = serving(&site, ",offload=off");
    assert_eq!(client.ask(&["SETRANGE", "long", "99999", "x"]).expect("an answer"), Reply::Integer(100_000));
    let Reply::Bulk(Some(value)) = client.ask(&["GET", "long"]).expect("an answer") else { panic!("no value") };
    assert_eq!(value.len(), 100_000);
}

#[test]
fn a_client_writes_a_million_requests_before_it_reads() {
    const REQUESTS: usize = 1_000_000;
    let site = Site::new(2, 0).unwrap();
    let (_guest, client) = serving(&site, "");
    let mut stream = client.socket().expect("its socket");
    stream.set_write_timeout(Some(TIMEOUT)).expect("a socket takes a time-out");
    stream.write_all(&b"PING\r\n".repeat(REQUESTS)).expect("the server reads on");
    let mut answers = vec![0; REQUESTS * b"+PONG\r\n".len()];
    stream.read_exact(&mut answers).expect("all answers");
    assert!(answers.chunks(7).all(|answer| answer == b"+PONG\r\n"));
}

/// Connections that are closed before the server accepts them use no resources, however many there are.
#[test]
fn clients_that_reset_their_connections_at_once_leave_room_for_others() {
    let site = Site::new(2, 0).unwrap();
    let (_guest, _idle) = serving(&site, "");
    for _ in 0..1000 {
        let socket = open(SERVER, &site.client()).and_then(|client| client.socket()).expect("a connection");
        // With this option, closing the socket sends a reset.
        setsockopt(&socket, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 }).expect("a socket lingers");
    }
    let mut client = open(SERVER, &site.client()).expect("there is room");
    assert_eq!(client.ask(&["PING"]).expect("an answer"), Reply::Simple("PONG".into()));
}

/// A router advertisement of the network 2001:db8:9::/64 to all hosts on the link.
const ANNOUNCE: &str = "
import socket, struct
router = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
router.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
prefix = socket.inet_pton(socket.AF_INET6, '2001:db8:9::')
message = struct.pack('!BBHBBHII', 134, 0, 0, 64, 0, 1800, 0, 0)
message += struct.pack('!BBBBIII16s', 3, 4, 64, 0xc0, 86400, 14400, 0, prefix)
router.sendto(message, ('ff02::1', 0, 0, socket.if_nametoindex('guests')))
";

#[test]
fn a_server_is_reached_by_ipv6_where_a_router_announces_it() {
    let site = Site::new(2, 0).unwrap();
    let client = site.client();
    run(&format!("ip -n {client} address add 2001:db8:9::1/64 dev guests nodad")).unwrap();
    let (_guest, _idle) = serving(&site, "");
    // The guest's address, formed from the network and the card's MAC address.
    let server: SocketAddr = "[2001:db8:9::5054:ff:fe09:2]:6379".parse().expect("an address");
    let mut connection = eventually("the guest has the address", || {
        start(&client, &["/usr/bin/python3", "-c", ANNOUNCE]).succeeds().unwrap();
        open(server, &client).ok()
    });
    assert_eq!(connection.ask(&["SETRANGE", "long", "99999", "x"]).expect("an answer"), Reply::Integer(100_000));
    let Reply::Bulk(Some(value)) = connection.ask(&["GET", "long"]).expect("an answer") else { panic!("no value") };
    assert_eq!(value.len(), 100_000);
}

/// Simultaneous connections are all served, even if no other event follows.
#[test]
fn clients_that_connect_at_once_are_all_served() {
    let site = Site::new(2, 0).unwrap();
    let (_guest, _idle) = serving(&site, "");
    let namespace = site.client();
    for round in 0..30 {
        let together = Barrier::new(12);
        let ask = || {
            together.wait();
            open(SERVER, &namespace)?.ask(&["PING"])
        };
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..12).map(|_| scope.spawn(ask)).collect();
            for client in clients {
                let answer = client.join().expect("a client does not panic");
                assert_eq!(answer.expect("an answer"), Reply::Simple("PONG".into()), "round {round}");
            }
        });
    }
}
