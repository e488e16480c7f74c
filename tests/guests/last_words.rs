//! Tests that what a Linux program has sent before its end reaches its peers, and that the machine also ends if they do
//! not take it.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::time::Duration;

use lockstep_os::task::Runtime;
use lockstep_testbed::pair::{Vm, console, hear, words};
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{CLIENT, SERVER, Site, Visit, guests_address, net_option};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, setsockopt, socket, sockopt};
use support::TIMEOUT;
use tempfile::TempDir;

/// A network on which this thread is the client, and a root image with `programs/last_words.c`.
struct Bed {
    _visit: Visit,
    site: Site,
    image: String,
    directory: TempDir,
}

impl Bed {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, image) = (directory.path().join("root"), directory.path().join("root.img"));
        std::fs::create_dir(&root).unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/last_words.c");
        let built = Command::new("gcc").args(["-static", "-o", "last_words", source]).current_dir(&root).status();
        assert!(built.expect("gcc is installed").success());
        assert!(process::lockstep(["image", "make"]).args([&image, &root]).status().unwrap().success());
        let site = Site::new(2, 0).unwrap();
        let (_visit, image) = (Visit::to(&site.client()).unwrap(), image.display().to_string());
        Bed { _visit, site, image, directory }
    }

    /// Runs the program without a backup.
    fn run(&self, arguments: &str) -> Process {
        let (net, control) = (net_option(), guests_address(0));
        let line = format!("run --detached --control {control}:0 --net {net} --root {} -- /last_words", self.image);
        Process::lockstep("host", Some(&self.site.host(0)), words(&format!("{line} {arguments}"))).unwrap()
    }
}

/// Waits until the guest of this host has said something.
fn has_said(host: &Process, what: &str) {
    let listen = async { hear(&mut console([host]).await?, what).await };
    Runtime::single_threaded().unwrap().block_on(listen).unwrap();
}

/// Asks the program. The client's buffer is so small that most of the answer stays in the guest until it is read.
fn ask(host: &Process) -> TcpStream {
    has_said(host, "listening");
    let client = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
    setsockopt(&client, sockopt::RcvBuf, &4096).unwrap();
    connect(client.as_raw_fd(), &SockaddrStorage::from(SERVER)).unwrap();
    let mut client = TcpStream::from(client);
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.write_all(b"?").unwrap();
    client
}

#[track_caller]
fn gets_the_whole_answer(mut client: TcpStream, host: &mut Process) {
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).expect("the end of the connection");
    assert!(answer == [b'x'; 60_000], "{} bytes", answer.len());
    assert_eq!(host.ends().unwrap().code(), Some(0));
}

#[test]
fn a_client_gets_the_last_answer_and_the_end_of_its_connection() {
    let bed = Bed::new();
    let mut host = bed.run("answer");
    gets_the_whole_answer(ask(&host), &mut host);

    let mut vm = Vm::on(&bed.site, "--timeout 60000 -- /last_words answer").unwrap();
    vm.options = vec!["--root".into(), bed.image.clone()];
    let mut pair = vm.pair().unwrap();
    gets_the_whole_answer(ask(&pair.primary), &mut pair.primary);
}

#[test]
fn a_client_gets_what_a_program_sends_when_it_is_stopped() {
    let bed = Bed::new();
    let mut host = bed.run("farewell");
    let client = ask(&host);
    has_said(&host, "asked");
    let stop = Process::lockstep("stop", None, ["stop", "--grace", "100", &host.control().unwrap()]).unwrap();
    gets_the_whole_answer(client, &mut host);
    stop.succeeds().unwrap();
}

#[test]
fn a_client_that_takes_nothing_gets_a_reset_and_the_machine_ends() {
    let bed = Bed::new();
    let mut host = bed.run("answer");
    let mut client = ask(&host);
    assert_eq!(host.ends().unwrap().code(), Some(0));
    assert_eq!(client.read_to_end(&mut Vec::new()).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

#[test]
fn a_datagram_is_sent_although_its_socket_was_closed() {
    let bed = Bed::new();
    let receiver = UdpSocket::bind((CLIENT, SERVER.port())).unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut host = bed.run(&format!("datagram {CLIENT}"));
    let mut datagram = [0; 16];
    let length = receiver.recv(&mut datagram).unwrap();
    assert_eq!(&datagram[..length], b"last words");
    assert_eq!(host.ends().unwrap().code(), Some(0));
}

/// The link is a socket whose reader is slower than the guest, so the host holds most packets when the guest ends.
#[test]
fn a_slow_link_gets_all_packets_and_a_dead_one_does_not_keep_the_host() {
    const DATAGRAMS: usize = 1000;
    let bed = Bed::new();
    let (path, arbiter) = (bed.directory.path().join("link"), bed.directory.path().display());
    let link = UnixListener::bind(&path).unwrap();
    let guest = format!("--net socket={},ip=10.9.0.2/24 --root {}", path.display(), bed.image);
    let primary = format!("primary --name vm --arbiter {arbiter} --start-alone --channel 127.0.0.1:0");
    for (command, reads) in [("run --detached", true), (&primary, true), ("run --detached", false)] {
        let line = format!("{command} --control 127.0.0.1:0 {guest} -- /last_words burst {DATAGRAMS}");
        let mut host = Process::lockstep("host", None, words(&line)).unwrap();
        host.control().unwrap();
        let (mut link, _) = link.accept().unwrap();
        link.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (mut length, mut datagrams) = ([0; 4], 0);
        while reads && link.read_exact(&mut length).is_ok() {
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            link.read_exact(&mut frame).expect("a whole frame");
            datagrams += usize::from(frame.len() > 1400);
            if datagrams % 100 == 1 {
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        assert_eq!(host.ends().unwrap().code(), Some(0), "{command}");
        let warns = host.said().iter().any(|line| line.contains("did not take the guest's last packets"));
        assert_eq!((datagrams, warns), if reads { (DATAGRAMS, false) } else { (0, true) }, "{command}");
    }
}
