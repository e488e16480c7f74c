//! Tests published ports, outgoing connections, pings, `lockstep forward` and routed addresses: on one host, in a pair and
//! in a cluster. Every server and client is in a namespace of the test.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::OnceLock;

use lockstep_testbed::agents::Agents;
use lockstep_testbed::load::redis::{Connection, Reply};
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::{CLIENT, Machine, NAMES, Namespace, Site, Visit, arbiter_address, guests_address};
use lockstep_testbed::{TIMEOUT, process};
use nix::sys::signal::Signal;
use support::linux::{image_with_pings, redis_image};
use support::net::crowd::Crowd;
use support::pair::{Pair, Setup, lost};
use support::{Random, count_from, eventually, seed};

/// A guest that runs `servers/ports.py`.
fn servers() -> Setup {
    static IMAGE: OnceLock<String> = OnceLock::new();
    let (python, source) = ("/usr/bin/python3", format!("{}/tests/pairs/servers/ports.py", env!("CARGO_MANIFEST_DIR")));
    Setup::program(IMAGE.get_or_init(|| image_with_pings(python, &source)).clone(), vec![python.into(), source])
}

fn on_host(host: usize, port: u16) -> SocketAddr {
    SocketAddr::new(guests_address(host).parse().unwrap(), port)
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn udp(address: (&str, u16)) -> UdpSocket {
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// A connection to the guest's server that evaluates Python.
struct Orders(BufReader<TcpStream>);

impl Orders {
    /// Waits until the guest listens.
    fn at(address: SocketAddr) -> Self {
        eventually("the guest listens", || {
            let mut orders = Orders(BufReader::new(TcpStream::connect(address).ok()?));
            orders.0.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
            orders.0.get_mut().write_all(b"1\n").ok()?;
            (orders.0.read_line(&mut String::new()).ok()? > 0).then_some(orders)
        })
    }

    fn give(&mut self, expression: &str) {
        self.0.get_mut().write_all(format!("{expression}\n").as_bytes()).unwrap();
    }

    fn answer(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.trim_end().into()
    }

    fn ask(&mut self, expression: &str) -> String {
        self.give(expression);
        self.answer()
    }
}

/// Starts `lockstep forward` on the client's machine. Returns it with its first local address.
fn forward(site: &Site, arguments: &str) -> (Process, SocketAddr) {
    let process = Process::lockstep("forward", Some(&site.client()), words(&format!("forward {arguments}"))).unwrap();
    let address = process.address("is at").unwrap().parse().unwrap();
    (process, address)
}

/// Answers every question for an IPv4 address with that of the client's machine.
fn serve_names(socket: UdpSocket) {
    let mut question = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut question) {
        let mut answer = [&question[..2], &[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0], &question[12..length]].concat();
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 10, 9, 0, 1]);
        socket.send_to(&answer, from).unwrap();
    }
}

#[test]
fn a_guest_alone_has_ports_connections_and_names() {
    let (site, directory) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let _visit = Visit::to(&site.client()).unwrap();
    let (names, _private) =
        site.host(0).within(|| (udp(("127.0.0.53", 53)), TcpListener::bind("0.0.0.0:81").unwrap())).unwrap();
    std::thread::spawn(move || serve_names(names));
    let resolv_conf = directory.path().join("resolv.conf");
    std::fs::write(&resolv_conf, "nameserver 127.0.0.53\n").unwrap();
    // Answers to this address must not come from the host's first one.
    run(&format!("ip -n {} address add 10.9.0.99/24 dev bridge", site.host(0))).unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\""]).arg(&resolv_conf);
    command.arg(process::program()).args(words("run --memory 512 -p 7007-7009:7-9 -p 7007:7/udp -p 7010:10"));
    command.args(servers().boots());
    let vm = Process::start("guest", command, Some(&site.host(0))).unwrap();
    let mut orders = Orders::at(on_host(0, 7009));

    let second = Process::lockstep("second", Some(&site.host(0)), words("run -p 7008:1")).unwrap().output().unwrap();
    let said = String::from_utf8_lossy(&second.stderr);
    assert!(!second.status.success() && said.contains("0.0.0.0:7008/tcp: another program uses this port"), "{said}");

    // More than all buffers hold, in both directions at once, and then a half-close.
    let mut random = Random::new(seed());
    let block: Vec<u8> = (0..99_991).map(|_| random.below(256) as u8).collect();
    let (sent, stream, mut received) = (block.repeat(200), connect(on_host(0, 7007)), Vec::new());
    std::thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(&sent).and_then(|()| stream.shutdown(Shutdown::Write)).unwrap());
        (&stream).read_to_end(&mut received).unwrap();
    });
    assert!(received.starts_with(&sent) && received[sent.len()..].starts_with(b"198.19."));

    for port in [7008, 7010] {
        let mut stream = connect(on_host(0, port));
        let read = stream.write_all(b"x").and_then(|()| stream.read(&mut [0]));
        assert_eq!(read.unwrap_err().kind(), ErrorKind::ConnectionReset, "{port}");
    }
    let clients = [1, 40_000].map(|length| (udp((CLIENT, 0)), &block[..length]));
    for (client, datagram) in &clients {
        client.connect("10.9.0.99:7007").and_then(|()| client.send(datagram)).unwrap();
    }
    for (client, datagram) in &clients {
        let length = client.recv(&mut received).unwrap();
        assert!(received[..length] == **datagram);
    }

    let (server, datagrams) = (TcpListener::bind((CLIENT, 80)).unwrap(), udp((CLIENT, 80)));
    orders.give("call('server.test', 80)");
    let mut caller = server.accept().unwrap().0;
    caller.read_exact(&mut received[..5]).and_then(|()| caller.write_all(b"by TCP")).unwrap();
    assert_eq!((orders.answer().as_str(), &received[..5]), ("by TCP", &b"hello"[..]));
    assert_eq!(caller.read(&mut received).unwrap(), 0);
    orders.give(&format!("call('{CLIENT}', 80, socket.SOCK_DGRAM)"));
    datagrams.send_to(b"by UDP", datagrams.recv_from(&mut received).unwrap().1).unwrap();
    assert_eq!(orders.answer(), "by UDP");
    for refused in ["'10.9.0.1', 81", "'10.9.0.1', 81, socket.SOCK_DGRAM", "'198.18.0.1', 81", "'198.18.1.1', 81"] {
        assert_eq!(orders.ask(&format!("call({refused})")), "ConnectionRefusedError", "{refused}");
    }

    // The guest ends while its last data are still on their way.
    orders.give("client.sendall(bytes(1000000)), os._exit(0)");
    received.clear();
    orders.0.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), 1_000_000);
    vm.succeeds().unwrap();
}

#[test]
fn the_output_rule_and_the_lease_hold_for_clients_and_servers() {
    let site = Site::new(2, 0).unwrap();
    let _visit = Visit::to(&site.client()).unwrap();
    let mut pair = Pair::on(&site, &Setup { options: words("-p 7009:9"), ..servers() });
    let (_forward, forwarded) = forward(&site, &format!("{} 0:9", pair.consoles[0]));
    let [mut at_primary, mut at_backup, mut far] = [on_host(0, 7009), on_host(1, 7009), forwarded].map(Orders::at);
    let (server, datagrams) = (TcpListener::bind((CLIENT, 80)).unwrap(), udp((CLIENT, 80)));
    let mut waiting = Orders::at(forwarded);
    waiting.give(&format!("call('{CLIENT}', 80)"));
    let mut silent = server.accept().unwrap().0;
    silent.read_exact(&mut [0; 5]).unwrap();

    pair.relay().rule(|rules| rules.withhold_acks = true);
    let console = pair.console();
    let order =
        format!("socket.socket(type=socket.SOCK_DGRAM).sendto(b'x', ('{CLIENT}', 80)), print('done', flush=True)");
    let before = pair.status(0).unwrap().console.produced_bytes;
    for (orders, count) in [&mut at_primary, &mut at_backup, &mut far].into_iter().zip(1..) {
        orders.give(&order);
        pair.says(0, "the guest has obeyed", |status| {
            (status.console.produced_bytes >= before + 5 * count).then_some(())
        });
    }
    pair.says(0, "packets are held", |status| (status.net.as_ref()?.tx_held >= 4).then_some(()));
    datagrams.set_nonblocking(true).unwrap();
    assert_eq!(datagrams.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    for orders in [&at_primary, &at_backup, &far] {
        let stream = orders.0.get_ref();
        let peeked = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
        assert_eq!(peeked.unwrap_err().kind(), ErrorKind::WouldBlock);
        stream.set_nonblocking(false).unwrap();
    }

    // The primary finds the acknowledgements when it wakes up, long after its lease has ended.
    pair.signal(0, Signal::SIGSTOP);
    support::is_stopped(pair.side(0));
    pair.relay().rule(|rules| rules.withhold_acks = false);
    pair.waits_for(1, "unprotected");
    console.shows("done");
    assert_eq!([at_backup.answer(), far.answer()], ["(1, None)"; 2]);
    assert_eq!(waiting.answer(), "ConnectionResetError", "an outgoing connection has ended with its host");
    pair.signal(0, Signal::SIGCONT);
    lost(pair.side_mut(0));
    let senders: Vec<_> = std::iter::from_fn(|| Some(datagrams.recv_from(&mut [0]).ok()?.1.ip())).collect();
    assert_eq!(senders, [on_host(1, 0).ip(); 3]);
    pair.runs(1);
}

/// Changes a setting below `net.ipv4` in a namespace.
fn set(namespace: &Namespace, name: &str, value: &str) {
    namespace.within(|| std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value)).unwrap().unwrap();
}

#[test]
fn pings_are_answered_by_their_targets_alone() {
    let site = Site::new(2, 0).unwrap();
    let (host, router, silent) = (site.host(0), site.client(), guests_address(1));
    let _visit = Visit::to(&router).unwrap();
    set(&site.host(1), "icmp_echo_ignore_all", "1");
    set(&router, "ip_forward", "1");
    run(&format!("ip -n {host} route add 10.8.0.0/24 via {CLIENT}")).unwrap();
    run(&format!("ip -n {router} route add 10.8.0.0/24 via {silent}")).unwrap();
    // The host's socket is a raw one, a ping socket, and missing.
    for (groups, capability, may_ping) in
        [("1 0", "+net_raw", true), ("0 2147483647", "-net_raw", true), ("1 0", "-net_raw", false)]
    {
        set(&host, "ping_group_range", groups);
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set", capability]).arg(process::program());
        command.args(words("run --memory 512 -p 7009:9")).args(servers().boots());
        let vm = Process::start("guest", command, Some(&host)).unwrap();
        let mut orders = Orders::at(on_host(0, 7009));
        let mut prints = |commands: &[&str], expected: &[&str]| {
            let printed = orders.ask(&format!("run(*{commands:?})"));
            assert!(expected.iter().all(|words| printed.contains(words)), "{groups}: {commands:?}: {printed}");
            assert!(!printed.contains("DUP") && !printed.contains("wrong"), "{groups}: {commands:?}: {printed}");
        };
        prints(&["ping -nc1 198.18.0.1"], &["1 received"]);
        if !may_ping {
            prints(&["ping -nc1 10.9.0.1"], &["From 198.18.0.1 icmp_seq=1 Packet filtered"]);
            vm.hears("the reason", |line| line.contains("ping_group_range").then_some(())).unwrap();
            continue;
        }
        // iputils has a ping socket, and busybox a raw one. Each gets its own answers, whatever happens to the others.
        prints(
            &["ping -nc40 -i0.1 10.9.0.1", "busybox ping -c3 -s100 10.9.0.1", "ping -nc9 -i0.01 -W20 10.9.0.77"],
            &[
                "64 bytes from 10.9.0.1: icmp_seq=1 ttl=63",
                "40 packets transmitted, 40 received",
                "108 bytes from 10.9.0.1: seq=2 ttl=63",
                "3 packets transmitted, 3 packets received",
                "From 10.9.0.11 icmp_seq=1 Destination Host Unreachable",
                "9 packets transmitted, 0 received",
            ],
        );
        prints(&["ping -nc1 -s65507 10.9.0.1"], &["65515 bytes from 10.9.0.1"]);
        prints(&["ping -nc1 198.18.1.4"], &["bytes from 198.18.1.4"]);
        prints(&[&format!("ping -nc1 -W1 {silent}")], &["0 received, 100% packet loss"]);
        prints(&["ping -nc1 10.7.0.1"], &["From 198.18.0.1 icmp_seq=1 Destination Net Unreachable"]);
        prints(&["ping -nc1 -t1 10.8.0.1"], &["From 198.18.0.1 icmp_seq=1 Time to live exceeded"]);
        prints(&["ping -nc1 -t2 10.8.0.1"], &["From 10.9.0.1 icmp_seq=1 Time to live exceeded"]);
    }
}

#[test]
fn pings_wait_for_the_standby_and_udp_clients_keep_their_addresses_through_a_failover() {
    let site = Site::new(2, 0).unwrap();
    let _visit = Visit::to(&site.client()).unwrap();
    for (namespace, address) in [(site.client(), "fd00::1/64 dev guests"), (site.host(1), "fd00::12/64 dev bridge")] {
        run(&format!("ip -n {namespace} address add {address} nodad")).unwrap();
    }
    let (options, primary_options) = (words("-p 7009:9 -p 7006:6/udp"), words("--client-addresses"));
    let mut pair = Pair::on(&site, &Setup { options, primary_options, ..servers() });
    let mut orders = Orders::at(on_host(1, 7009));
    // A connected socket takes only what comes from the port that it has asked.
    let connected = |own, to| {
        let socket = udp((own, 0));
        socket.connect(to).unwrap();
        socket
    };
    let is_told = |client: &UdpSocket| {
        let (mut told, own) = ([0; 100], client.local_addr().unwrap());
        let length = client.recv(&mut told).unwrap();
        assert_eq!(String::from_utf8_lossy(&told[..length]), format!("{} {}", own.ip(), own.port()));
    };
    let asks = |client: &UdpSocket, length| {
        client.send(&vec![0; length]).unwrap();
        is_told(client);
    };
    let (at_primary, at_standby) = (connected(CLIENT, on_host(0, 7006)), connected(CLIENT, on_host(1, 7006)));
    let with_v6 = connected("fd00::1", "[fd00::12]:7006".parse().unwrap());
    for client in [&at_primary, &at_standby, &with_v6] {
        asks(client, 1);
        asks(client, 40_000);
    }

    let pings = || {
        let counters = std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap();
        let icmp: Vec<_> = counters.lines().filter(|line| line.starts_with("Icmp:")).collect();
        icmp[0].split(' ').zip(icmp[1].split(' ')).find(|(name, _)| *name == "InEchos").unwrap().1.to_owned()
    };
    pair.relay().rule(|rules| rules.withhold_acks = true);
    let before = pair.status(0).unwrap().console.produced_bytes;
    orders.give("run('ping -nc1 -W0.1 10.9.0.1'), print('done', flush=True)");
    pair.says(0, "the guest has pinged", |status| (status.console.produced_bytes > before).then_some(()));
    assert_eq!(pings(), "0");
    pair.kill(0);
    assert!(orders.answer().contains("1 packets transmitted"));
    assert!(orders.ask("run('ping -nc1 10.9.0.1')").contains("1 received"));
    assert_ne!(pings(), "0");

    // The guest still knows the way to a client, and finds the new one of a client whose host is lost.
    orders.ask(&format!("tell('::ffff:{CLIENT}', {})", at_standby.local_addr().unwrap().port()));
    is_told(&at_standby);
    at_primary.connect(on_host(1, 7006)).unwrap();
    for client in [&at_primary, &at_standby, &with_v6] {
        asks(client, 1);
    }
    pair.runs(1);
}

#[test]
fn forwarded_connections_to_a_guest_on_a_bridge_survive_a_switch_and_a_kill() {
    let site = Site::new(2, 0).unwrap();
    let _visit = Visit::to(&site.client()).unwrap();
    let mut pair = Pair::on(&site, &Setup { options: words("-p 7000:6379"), ..Setup::redis() });
    pair.console().shows("Ready to accept");
    let (mut forward, address) = forward(&site, &format!("{} 6379", pair.consoles.join(",")));
    let crowd = Crowd::gather(address, &site.client(), 4, &mut Random::new(seed()));
    let open = |address| Connection::open(address).unwrap();
    let mut others = vec![open(lockstep_testbed::site::SERVER), open(on_host(0, 7000))];
    others.extend((0..count_from("LOCKSTEP_CLIENTS", 100)).map(|_| open(address)));
    let mut all_go_on = |round: i64| {
        crowd.goes_on(20);
        for (index, other) in others.iter_mut().enumerate() {
            other.expect(&["INCR", &format!("other{index}")], &Reply::Integer(round)).unwrap();
        }
    };
    all_go_on(1);
    pair.operates("switch");
    pair.protected(1);
    all_go_on(2);
    pair.kill(1);
    all_go_on(3);
    crowd.finish().is_linearizable();

    // An entry that ends leaves the guest no connections.
    forward.signal(Signal::SIGTERM);
    assert!(forward.ends().unwrap().success());
    eventually("two clients are left", || {
        let Reply::Bulk(Some(list)) = others[0].ask(&["CLIENT", "LIST"]).unwrap() else { panic!("no list") };
        (list.iter().filter(|byte| **byte == b'\n').count() == 2).then_some(())
    });
    pair.runs(0);
}

#[test]
fn forwarded_connections_go_through_the_backup_while_the_path_to_the_primary_is_cut() {
    let site = Site::new(2, 0).unwrap();
    let _visit = Visit::to(&site.client()).unwrap();
    let mut pair = Pair::on(&site, &Setup::redis());
    pair.console().shows("Ready to accept");
    let consoles = pair.consoles.join(",");
    let (first, address) = forward(&site, &format!("{consoles} 0:6379"));
    let crowd = Crowd::gather(address, &site.client(), 4, &mut Random::new(seed()));
    // The primary's answers vanish, so the client's machine gets no error.
    let path = |change| run(&format!("ip -n {} route {change} blackhole {CLIENT}/32", site.host(0))).unwrap();
    let relays = || first.said().iter().filter(|line| line.contains(" through ")).count();
    crowd.goes_on(20);
    path("add");
    eventually("a relay", || (relays() > 0).then_some(()));
    crowd.goes_on(20);
    let (_second, late) = forward(&site, &format!("{consoles} 0:6379"));
    Connection::open(late).unwrap().expect(&["INCR", "late"], &Reply::Integer(1)).unwrap();

    path("delete");
    let direct = format!("runs at {}", pair.consoles[0]);
    eventually("the direct path", || first.said().last()?.ends_with(&direct).then_some(()));
    crowd.goes_on(20);
    assert_eq!(pair.state(0), "protected");

    // The host that relays takes over.
    let before = relays();
    path("add");
    eventually("another relay", || (relays() > before).then_some(()));
    pair.kill(0);
    crowd.goes_on(20);
    crowd.finish().is_linearizable();
}

/// The site's client is the router. The routed address is used from a machine behind it.
#[test]
fn a_cluster_opens_ports_on_every_host_and_moves_a_routed_address() {
    let (site, directory) = (Site::new(3, 2).unwrap(), tempfile::tempdir().unwrap());
    let (router, behind) = (site.client(), site.namespace(Machine::Arbiter(1)));
    for line in [
        format!("link add inner netns {router} type veth peer name outer netns {behind}"),
        format!("-n {router} address add 10.8.0.1/24 dev inner"),
        format!("-n {router} link set inner up"),
        format!("-n {behind} address add 10.8.0.2/24 dev outer"),
        format!("-n {behind} link set outer up"),
        format!("-n {behind} route add default via 10.8.0.1"),
    ] {
        run(&format!("ip {line}")).unwrap();
    }
    for namespace in [router.clone(), site.host(0), site.host(1), site.host(2)] {
        set(&namespace, "ip_forward", "1");
    }
    let (path, arbiter) = (|name: &str| directory.path().join(name).display().to_string(), arbiter_address(0));
    let options = format!("arbiter --id 1 --peers 1={arbiter}:7710 --data {}", path("arbiter"));
    let _arbiter = Process::lockstep("arbiter", Some(&site.namespace(Machine::Arbiter(0))), words(&options)).unwrap();
    let mut agents = Agents::follow(&format!("zk://{arbiter}"), Some(site.switch())).unwrap();
    for (host, name) in NAMES.into_iter().enumerate() {
        run(&format!("ip -n {} route add default via {CLIENT}", site.host(host))).unwrap();
        let script = format!(
            "echo $LOCKSTEP_HOST $LOCKSTEP_VM $LOCKSTEP_ROUTE >>{}; [ $LOCKSTEP_ROUTE = down ] || ip -n {router} route \
             replace $LOCKSTEP_ADDRESS via {}",
            path("calls"),
            guests_address(host)
        );
        std::fs::write(path(name), format!("route-command = '{script}'\ncapacity = 1024\n")).unwrap();
        agents.boot(name, Some(&site.host(host)), &format!("--config {}", path(name))).unwrap();
    }
    agents.sees("three hosts", |view| (view.hosts.len() == 3).then_some(())).unwrap();
    let taken = site.host(2).within(|| TcpListener::bind("0.0.0.0:7000").unwrap()).unwrap();
    let guest = format!("--root {} --memory 300 --timeout 1000 --primary a --backup b", redis_image());
    let redis = "-- redis-server --protected-mode no";
    agents.does(&format!("protect db -p 7000:6379 --net routed=10.50.0.5 {guest} {redis}")).unwrap();
    let says = |agents: &Agents, words: &str| agents.does("vms").unwrap().contains(words);
    eventually("the port in use is reported", || says(&agents, "on c: cannot open 0.0.0.0:7000/tcp").then_some(()));
    drop(taken);
    eventually("the port is open", || (!says(&agents, "cannot open")).then_some(()));
    for (options, reason) in [("-p 7000:1", "`db` has this port"), ("-p 80", "--publish 80:80/tcp")] {
        let said = agents.lockstep(&format!("protect other --guest idle {options}")).unwrap().stderr;
        assert!(String::from_utf8_lossy(&said).contains(reason), "{}", String::from_utf8_lossy(&said));
    }

    agents.does("network create shop").unwrap();
    let member = guest.replace("--primary a --backup b", "--primary b --backup c --network shop");
    agents.does(&format!("protect member --address 10.50.0.6,routed -p 10.50.0.6:80:6379 {member} {redis}")).unwrap();

    let _visit = Visit::to(&behind).unwrap();
    let routed: SocketAddr = "10.50.0.5:6379".parse().unwrap();
    eventually("the routed address answers", || Connection::open(routed).ok()?.ask(&["PING"]).ok());
    let crowd = Crowd::gather(routed, &behind, 4, &mut Random::new(seed()));
    let mut entered = [0, 1, 2].map(|host| Connection::open(on_host(host, 7000)).unwrap());
    let go_on = |entered: &mut [Connection], round: i64| {
        crowd.goes_on(20);
        for (index, client) in entered.iter_mut().enumerate() {
            client.expect(&["INCR", &format!("entered{index}")], &Reply::Integer(round)).unwrap();
        }
    };
    go_on(&mut entered, 1);
    agents.agent("c").restart().unwrap();
    agents.does("switch db").unwrap();
    go_on(&mut entered, 2);
    let calls = || std::fs::read_to_string(path("calls")).unwrap();
    eventually("the first host withdraws the address", || calls().contains("a db down").then_some(()));
    agents.sees("the switch", |view| agents.hosts_of(&view.vms["db"]).filter(|hosts| *hosts == ["b", "a"])).unwrap();
    let mut member = eventually("the member's address answers", || Connection::open("10.50.0.6:80".parse().ok()?).ok());
    member.expect(&["INCR", "n"], &Reply::Integer(1)).unwrap();
    agents.kill("b");
    member.expect(&["INCR", "n"], &Reply::Integer(2)).unwrap();
    entered.swap(1, 2);
    crowd.goes_on(20);
    for (client, key) in entered.iter_mut().zip(["entered0", "entered2"]) {
        client.expect(&["INCR", key], &Reply::Integer(3)).unwrap();
    }
    assert!(entered[2].ask(&["PING"]).is_err(), "it has entered at the host that is lost");
    crowd.finish().is_linearizable();
    assert!(!calls().contains("c db"), "{}", calls());
}

/// Linux ends a read at urgent data, such as FTP's `ABOR` has, although more has arrived.
#[test]
fn what_follows_urgent_data_reaches_the_guest() {
    use std::os::fd::AsRawFd;

    use nix::sys::socket::{MsgFlags, send};

    const ECHO: &str = "#include <netinet/in.h>\n#include <unistd.h>
        int main() {
            struct sockaddr_in address = {AF_INET, htons(7000)};
            int server = socket(AF_INET, SOCK_STREAM, 0);
            if (bind(server, (void *)&address, sizeof address) || listen(server, 1)) return 1;
            write(2, \"ready\\n\", 6);
            char byte;
            for (int client = accept(server, 0, 0); read(client, &byte, 1) == 1;) write(client, &byte, 1);
        }";
    support::offline::go_offline();
    let files = tempfile::tempdir().unwrap();
    let image = support::linux::compiled_image(files.path(), ECHO);
    let command = process::lockstep(words(&format!("run --net user -p 7000:7000 --root {image} -- /program")));
    let vm = Process::start("guest", command, None).unwrap();
    vm.hears("that it listens", |line| (line.trim() == "ready").then_some(())).unwrap();
    let (mut stream, mut echo) = (connect("127.0.0.1:7000".parse().unwrap()), [0; 2]);
    stream.set_nodelay(true).unwrap();
    stream.write_all(b"..").and_then(|()| stream.read_exact(&mut echo)).unwrap();

    // All three arrive before the relay reads.
    nix::sys::signal::kill(vm.pid(), Signal::SIGSTOP).unwrap();
    let state = format!("/proc/{}/status", vm.pid());
    eventually("it has stopped", || std::fs::read_to_string(&state).unwrap().contains("(stopped)").then_some(()));
    for (byte, flags) in [(b"a", MsgFlags::empty()), (b"!", MsgFlags::MSG_OOB), (b"b", MsgFlags::empty())] {
        send(stream.as_raw_fd(), byte, flags).unwrap();
    }
    nix::sys::signal::kill(vm.pid(), Signal::SIGCONT).unwrap();
    stream.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"ab");
}
