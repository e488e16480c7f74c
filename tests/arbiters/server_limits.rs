//! Tests that slow, silent, greedy or too many connections do not exhaust an arbiter's memory or file descriptors, and
//! do not lock out other clients.
//!
//! It also tests that such connections do not keep a backup from the logging channel. `console_bad_input.rs` tests the
//! console port.

use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use lockstep_ensemble::tree::acl;
use lockstep_ensemble::wire::jute::Write;
use lockstep_ensemble::wire::request::op;
use lockstep_ensemble::wire::stat::write_acl;
use lockstep_replication::phase::Phase;
use lockstep_testbed::ensemble::{Arbiters, Kind, four_letters};
use lockstep_testbed::pair::Vm;
use support::console::status;
use support::eventually;

const BIG: &str = "/big";

fn frame(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut body = Vec::new();
    write(&mut body);
    [&(body.len() as u32).to_be_bytes()[..], &body].concat()
}

fn receive(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("an answer");
    let mut answer = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut answer).expect("all of it");
    answer
}

/// A connection with a session.
fn session(arbiter: &Arbiters) -> TcpStream {
    let mut stream = TcpStream::connect(arbiter.address(0)).expect("it listens");
    let connect = frame(|out| {
        out.int(0);
        out.long(0);
        out.int(30_000);
        out.long(0);
        out.buffer(&[0; 16]);
    });
    stream.write_all(&connect).expect("it takes this");
    receive(&mut stream);
    stream
}

/// An arbiter with a large node.
fn arbiter() -> Arbiters {
    let arbiter = Arbiters::start(Kind::Lockstep, 1).unwrap();
    let mut stream = session(&arbiter);
    let create = frame(|out| {
        out.int(1);
        out.int(op::CREATE);
        out.string(BIG);
        out.buffer(&vec![b'x'; 1_000_000]);
        write_acl(&acl::OPEN, out);
        out.int(0);
    });
    stream.write_all(&create).expect("it takes this");
    receive(&mut stream);
    arbiter
}

/// The peak of its resident memory, MiB.
fn peak_mib(arbiter: &mut Arbiters) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", arbiter.member(0).pid())).expect("it runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    peak.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
}

#[test]
fn a_short_request_gets_no_endless_answer() {
    let mut arbiter = arbiter();
    let mut stream = session(&arbiter);
    let reads = 4000;
    let request = frame(|out| {
        out.int(1);
        out.int(op::MULTI_READ);
        for _ in 0..reads {
            out.int(op::GET_DATA);
            out.bool(false);
            out.int(-1);
            out.string(BIG);
            out.bool(false);
        }
        out.int(op::ERROR);
        out.bool(true);
        out.int(-1);
    });
    stream.write_all(&request).expect("it takes this");
    let answer = receive(&mut stream);
    assert!((1_000_000..8_000_000).contains(&answer.len()), "{} bytes", answer.len());
    // The last read also has a result before the end of the results: an error.
    let refused = [&op::ERROR.to_be_bytes()[..], &[0], &(-5i32).to_be_bytes(), &(-5i32).to_be_bytes()].concat();
    assert_eq!(answer[answer.len() - 9 - refused.len()..answer.len() - 9], refused);
    assert!(peak_mib(&mut arbiter) < 128, "{} MiB", peak_mib(&mut arbiter));
}

#[test]
fn whoever_asks_and_does_not_read_gets_little() {
    let mut arbiter = arbiter();
    let request = frame(|out| {
        out.int(1);
        out.int(op::GET_DATA);
        out.string(BIG);
        out.bool(false);
    });
    let clients: Vec<TcpStream> = (0..16)
        .map(|_| {
            let mut stream = session(&arbiter);
            stream.write_all(&request.repeat(250)).expect("it takes this");
            stream
        })
        .collect();
    // Requests that arrive together were all processed when the first answer comes.
    clients.iter().for_each(|client| assert_eq!(client.peek(&mut [0]).expect("an answer"), 1));
    assert!(peak_mib(&mut arbiter) < 256, "{} MiB", peak_mib(&mut arbiter));
}

#[test]
fn strangers_among_the_members_take_no_memory() {
    let mut arbiter = arbiter();
    let half: Vec<u8> = [&(30u32 << 20).to_be_bytes()[..], &vec![0; 29 << 20]].concat();
    let strangers: Vec<TcpStream> = (0..20)
        .map(|_| {
            let mut stream = TcpStream::connect(arbiter.peer(0)).expect("it listens");
            // The arbiter may close the connection before everything is written.
            let _ = stream.write_all(&half);
            stream
        })
        .collect();
    assert!(peak_mib(&mut arbiter) < 128, "{} MiB", peak_mib(&mut arbiter));
    drop(strangers);
}

#[test]
fn silent_connections_keep_nobody_out() {
    let mut arbiter = arbiter();
    // A low limit of file descriptors, so that few connections reach it.
    let pid = arbiter.member(0).pid().to_string();
    let limited = Command::new("prlimit").args(["--pid", &pid, "--nofile=200"]).status().expect("util-linux");
    assert!(limited.success());
    let silent: Vec<TcpStream> = (0..400)
        .map(|number| {
            let address = if number % 2 == 0 { arbiter.address(0) } else { arbiter.peer(0) };
            TcpStream::connect(address).expect("it listens")
        })
        .collect();
    assert_eq!(four_letters(&arbiter.address(0), "ruok").as_deref(), Some("imok"));
    session(&arbiter);
    drop(silent);
}

#[test]
fn a_slow_hello_keeps_no_backup_out() {
    let vm = Vm::loopback("--timeout 1000 --guest transcript").unwrap();
    let primary = vm.primary(&vm.hosts[0], &[]).unwrap();
    let channel = primary.channel().unwrap();
    let mut slow = TcpStream::connect(&channel).expect("the primary listens");
    let mut hello = Vec::new();
    lockstep_machine::log::frame::encode(
        lockstep_machine::log::frame::FrameKind::Hello,
        0,
        0,
        &[0; 10_000],
        &mut hello,
    )
    .expect("a frame");
    std::thread::spawn(move || {
        for byte in hello {
            if slow.write_all(&[byte]).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    let _backup = vm.backup(&vm.hosts[1], &channel, &[]).unwrap();
    let console = primary.address("console").unwrap();
    eventually("the standby protects the guest", || (status(&console, None)?.state == Phase::Protected).then_some(()));
}
