//! Tests addresses on the LAN, and a guest's ways to its devices, with one host. `commands/home` tests failovers.

use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Command;

use lockstep::testbed::process::{self, Process};
use lockstep::testbed::site::Site;
use support::offline::go_offline;
use support::{PATIENCE, eventually};

use crate::compose::services;
use crate::containers::failed;
use crate::pods::{define, project, says};

/// Tells each client the port that it has reached, and its address.
const SERVER: &str = "
import select, sys
from socket import *
servers = [create_server(('', port), family=AF_INET6, dualstack_ipv6=True) for port in (80, 81, 82)]
for port in 53, 54:
    servers.append(socket(AF_INET, SOCK_DGRAM))
    servers[-1].bind(('', port))
servers[3].setsockopt(IPPROTO_IP, IP_ADD_MEMBERSHIP, inet_aton('239.1.2.3') + bytes(4))
print('ready', file=sys.stderr)
while server := select.select(servers, [], [])[0][0]:
    client, peer = server.accept() if server.type == SOCK_STREAM else (server.dup(), server.recvfrom(9)[1])
    client.sendto(f'{client.getsockname()[1]} {peer[0].removeprefix(\"::ffff:\")}'.encode(), peer)
    client.close()
";

/// Its connection outlives twice the time in which unanswered probes would end it.
const KEEPS_ALIVE: &str = "
import select, sys
from socket import *
device = create_connection(('10.9.0.1', 7))
for option in TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT:
    device.setsockopt(IPPROTO_TCP, option, 3 if option == TCP_KEEPCNT else 1)
device.setsockopt(SOL_SOCKET, SO_KEEPALIVE, 1)
assert not select.select([device], [], [], 8)[0]
device.send(b'alive\\n')
device.recv(1)
print('waiting', file=sys.stderr)
device.recv(1)
";

/// A switch with this thread's network as the host 10.9.0.11, and a device at 10.9.0.1 and fe80::1.
struct Lan(Site);

impl Lan {
    fn new() -> Self {
        go_offline();
        let site = Site::new(0, 0).unwrap();
        let (switch, device) = (site.switch(), site.client());
        for words in [
            format!("link add eth0 up address 02:00:00:00:00:11 type veth peer name host netns {switch}"),
            format!("-n {switch} link set host up master guests"),
            format!("-n {device} address flush dev guests scope link"),
            format!("-n {device} address add fe80::1/64 dev guests nodad"),
            "address add 10.9.0.11/24 dev eth0".into(),
            "route add default via 10.9.0.1".into(),
        ] {
            process::run(&format!("ip {words}")).unwrap();
        }
        Lan(site)
    }

    fn device<T: Send>(&self, what: impl FnOnce() -> T + Send) -> T {
        self.0.client().within(what).unwrap()
    }
}

fn python(options: &str, script: &str) -> Process {
    let words = ["run"].into_iter().chain(options.split(' ')).chain(["--", "/usr/bin/python3", "-c", script]);
    Process::lockstep("guest", None, words).unwrap()
}

fn tcp(address: &str) -> Result<String, ErrorKind> {
    let (mut stream, mut answer) = (TcpStream::connect(address).map_err(|error| error.kind())?, String::new());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    Ok(answer.trim().into())
}

/// The answer must come `from` this address.
fn udp(to: &str, from: &str) -> Result<String, ErrorKind> {
    let (socket, mut answer) = (UdpSocket::bind("10.9.0.1:0").unwrap(), [0; 64]);
    socket.set_read_timeout(Some(PATIENCE)).and(socket.set_broadcast(true)).and(socket.connect(from)).unwrap();
    socket.send_to(b"?", to).unwrap();
    let length = socket.recv(&mut answer).map_err(|error| error.kind())?;
    Ok(String::from_utf8_lossy(&answer[..length]).into())
}

const CLOSED: Result<String, ErrorKind> = Err(ErrorKind::ConnectionRefused);

#[test]
fn only_the_published_ports_are_open_at_an_address() {
    let lan = Lan::new();
    let options = "--address 10.9.0.50,mac=02:00:00:00:00:50 -p 8080:80 -p 127.0.0.1:8081:81 -p 10.9.0.50:5300:53/udp \
                   -p 0.0.0.0:8082:80";
    let guest = python(options, SERVER);
    guest.hears("ready", |line| (line == "ready").then_some(())).unwrap();
    lan.device(|| {
        let ipv6 = format!("[fe80::ff:fe00:50%{}]", nix::net::if_::if_nametoindex("guests").unwrap());
        for (address, client) in [("10.9.0.50", "10.9.0.1"), (&ipv6, "fe80::")] {
            let answer = tcp(&format!("{address}:8080")).unwrap();
            assert!(answer.starts_with(&format!("80 {client}")), "{answer}");
            assert_eq!([80, 81, 82, 8081].map(|port| tcp(&format!("{address}:{port}"))), [CLOSED; 4]);
        }
        assert_eq!([tcp("10.9.0.50:8082"), tcp(&format!("{ipv6}:8082"))], [Ok("80 10.9.0.1".into()), CLOSED]);
        for address in ["10.9.0.50", "10.9.0.255", "239.1.2.3"] {
            assert_eq!(udp(&format!("{address}:5300"), "10.9.0.50:5300").unwrap(), "53 10.9.0.1");
        }
        assert_eq!(["10.9.0.50:53", "10.9.0.50:54", "10.9.0.11:5300"].map(|to| udp(to, to)), [CLOSED; 3]);
        assert!(tcp("10.9.0.11:8080").unwrap().starts_with("80 198.19."));
    });
    assert_eq!([tcp("10.9.0.50:8080"), tcp("10.9.0.50:82")], [Ok("80 10.9.0.11".into()), CLOSED]);
    assert!(tcp("127.0.0.1:8081").unwrap().starts_with("81 "));

    let busybox = |options: &str, command: &str| {
        let words = format!("run --address {options} -- busybox {command}");
        Process::lockstep("other", None, words.split(' ')).unwrap().output().unwrap()
    };
    assert_eq!(busybox("10.9.0.51", "nc 10.9.0.50 8080").stdout, b"80 10.9.0.51");
    for (address, why) in [
        ("10.9.0.1", "is in use by"),
        ("10.9.0.11", "is in use by this host"),
        ("10.9.0.50", "is in use by 02:00:00:00:00:50"),
        ("10.8.0.50", "no interface is in the subnet"),
        ("dhcp,parent=lo", "no Ethernet interface"),
    ] {
        failed(busybox(address, "true"), why);
    }
}

#[test]
fn a_copy_does_not_take_the_address_of_its_original() {
    let (_lan, directory) = (Lan::new(), tempfile::tempdir().unwrap());
    let start = |words: &str| Process::lockstep("lockstep", None, words.split(' ')).unwrap();
    let guest = start("run --detached --memory 272 --address 10.9.0.50 -p 7:7 -- busybox nc -ll -p 7 -e true");
    let (control, snapshot) = (guest.control().unwrap(), directory.path().join("snapshot").display().to_string());
    eventually("it answers", || tcp("10.9.0.50:7").ok());
    start(&format!("snapshot {control} {snapshot}")).succeeds().unwrap();
    for (address, why) in [("10.9.0.50", "is in use by"), ("10.9.0.51", "--address of its boot"), ("dhcp", "lease")] {
        failed(start(&format!("run --from {snapshot} --address {address}")).output().unwrap(), why);
    }
}

#[test]
fn a_network_that_filters_ethernet_addresses_is_named() {
    let lan = Lan::new();
    for words in ["link set dev host learning off flood off", "fdb replace 02:00:00:00:00:11 dev host master static"] {
        process::run(&format!("bridge -n {} {words}", lan.0.switch())).unwrap();
    }
    let guest = Process::lockstep("guest", None, "run --address 10.9.0.50 -- busybox true".split(' '));
    failed(guest.unwrap().output().unwrap(), "filters MAC addresses");
}

#[test]
fn host_mode_opens_all_ports_of_one_service() {
    let (project, lan) = (project(""), Lan::new());
    let user = &project.0;
    let mut dhcp = Command::new("/usr/sbin/dnsmasq");
    dhcp.args(["--no-daemon", "--conf-file=/dev/null", "--port=0", "--leasefile-ro", "--no-ping"]);
    dhcp.arg("--dhcp-range=10.9.0.77,10.9.0.77");
    let _dhcp = Process::start("dnsmasq", dhcp, Some(&lan.0.client())).unwrap();
    let hub = "hub: network_mode: host, command: nc -ll -p 80 -e echo hub, x-lockstep: {vm: hub}";
    let db = "db: command: nc -ll -p 81 -e echo db, x-lockstep: {vm: hub}";
    define(user, &[hub, db, "web: extra_hosts: ['outside:host-gateway']"]);
    let printed = user.gets("compose up -d").0;
    assert!(printed.contains("at 10.9.0.77, with all ports of `hub` open; the hosts' firewalls"), "{printed}");
    assert_eq!(services(user)[1]["Address"], "10.9.0.77");
    eventually("both listen", || (says(user, "web", "nc hub 80; nc db 81") == "hub db").then_some(()));
    assert_eq!(lan.device(|| ["10.9.0.77:80", "10.9.0.77:81"].map(tcp)), [Ok("hub".into()), CLOSED]);
    assert_eq!(says(user, "web", "nc 10.9.0.77 80"), "hub");
    assert_eq!(user.gets("compose up -d").0.matches("nothing changes").count(), 2);

    let [open, _private] = ["0.0.0.0:70", "127.0.0.1:71"].map(|address| TcpListener::bind(address).unwrap());
    assert_eq!(says(user, "web", "for port in 70 71; do nc outside $port -e true 2>/dev/null; echo $?; done"), "0 1");
    assert_eq!(open.accept().unwrap().1.ip().to_string(), "10.9.0.11");

    define(user, &[hub, db, "web: deploy: {replicas: 0}"]);
    assert!(user.gets("compose up -d").0.contains("shop-web: removed"));
}

#[test]
fn keep_alive_through_the_gateway_finds_a_dead_peer() {
    let lan = Lan::new();
    let listener = lan.device(|| TcpListener::bind("10.9.0.1:7")).unwrap();
    let guest = python("--net user", KEEPS_ALIVE);
    listener.set_nonblocking(true).unwrap();
    let connection = eventually("the guest connects", || listener.accept().ok()).0;
    assert_eq!(BufReader::new(&connection).lines().next().unwrap().unwrap(), "alive");
    std::io::Write::write_all(&mut &connection, b".").unwrap();
    guest.hears("waiting", |line| (line == "waiting").then_some(())).unwrap();
    process::run(&format!("ip -n {} link set client down", lan.0.switch())).unwrap();
    failed(guest.output().unwrap(), "TimeoutError");
}
