//! Tests a backup that diverges from its primary. The backup detects it, reports the position, keeps the log and stops.
//! The primary continues in safe mode, and console clients notice nothing. A proxy in the logging channel causes the
//! divergence: it changes the check value of one output and corrects all checksums.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::thread;

use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::entry::Body;
use lockstep_machine::log::frame;
use lockstep_machine::log::frame::FrameKind;
use lockstep_machine::log::stream::EntryStream;
use lockstep_replication::message::ENTRIES_HEAD;
use lockstep_testbed::pair::{Vm, words};
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::proxy::{Carrier, Proxy};
use lockstep_testbed::store::Store;
use support::console::{Console, reports, status};
use support::{eventually, lockstep_path};

/// The index of the changed output.
const FORGED: u64 = 12;

/// Passes on all data, but changes one output.
fn forge(mut from: TcpStream, mut to: TcpStream) {
    let (mut stream, mut encoder, mut outputs) = (EntryStream::new(), Encoder::new(), 0);
    let (mut inbox, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
    while let Ok(read @ 1..) = from.read(&mut chunk) {
        inbox.extend_from_slice(&chunk[..read]);
        let (mut used, mut out) = (0, Vec::new());
        while let Some((frame, length)) = frame::parse(&inbox[used..]).expect("the primary sends frames") {
            let mut payload = frame.payload.to_vec();
            if frame.kind == FrameKind::Entries {
                let (head, mut rest) = frame.payload.split_at(ENTRIES_HEAD);
                payload = head.to_vec();
                stream.begin(frame.number, frame.count).expect("the entries follow each other");
                while let Some(mut entry) = stream.next(&mut rest).expect("the primary sends entries") {
                    if let Body::Output { check, .. } = &mut entry.body {
                        outputs += 1;
                        *check ^= u32::from(outputs == FORGED);
                    }
                    encoder.encode(&entry, &mut payload).expect("an entry");
                }
            }
            frame::encode(frame.kind, frame.number, frame.count, &payload, &mut out).expect("a frame");
            used += length;
        }
        inbox.drain(..used);
        if to.write_all(&out).is_err() {
            break;
        }
    }
    // Close the other side too.
    let _ = to.shutdown(Shutdown::Both);
}

/// Passes on all data.
fn pass(mut from: TcpStream, mut to: TcpStream) {
    let _ = std::io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Both);
}

/// The link of a proxy in the logging channel.
struct Forger;

impl Carrier for Forger {
    fn carry(self: Arc<Self>, backup: TcpStream, primary: TcpStream) -> std::io::Result<()> {
        let (from, to) = (backup.try_clone()?, primary.try_clone()?);
        thread::spawn(move || pass(from, to));
        thread::spawn(move || forge(primary, backup));
        Ok(())
    }
}

/// Lets a backup follow the primary until it has diverged. Returns it, and a client of the primary's console.
/// `before` is called when the guest runs.
fn diverges(vm: &Vm, primary: &Process, before: impl FnOnce()) -> (Process, Console) {
    let channel = primary.channel().unwrap().parse().unwrap();
    let forger = Proxy::with(Ipv4Addr::LOCALHOST.into(), channel, Forger).expect("a port");
    let mut backup = vm.backup(&vm.hosts[1], &forger.address().to_string(), &[]).unwrap();
    let client = Console::attach(&[primary.control().unwrap()], None);
    client.shows("transcript\r\n");
    before();
    for _ in 0..FORGED {
        client.type_bytes(b"a line\r");
    }
    assert_eq!(backup.ends().unwrap().code(), Some(3), "{:?}", backup.said());
    (backup, client)
}

#[test]
fn a_primary_that_cannot_write_the_next_snapshot_says_so_and_gets_a_backup_once_it_can() {
    let store = Store::start(None, tempfile::tempdir_in(support::scratch()).unwrap(), "16M").unwrap();
    let mut vm = Vm::loopback("").unwrap();
    vm.arbiter = store.arbiter.clone();
    let temporary = store.files.path().join("temporary");
    std::fs::create_dir(&temporary).unwrap();
    let mut command = lockstep(["primary", "--name", "vm", "--arbiter", &vm.arbiter]);
    command.args(words("--host alpha --control 127.0.0.1:0 --channel 127.0.0.1:0 --log-quorum 2/3"));
    command.args(words("--timeout 1000 --guest transcript")).env("LOCKSTEP_LOG", "lockstep=info");
    command.env("TMPDIR", &temporary);
    let primary = Process::start("primary", command, None).unwrap();
    diverges(&vm, &primary, || std::fs::remove_dir_all(&temporary).unwrap());
    reports(&primary, "the reason", |status| status.waits_for.as_ref()?.contains("No such file").then_some(()));
    reports(&primary, "that only a join waits", |status| status.blocked_by().is_none().then_some(()));
    std::fs::create_dir(&temporary).unwrap();
    let _next = vm.backup(&vm.hosts[1], &primary.channel().unwrap(), &[]).unwrap();
    reports(&primary, "protection", |status| (status.state.as_str() == "protected").then_some(()));
}

#[test]
fn a_backup_that_diverges_stops_and_keeps_the_log_and_the_primary_goes_on() {
    let vm = Vm::loopback("--timeout 1000 --guest transcript").unwrap();
    let primary = vm.primary(&vm.hosts[0], &[]).unwrap();
    let (channel, console) = (primary.channel().unwrap(), primary.control().unwrap());
    let (backup, client) = diverges(&vm, &primary, || ());
    backup.hears("what differs", |line| line.contains("diverged at entry").then_some(())).unwrap();
    let log = backup.hears("where the log is", |line| Some(line.split_once("lockstep replay ")?.1.to_owned())).unwrap();
    let replayed = Command::new(lockstep_path()).args(["replay", &log]).output().expect("lockstep");
    assert_eq!(replayed.status.code(), Some(3), "{replayed:?}");
    assert!(String::from_utf8_lossy(&replayed.stdout).starts_with("diverged at entry "), "{replayed:?}");
    std::fs::remove_file(&log).expect("the log was kept");

    eventually("the primary is unprotected", || {
        (status(&console, None)?.role == lockstep_hypervisor::status::Role::Unprotected).then_some(())
    });
    client.type_bytes(b"after it\r");
    client.shows("after it sum=");

    // The next backup gets states, also after the roles have changed.
    let next = vm.backup(&vm.hosts[1], &channel, &[]).unwrap();
    let consoles = [console.clone(), next.control().unwrap()];
    let client = Console::attach(&consoles, None);
    for (at, line) in consoles.iter().zip(["in safe mode", "after a switch"]) {
        eventually("it is protected in safe mode", || {
            status(at, None).filter(|status| status.state.as_str() == "protected")?.safe_mode().map(drop)
        });
        client.type_bytes(format!("{line}\r").as_bytes());
        client.shows(&format!("{line} sum="));
        assert!(Command::new(lockstep_path()).args(["switch", at]).status().unwrap().success());
    }
}
