//! Tests addresses on the LAN, and a guest's ways to its devices, with one host. `commands/home` tests failovers.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Site;
use nix::sys::socket::{setsockopt, sockopt};
use support::offline::go_offline;
use support::{TIMEOUT, eventually};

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

/// Answers each line from the device with its value. `sizes` gives those of the datagrams before one of a single byte.
const EVALUATES: &str = "
from socket import *
servers = {}
def listen(port):
    servers[port] = socket(AF_INET6, SOCK_DGRAM)
    servers[port].bind(('', port))
def sizes(port):
    return list(iter(lambda: len(servers[port].recv(9999)), 1))
def frames():
    return open('/proc/net/dev').read().split('eth0:')[1].split()[1]
def echo(host):
    peer = create_connection((host, 7))
    peer.sendall(peer.makefile('rb').read())
    peer.close()
device = create_connection(('10.9.0.1', 7))
for line in device.makefile():
    device.send(f'{eval(line)}\\n'.encode())
";

/// Answers ARP for 10.9.0.50 with the Ethernet address 02:00:00:00:00:50, as an access point does that has seen it.
const REPEATS_ARP: &str = "
from socket import *
link = socket(AF_PACKET, SOCK_RAW)
link.bind(('guests', 0x806))
print(flush=True)
while frame := link.recv(99):
    if frame[21] == 1 and frame[38:42] == inet_aton('10.9.0.50'):
        header = frame[22:28] + link.getsockname()[4] + frame[12:21]
        link.send(header + bytes.fromhex('02 020000000050') + frame[38:42] + frame[22:32])
";

const DHCP_OPTIONS: &str =
    "--no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --dhcp-range=10.9.0.77,10.9.0.77";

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
            "address add 10.9.0.11/24 broadcast + dev eth0".into(),
            "route add default via 10.9.0.1".into(),
        ] {
            process::run(&format!("ip {words}")).unwrap();
        }
        Lan(site)
    }

    fn device<T: Send>(&self, what: impl FnOnce() -> T + Send) -> T {
        self.0.client().within(what).unwrap()
    }

    /// A guest that [`EVALUATES`], and the function that asks it.
    fn evaluator(&self, options: &str) -> (Process, impl Fn(&str) -> String + Sync + use<>) {
        let listener = self.device(|| TcpListener::bind("10.9.0.1:7")).unwrap();
        let (guest, stream) = (python(options, EVALUATES), accept(&listener));
        (guest, move |line: &str| {
            writeln!(&stream, "{line}").unwrap();
            BufReader::new(&stream).lines().next().expect(line).expect(line)
        })
    }
}

fn accept(listener: &TcpListener) -> TcpStream {
    listener.set_nonblocking(true).unwrap();
    let stream = eventually("the guest connects", || listener.accept().ok()).0;
    stream.set_read_timeout(Some(TIMEOUT)).and(stream.set_write_timeout(Some(TIMEOUT))).unwrap();
    stream
}

fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn python(options: &str, script: &str) -> Process {
    let words = ["run"].into_iter().chain(options.split(' ')).chain(["--", "/usr/bin/python3", "-c", script]);
    Process::lockstep("guest", None, words).unwrap()
}

fn replica(role: &str, arbiter: &Path, rest: &str) -> Process {
    let words = format!("{role} --name vm --host {role} --control 127.0.0.1:0 --arbiter {} {rest}", arbiter.display());
    Process::lockstep(role, None, words.split(' ')).unwrap()
}

fn tcp(address: &str) -> Result<String, ErrorKind> {
    let (mut stream, mut answer) = (TcpStream::connect(address).map_err(|error| error.kind())?, String::new());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    Ok(answer.trim().into())
}

/// The answer must come `from` this address.
fn udp(to: &str, from: &str) -> Result<String, ErrorKind> {
    let (socket, mut answer) = (UdpSocket::bind("10.9.0.1:0").unwrap(), [0; 64]);
    socket.set_read_timeout(Some(TIMEOUT)).and(socket.set_broadcast(true)).and(socket.connect(from)).unwrap();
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
    let _resolver = UdpSocket::bind("127.0.0.53:53").unwrap();
    for (address, why) in [
        ("10.9.0.1", "is in use by"),
        ("10.9.0.11", "is in use by this host"),
        ("10.9.0.50", "is in use by 02:00:00:00:00:50"),
        ("10.8.0.50", "no interface is in the subnet"),
        ("dhcp,parent=lo", "no Ethernet interface"),
        ("dhcp,parent=enp1s0", "here eth0. In Compose, write `x-lockstep.address`"),
        ("dhcp,parent=eth0.20", "`ip link add link eth0 name eth0.20 up type vlan id 20`"),
        ("10.9.0.52 -p 53:53/udp", "systemd-resolved; write 10.9.0.52:53:53/udp"),
    ] {
        failed(busybox(address, "true"), why);
    }
}

#[test]
fn a_router_that_repeats_the_guests_own_ethernet_address_is_no_conflict() {
    let lan = Lan::new();
    let start = || Command::new("/usr/bin/python3").args(["-c", REPEATS_ARP]).stdout(Stdio::piped()).spawn();
    let mut router = lan.device(start).unwrap();
    router.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let [own, other] = ["50", "51"].map(|last| {
        let words = format!("run --address 10.9.0.50,mac=02:00:00:00:00:{last} -- busybox true");
        Process::lockstep("guest", None, words.split(' ')).unwrap().output().unwrap()
    });
    router.kill().and_then(|()| router.wait()).unwrap();
    assert!(own.status.success(), "{own:?}");
    failed(other, "is in use by 02:00:00:00:00:50");
}

#[test]
fn each_datagram_arrives_once_and_unwanted_broadcasts_stay_out() {
    let lan = Lan::new();
    let (_guest, ask) = lan.evaluator("--address 10.9.0.50,mac=02:00:00:00:00:50 -p 443:443/udp");
    let (socket, index) =
        lan.device(|| (UdpSocket::bind("[::]:9").unwrap(), nix::net::if_::if_nametoindex("guests").unwrap()));
    socket.set_broadcast(true).and(socket.set_read_timeout(Some(TIMEOUT))).unwrap();
    let send = |size: usize, to: &str| _ = socket.send_to(&vec![0; size], to).unwrap();
    ask("listen(443)");
    for to in ["10.9.0.255:443", "224.0.0.1:443", &format!("[ff02::1%{index}]:443")] {
        lan.device(|| UdpSocket::bind(if to.starts_with('[') { "[::]:0" } else { "10.9.0.1:0" }))
            .and_then(|socket| socket.set_broadcast(true).and(socket.send_to(&[0; 20], to)))
            .unwrap();
    }
    // It takes the way of a second copy: through the host's port.
    send(1, "10.9.0.11:443");
    assert_eq!(ask("sizes(443)"), "[20, 20, 20]");

    setsockopt(&socket, sockopt::UdpGsoSegment, &1200).unwrap();
    for to in ["10.9.0.50:443", &format!("[fe80::ff:fe00:50%{index}]:443")] {
        [2500, 1].into_iter().for_each(|size| send(size, to));
        assert_eq!(ask("sizes(443)"), "[1200, 1200, 100]", "{to}");
    }

    send(20, "10.9.0.255:6666");
    let frames = || ask("frames()").parse::<u32>().unwrap();
    let before = frames();
    (0..200).for_each(|_| send(20, "10.9.0.255:6666"));
    assert!(frames() < before + 50);
    ask("listen(6666), servers[6666].sendto(b'?', ('::ffff:10.9.0.1', 9))");
    socket.recv(&mut [0]).unwrap();
    send(30, "10.9.0.255:6666");
    send(1, "10.9.0.50:6666");
    assert_eq!(ask("sizes(6666)"), "[30]");
}

#[test]
fn a_guest_shares_the_card_with_networkd_and_a_macvlan_container() {
    let (lan, container) = (Lan::new(), Site::new(0, 0).unwrap());
    let (_guest, ask) = lan.evaluator("--address 10.9.0.50");
    // Without containers, the card stays free for other uses.
    shell("ip link add br0 type bridge; ip link set eth0 master br0; ip link delete br0");
    let mut networkd = Command::new("unshare");
    networkd.args([
        "--mount",
        "sh",
        "-ec",
        "mount -t sysfs -o ro sysfs /sys; mount -t tmpfs tmpfs /run
        mount -t tmpfs tmpfs /etc/systemd; mkdir /run/systemd /etc/systemd/network; cd /etc/systemd/network
        printf '[Match]\nType=ether\n[Network]\nAddress=10.9.0.11/24\nAddress=10.9.0.12/24\n' >10-all.network
        exec /lib/systemd/systemd-networkd",
    ]);
    let _networkd = Process::start("networkd", networkd, None).unwrap();
    let holders = || shell("ip -brief address show to 10.9.0.12");
    eventually("networkd configures the card", || holders().contains("eth0").then_some(()));

    let container = container.client();
    shell(&format!(
        "ip -n {container} address flush dev guests; ip link add mv0 link eth0 netns {container} type macvlan mode bridge
         ip -n {container} address add 10.9.0.60/24 dev mv0; ip -n {container} link set mv0 up"
    ));
    let taken = Process::lockstep("other", None, "run --address 10.9.0.60 -- busybox true".split(' '));
    failed(taken.unwrap().output().unwrap(), "is in use by");
    let listen = || TcpListener::bind("0.0.0.0:7").unwrap();
    for (peer, listener) in
        [("10.9.0.60", container.within(listen).unwrap()), ("10.9.0.12", listen()), ("10.9.0.1", lan.device(listen))]
    {
        std::thread::scope(|scope| {
            scope.spawn(|| ask(&format!("echo('{peer}')")));
            let (mut stream, mut echo) = (accept(&listener), Vec::new());
            let bytes = Vec::from_iter((0..100_000u32).flat_map(u32::to_le_bytes));
            stream.write_all(&bytes).and(stream.shutdown(std::net::Shutdown::Write)).unwrap();
            stream.read_to_end(&mut echo).unwrap();
            assert!(echo == bytes, "{peer}");
        });
    }
    assert_eq!(holders().lines().count(), 1, "{}", holders());
}

#[test]
fn settings_of_a_pair_that_have_no_effect_are_named() {
    let (_lan, directory) = (Lan::new(), tempfile::tempdir().unwrap());
    let start = |role: &str, rest: &str| replica(role, directory.path(), rest);
    let primary = start("primary", "--memory 272 --release-on quorum --address 10.9.0.50 -- busybox sleep 600");
    let backup = start("backup", "--address 10.9.0.50/24,gw=10.9.0.2,mac=02:00:00:00:00:50");
    for (side, text) in [
        (&primary, "--release-on quorum has no effect without --log-quorum"),
        (&backup, "gw=10.9.0.2 in --address has no effect: the guest was booted with gw=10.9.0.1"),
        (&backup, "mac=02:00:00:00:00:50 in --address has no effect"),
    ] {
        side.hears(text, |line| line.contains(text).then_some(())).unwrap();
    }
    assert!(!backup.said().concat().contains("/24 in --address"));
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
    dhcp.args(DHCP_OPTIONS.split(' '));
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
fn a_program_waits_for_a_late_lease_and_a_conflict_is_named() {
    let lan = Lan::new();
    let words = "run --detached --address dhcp --all-ports --hostname hub -- busybox sh -c".split(' ');
    let guest = Process::lockstep("guest", None, words.chain(["nc -ll -p 7 -e echo $(hostname -i)"])).unwrap();
    let control = guest.control().unwrap();
    let fault = || {
        let status = process::lockstep(["status", "--json", &control]).output().unwrap().stdout;
        serde_json::from_slice::<serde_json::Value>(&status).unwrap()["address_fault"].take()
    };
    // The kernel serves this once the usual wait is over.
    assert!(process::lockstep(["exec", &control, "--", "busybox", "true"]).status().unwrap().success());
    assert_eq!(fault()["fault"], "no-lease");
    let mut dhcp = Command::new("/usr/sbin/dnsmasq");
    dhcp.args(DHCP_OPTIONS.split(' '));
    let _dhcp = Process::start("dnsmasq", dhcp, Some(&lan.0.client())).unwrap();
    eventually("it has a lease", || fault().is_null().then_some(()));
    assert_eq!(lan.device(|| eventually("it listens", || tcp("10.9.0.77:7").ok())), "10.9.0.77");

    process::run(&format!("ip -n {} address add 10.9.0.77/24 dev guests", lan.0.client())).unwrap();
    lan.device(|| UdpSocket::bind("10.9.0.77:0").unwrap().send_to(b"?", "10.9.0.99:9").unwrap());
    eventually("the conflict is named", || (fault()["address"] == "10.9.0.77").then_some(()));
}

#[test]
fn a_guest_can_be_the_dhcp_server() {
    let (lan, directory) = (Lan::new(), tempfile::tempdir().unwrap());
    let options = "--address 10.9.0.50 -p 10.9.0.50:67:67/udp";
    let server = format!("{options} -- /usr/sbin/dnsmasq -u root {DHCP_OPTIONS}");
    let (mut primary, backup) =
        (replica("primary", directory.path(), &server), replica("backup", directory.path(), options));
    let client = format!(
        "ip netns exec {} busybox udhcpc -i guests -fnq -T 1 -t {} -s /bin/true",
        lan.0.client(),
        TIMEOUT.as_secs()
    );
    // The guest boots only once it has a backup.
    process::run(&client).unwrap();
    primary.kill();
    let advice = backup.hears("its takeover", |line| line.contains("To protect it").then(|| line.to_owned())).unwrap();
    assert!(advice.contains(" --address 10.9.0.50"), "{advice}");
    process::run(&client).unwrap();
}

#[test]
fn keep_alive_through_the_gateway_finds_a_dead_peer() {
    let lan = Lan::new();
    let listener = lan.device(|| TcpListener::bind("10.9.0.1:7")).unwrap();
    let guest = python("--net user", KEEPS_ALIVE);
    let connection = accept(&listener);
    assert_eq!(BufReader::new(&connection).lines().next().unwrap().unwrap(), "alive");
    (&connection).write_all(b".").unwrap();
    guest.hears("waiting", |line| (line == "waiting").then_some(())).unwrap();
    process::run(&format!("ip -n {} link set client down", lan.0.switch())).unwrap();
    failed(guest.output().unwrap(), "TimeoutError");
}
