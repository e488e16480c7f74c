//! Tests the guest's network with QEMU's virtio network card and Linux at the other end.
//!
//! The guest gets an address, answers ping, and serves TCP and UDP without lost or changed data. Many clients can
//! connect at once. The buffer for a client that does not read is limited, and invalid requests get an error.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::Barrier;

use support::qemu::Qemu;
use support::{Random, TIMEOUT, seed};

/// Network settings for a guest at 10.9.0.2.
const ADDRESS: &str = "ip=10.9.0.2/24 gw=10.9.0.1";

/// Moves this thread into a new network namespace with only a TAP device `tap0` at 10.9.0.1. The namespace exists as
/// long as a process uses it.
fn own_network() {
    assert!(nix::unistd::geteuid().is_root(), "this test makes a network namespace and needs root");
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace");
    for arguments in ["tuntap add dev tap0 mode tap", "address add 10.9.0.1/24 dev tap0", "link set tap0 up"] {
        lockstep_testbed::process::run(&format!("ip {arguments}")).unwrap();
    }
}

/// A card without offloads: the guest computes checksums and segments packets.
const PLAIN: &[&str] = &["csum=off", "guest_csum=off", "guest_tso4=off", "host_tso4=off"];
/// A card with all offloads.
const OFFLOADING: &[&str] = &["csum=on", "guest_csum=on", "guest_tso4=on", "host_tso4=on"];

/// Starts a guest with a plain card in a new namespace, and waits until it prints `ready`.
fn guest(command_line: &str, ready: &str) -> Qemu {
    guest_with(PLAIN, command_line, ready)
}

/// Starts a guest with these card options in a new namespace, and waits until it prints `ready`.
fn guest_with(card: &[&str], command_line: &str, ready: &str) -> Qemu {
    own_network();
    let tap = "tap,ifname=tap0,script=no,downscript=no,vnet_hdr=on";
    let mut qemu = Qemu::networked(&format!("{command_line} {ADDRESS}"), tap, card);
    qemu.expect("net: 10.9.0.2/24 gateway 10.9.0.1 mac 52-54-00-12-34-56\r\n");
    qemu.expect(ready);
    qemu
}

#[track_caller]
fn connect(port: u16) -> TcpStream {
    try_connect(port).expect("the guest accepts")
}

fn try_connect(port: u16) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&SocketAddr::from(([10, 9, 0, 2], port)), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn bytes(length: usize) -> Vec<u8> {
    let mut random = Random::new(seed());
    (0..length).map(|_| random.below(256) as u8).collect()
}

/// Sends `bytes` and reads as many at the same time.
fn exchange(stream: &TcpStream, bytes: &[u8]) -> Vec<u8> {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = stream;
            stream.write_all(bytes).expect("the guest takes what is sent");
        });
        let (mut back, mut stream) = (vec![0; bytes.len()], stream);
        stream.read_exact(&mut back).expect("the guest sends it back");
        back
    })
}

#[test]
fn echo_sends_back_what_comes() {
    echo_sends_back(PLAIN);
}

#[test]
fn echo_sends_back_what_comes_with_offloads() {
    echo_sends_back(OFFLOADING);
}

fn echo_sends_back(card: &[&str]) {
    let _qemu = guest_with(card, "echo", "echo: answering datagrams on port 7\r\n");
    for size in ["56", "1400"] {
        // Send one packet per call: after the first answer, `ping` only waits two round trips for the others.
        for _ in 0..3 {
            let ping = Command::new("ping").args(["-c", "1", "-W", "20", "-s", size, "10.9.0.2"]).output();
            let ping = ping.expect("`ping` runs (iputils-ping)");
            let said = String::from_utf8_lossy(&ping.stdout).into_owned();
            assert!(said.contains("1 packets transmitted, 1 received"), "{said}");
        }
    }

    let stream = connect(7);
    let sent = bytes(8 << 20);
    assert!(exchange(&stream, &sent) == sent, "8 MiB come back altered");
    for length in [1, 1459, 1460, 1461, 65_535, 65_536, 65_537] {
        assert!(exchange(&stream, &sent[..length]) == sent[..length], "{length} bytes come back altered");
    }
    // The client closes its side, and then the guest closes the connection.
    stream.shutdown(Shutdown::Write).expect("the connection is there");
    assert_eq!((&stream).read(&mut [0]).expect("an orderly end"), 0);

    let socket = UdpSocket::bind("10.9.0.1:0").expect("a UDP socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket option");
    socket.connect("10.9.0.2:7").expect("a UDP socket");
    for length in [0, 1, 1472] {
        socket.send(&sent[..length]).expect("sent");
        let mut back = [0; 2000];
        let received = socket.recv(&mut back).expect("a datagram comes back");
        assert_eq!((received, &back[..received]), (length, &sent[..length]));
    }
}

/// Many more clients than the guest can listen for at one time. All are accepted and served.
#[test]
fn many_clients_come_at_once() {
    const CLIENTS: usize = 200;
    let _qemu = guest("echo port=1007", "echo: listening on port 1007\r\n");
    let (start, connected) = (Barrier::new(CLIENTS), Barrier::new(CLIENTS));
    for _round in 0..2 {
        std::thread::scope(|scope| {
            for number in 0..CLIENTS {
                let (start, connected) = (&start, &connected);
                scope.spawn(move || {
                    start.wait();
                    let stream = try_connect(1007);
                    // Failed clients must also reach the barrier, or the others would wait forever.
                    connected.wait();
                    let stream = stream.expect("the guest accepts");
                    let said = format!("client {number} ").repeat(500);
                    assert!(exchange(&stream, said.as_bytes()) == said.as_bytes(), "client {number}");
                });
            }
        });
    }
    // Then more connections in sequence than are possible at once, closed by either side.
    for number in 0..400 {
        let stream = connect(1007);
        assert_eq!(exchange(&stream, b"once"), b"once");
        if number % 2 == 0 {
            stream.shutdown(Shutdown::Write).expect("the connection is there");
            assert_eq!((&stream).read(&mut [0]).expect("an orderly end"), 0);
        }
    }
}

/// More clients than the guest accepts at once. The others are not refused, but wait until a place is free.
#[test]
fn who_is_too_much_waits_for_a_place() {
    let _qemu = guest("stream", "stream: listening on port 5002\r\n");
    std::thread::scope(|scope| {
        for number in 0..40 {
            scope.spawn(move || {
                let mut sink = connect(5001);
                sink.write_all(&[0; 1000]).expect("the guest takes it");
                sink.shutdown(Shutdown::Write).expect("the connection is there");
                let mut said = String::new();
                sink.read_to_string(&mut said).expect("an orderly end");
                assert_eq!(said, "1000 bytes\n", "client {number}");
            });
        }
    });
}

/// Without a timer, only the card's interrupts wake the guest. A lost interrupt in either direction would make it wait
/// forever.
#[test]
fn the_card_wakes_the_guest() {
    let mut qemu = guest("stream hz=0 bytes=20000000", "stream: listening on port 5001\r\n");
    qemu.expect("stream: listening on port 5002\r\n");
    for round in 0..300 {
        let mut sink = connect(5001);
        sink.write_all(b"four").expect("the guest takes it");
        sink.shutdown(Shutdown::Write).expect("the connection is there");
        let mut said = String::new();
        sink.read_to_string(&mut said).expect("an orderly end");
        assert_eq!(said, "4 bytes\n", "round {round}");
    }
    // More data than the ring holds, so the guest has to wait for free space.
    let mut given = Vec::new();
    connect(5002).read_to_end(&mut given).expect("an orderly end");
    assert_eq!(given.len(), 20_000_000);
}

/// A client that only sends has to wait. When it finally reads, no data is missing.
#[test]
fn who_does_not_read_has_to_wait() {
    let _qemu = guest("echo", "echo: listening on port 7\r\n");
    let stream = connect(7);
    let sent = bytes(16 << 20);
    stream.set_nonblocking(true).expect("a socket option");
    let mut written = 0;
    // The connection is full if it accepts no data while another client makes a hundred requests.
    loop {
        match (&stream).write(&sent[written..]) {
            Ok(length) => written += length,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                let other = connect(7);
                (0..100).for_each(|_| assert_eq!(exchange(&other, b"tick"), b"tick"));
                match (&stream).write(&sent[written..]) {
                    Ok(length) => written += length,
                    Err(_) => break,
                }
            }
            Err(error) => panic!("{error}"),
        }
        assert!(written < sent.len(), "the guest takes {written} bytes from a client that reads nothing");
    }
    stream.set_nonblocking(false).expect("a socket option");
    let mut back = vec![0; written];
    (&stream).read_exact(&mut back).expect("what was taken comes back");
    assert!(back == sent[..written], "it comes back altered");
}

/// A request of the Redis protocol.
fn request(words: &[&str]) -> Vec<u8> {
    let parts: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{parts}", words.len()).into_bytes()
}

#[test]
fn the_small_server_keeps_connections_and_answers_misuse() {
    let _qemu = guest("kv", "kv: listening on port 6379\r\n");
    let stream = connect(6379);
    let mut reader = BufReader::new(&stream);
    let mut line = || {
        let mut line = String::new();
        reader.read_line(&mut line).expect("an answer");
        line
    };
    for count in 1..=50 {
        (&stream).write_all(&request(&["INCR", "counter"])).expect("sent");
        assert_eq!(line(), format!(":{count}\r\n"));
    }
    // Many requests in one write. The answers are much longer than the server's buffer.
    let value = "x".repeat(1000);
    (&stream).write_all(&request(&["SET", "long", &value])).expect("sent");
    assert_eq!(line(), "+OK\r\n");
    (&stream).write_all(&request(&["GET", "long"]).repeat(1000)).expect("sent");
    for _ in 0..1000 {
        assert_eq!((line(), line()), ("$1000\r\n".to_owned(), format!("{value}\r\n")));
    }
    (&stream).write_all(&request(&["FLUSHALL"])).expect("sent");
    assert!(line().starts_with("-ERR known are: "));

    let misuse = connect(6379);
    (&misuse).write_all(b"this is no request\r\n").expect("sent");
    let mut said = String::new();
    (&misuse).read_to_string(&mut said).expect("an orderly end");
    assert_eq!(said, "-ERR Protocol error\r\n");
    // The server closes the connection after a request that is too long, perhaps while it is being sent.
    let misuse = connect(6379);
    let sent = (&misuse).write_all(&[b"*1\r\n$100000\r\n", &[b'x'; 90_000][..]].concat());
    let error = sent.and_then(|()| (&misuse).read(&mut [0])).expect_err("the server resets the connection");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    // Other clients are not affected.
    (&stream).write_all(&request(&["GET", "counter"])).expect("sent");
    assert_eq!((line(), line()), ("$2\r\n".to_owned(), "50\r\n".to_owned()));
}

#[test]
fn stream_takes_and_gives_bulk_data() {
    stream_takes_and_gives(PLAIN);
}

/// Bulk data is transferred in packets larger than the MTU.
#[test]
fn stream_takes_and_gives_bulk_data_with_offloads() {
    stream_takes_and_gives(OFFLOADING);
    let devices = std::fs::read_to_string("/proc/thread-self/net/dev").expect("the network's counters");
    let counters = devices.lines().find_map(|line| line.trim().strip_prefix("tap0:")).expect("the TAP device's");
    let counters: Vec<u64> = counters.split_whitespace().map(|number| number.parse().expect("a number")).collect();
    // Bytes and packets from the guest, then to the guest.
    for (bytes, packets) in [(counters[0], counters[1]), (counters[8], counters[9])] {
        assert!(bytes > 20_000_000 && bytes / packets > 3000, "{bytes} bytes in {packets} packets");
    }
}

fn stream_takes_and_gives(card: &[&str]) {
    const BYTES: usize = 20_000_001;
    let mut qemu = guest_with(card, &format!("stream bytes={BYTES}"), "stream: listening on port 5001\r\n");
    qemu.expect("stream: listening on port 5002\r\n");
    let mut sink = connect(5001);
    sink.write_all(&bytes(BYTES)).expect("the guest takes it");
    sink.shutdown(Shutdown::Write).expect("the connection is there");
    let mut said = String::new();
    sink.read_to_string(&mut said).expect("an orderly end");
    assert_eq!(said, format!("{BYTES} bytes\n"));

    let mut given = Vec::new();
    connect(5002).read_to_end(&mut given).expect("an orderly end");
    assert_eq!(given.len(), BYTES);
    assert!(given.iter().enumerate().all(|(at, &byte)| byte == (at % 251) as u8), "altered");
}

#[test]
fn an_address_by_dhcp() {
    let mut qemu = Qemu::networked("echo", "user", &[]);
    qemu.expect("net: asking for an address, mac 52-54-00-12-34-56\r\n");
    qemu.expect("net: 10.0.2.15/24 gateway 10.0.2.2 mac 52-54-00-12-34-56\r\n");
}

#[test]
fn what_cannot_be_is_said() {
    for (settings, complaint, code) in [
        ("ip=10.9.0.2", "echo: ip=10.9.0.2: neither `dhcp` nor an address like 10.9.0.2/24", 2),
        ("ip=10.9.0.2/33", "echo: ip=10.9.0.2/33: neither `dhcp` nor an address like 10.9.0.2/24", 2),
        ("ip=10.9.0.2/24 gw=there", "echo: gw=there: not an address like 10.9.0.1", 2),
        ("port=0", "echo: port=0: not a number from 1 to 65535", 2),
        ("hz=0", "echo: an address by DHCP needs the timer (hz=0 turns it off)", 2),
        ("ip=10.9.0.2/24", "echo: this machine has no network card", 1),
    ] {
        let (said, ended) = Qemu::builtin(&format!("echo {settings}")).finish();
        assert!(said.contains(&format!("{complaint}\r\n")), "{settings}:\n{said}");
        assert_eq!(ended, code, "{settings}");
    }
}
