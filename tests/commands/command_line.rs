//! Tests that errors in the command line or on the host give one clear line on stderr, which says what to do, and an
//! exit status other than 0. There is never a backtrace or a panic.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output};

use lockstep_machine::log::frame;
use lockstep_machine::log::frame::FrameKind;
use lockstep_replication::message::{Envelope, Head, Hello, Kind, Message, Refusal, Role};
use lockstep_replication::{Identity, Settings};
use lockstep_testbed::process::Process;
use support::recording::image::image;
use support::recording::process::{lockstep, path, spawn, start, text};
use support::{lockstep_path, recording};

/// Checks that `output` has one error line that contains every text in `says`.
fn assert_one_line(output: &Output, says: &[&str]) {
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code().is_some_and(|code| code != 0), "{}", text(output));
    assert!(told.starts_with("lockstep: ") && told.ends_with('\n') && told.lines().count() == 1, "{}", text(output));
    for word in ["panicked", "backtrace", "RUST_", "Os {", "Error("] {
        assert!(!told.contains(word), "{}", text(output));
    }
    for word in says {
        assert!(told.contains(word), "must say `{word}`: {}", text(output));
    }
}

fn assert_refused(arguments: &[&str], says: &[&str]) {
    assert_one_line(&lockstep(arguments), says);
}

#[test]
fn arguments_that_make_no_sense() {
    assert_refused(&[], &["a subcommand is needed", "--help"]);
    assert_refused(&["run", "--gest", "shell"], &["--gest", "--guest", "--help"]);
    assert_refused(&["rum"], &["rum", "run", "--help"]);
    assert_refused(&["record"], &["--log", "--help"]);
    assert_refused(&["run", "--memory", "much"], &["much", "--memory"]);
    assert_refused(&["replay"], &["FILE"]);
    for help in [&["--help"][..], &["run", "--help"], &["--version"]] {
        let output = lockstep(help);
        assert!(output.status.success() && output.stderr.is_empty() && !output.stdout.is_empty(), "{}", text(&output));
    }
}

#[test]
fn a_backup_says_where_the_options_of_a_primary_belong() {
    let backup = |words: &[&'static str]| [&["backup", "--name", "vm", "--arbiter", "/nowhere"], words].concat();
    for words in [&["--memory", "1g"][..], &["--timeout=2s"], &["--start-alone"], &["--", "redis-server"]] {
        assert_refused(&backup(words), &["belongs to `lockstep primary`"]);
    }
    assert_refused(&backup(&["--colour"]), &["unexpected argument '--colour'"]);
}

#[test]
fn sizes_and_times_have_units() {
    assert_refused(&["run", "--memory", "1.5t"], &["1572864 MiB"]);
    let primary = ["primary", "--name", "vm", "--arbiter", "/nowhere", "--protect", "checkpoint=2s"];
    assert_refused(&primary, &["must be 5 to 1000 ms"]);
    assert_refused(&["status", "--watch", "--every", "2GiB"], &["--every", "like 500ms or 2s"]);
}

#[test]
fn guests_that_are_none() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = |name: &str, bytes: &[u8]| {
        let file = directory.path().join(name);
        std::fs::write(&file, bytes).expect("a file");
        file
    };
    let run = |guest: &Path, says: &[&str]| assert_refused(&["run", "--detached", "--guest", path(guest)], says);
    run(&file("text.elf", b"#!/bin/sh\necho no guest\n"), &["text.elf", "ELF"]);
    run(&file("empty.elf", b""), &["empty.elf", "ELF"]);
    run(&file("cut.elf", &lockstep_guests::IMAGE[..lockstep_guests::IMAGE.len() / 2]), &["cut.elf", "ELF"]);
    run(&file("header.elf", &lockstep_guests::IMAGE[..40]), &["header.elf", "ELF"]);
    let mut nameless = image(&[0xf4]);
    let note = nameless.windows(4).position(|bytes| bytes == b"Xen\0").expect("its note");
    nameless[note] = b'Y';
    run(&file("nopvh.elf", &nameless), &["nopvh.elf", "PVH"]);
    run(&directory.path().join("missing.elf"), &["missing.elf", "No such file"]);
    run(directory.path(), &["directory"]);
    assert_refused(&["run", "--guest", "shel"], &["shel", "mix", "ELF"]);
    assert_refused(&["run", "--guest", "probe-crash", "--", &"x".repeat(70_000)], &["70012", "65535"]);
    assert_refused(&["run", "--guest", "disk", "--", "fualts=1"], &["fualts", "did you mean faults=0|1?"]);
}

#[test]
fn memory_sizes_that_cannot_be() {
    for (size, named) in [("0", "0 MiB"), ("7", "7 MiB"), ("4", "4 MiB"), ("65538", "65538 MiB"), ("65", "65 MiB")] {
        assert_refused(
            &["run", "--detached", "--memory", size],
            &["--memory", named, "65536 MiB", "multiple of 2 MiB"],
        );
    }
    assert_refused(&["run", "--detached", "--memory", "18446744073709551615"], &["--memory"]);
    assert_refused(&["run", "--detached", "--memory", "-1"], &["-1", "--help"]);
}

#[test]
fn addresses_that_are_taken_or_none() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("its address").to_string();
    let directory = tempfile::tempdir().expect("a directory");
    let arbiter = path(directory.path());
    assert_refused(&["run", "--detached", "--control", &taken], &[&taken, "--control", "in use"]);
    let control = ["--name", "vm", "--arbiter", arbiter, "--control"];
    assert_refused(&[&["primary"], &control[..], &[&taken]].concat(), &[&taken, "--control", "in use"]);
    assert_refused(&[&["backup"], &control[..], &[&taken]].concat(), &[&taken, "--control", "in use"]);
    let free = [&["primary"], &control[..], &["127.0.0.1:0", "--channel"]].concat();
    assert_refused(&[&free[..], &[&taken]].concat(), &[&taken, "--channel", "in use"]);
    assert_refused(&[&free[..], &["nowhere"]].concat(), &["nowhere", "--channel"]);

    // The existing log file must not be lost.
    let log = directory.path().join("precious.log");
    std::fs::write(&log, b"an older log").expect("a file");
    assert_refused(&["record", "--detached", "--control", &taken, "--log", path(&log)], &[&taken, "in use"]);
    assert!(std::fs::read(&log).expect("the file") == b"an older log", "the older log is lost");
}

#[test]
fn files_and_directories_that_are_missing_or_none() {
    let directory = tempfile::tempdir().expect("a directory");
    let inside = |name: &str| directory.path().join(name);
    for command in ["primary", "backup"] {
        let missing = inside("nowhere");
        assert_refused(
            &[command, "--name", "vm", "--control", "127.0.0.1:0", "--arbiter", path(&missing)],
            &["nowhere", "--arbiter", "No such file"],
        );
    }
    let text = inside("text");
    std::fs::write(&text, "this is no log at all, but it is long enough to be one").expect("a file");
    for command in ["replay", "log"] {
        assert_refused(&[command, path(&text)], &["text", "not a lockstep"]);
        assert_refused(&[command, path(&inside("missing.log"))], &["missing.log", "No such file"]);
        assert_refused(&[command, path(directory.path())], &["directory"]);
    }
    // A log with another version of the format.
    let other = inside("other.log");
    recording::machine::write_log(&other, &recording::machine::boot("idle"), &[]);
    let mut bytes = std::fs::read(&other).expect("the log");
    bytes[4] = 77;
    std::fs::write(&other, bytes).expect("a file");
    for command in ["replay", "log"] {
        assert_refused(&[command, path(&other)], &["other.log", "version 77", &format!("version {}", frame::VERSION)]);
    }
    assert_refused(&["record", "--detached", "--log", path(&inside("nowhere/a.log"))], &["a.log", "No such file"]);
    assert_refused(&["primary", "--arbiter", path(directory.path()), "--name", "a/b"], &["name"]);
    for command in ["primary", "backup"] {
        assert_refused(&[command, "--arbiter", path(directory.path())], &["--name"]);
    }
    assert_refused(
        &["primary", "--name", "vm", "--arbiter", path(directory.path()), "--heartbeat", "200", "--timeout", "300"],
        &["--timeout", "--heartbeat"],
    );
}

#[test]
fn protection_by_checkpoints_that_cannot_be() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = directory.path().join("a.img");
    std::fs::File::create(&disk).and_then(|file| file.set_len(1 << 20)).expect("an image");
    let own_disk = format!("{},mode=separate", path(&disk));
    let refused = |options: &[&str], named: &[&str]| {
        let primary = ["primary", "--name", "vm", "--arbiter", path(directory.path()), "--guest", "idle", "--protect"];
        assert_refused(&[&primary[..], options].concat(), named);
    };
    refused(&["checkpoint=2"], &["--protect", "5 to 1000 ms"]);
    refused(&["snapshots"], &["--protect", "`checkpoint=MS`"]);
    refused(&["checkpoint", "--log-quorum", "2/3"], &["--log-quorum", "--protect checkpoint=50"]);
    refused(&["checkpoint=25", "--disk", &own_disk], &["mode=separate", "--protect checkpoint=25"]);
}

#[test]
fn networks_that_are_none() {
    let net = |spec: &'static str| ["run", "--guest", "idle", "--detached", "--control", "127.0.0.1:0", "--net", spec];
    assert_refused(&net("mac=52:54:00:00:00:01"), &["tap=NAME"]);
    assert_refused(&net("tap=ls-absent"), &["--net", "ip tuntap add ls-absent mode tap"]);
    assert_refused(&net("tap=lo"), &["--net", "`lo` is not a TAP device"]);
    assert_refused(&net("socket=/nonexistent/net"), &["--net", "/nonexistent/net"]);
    assert_refused(&["run", "--pcap", "/tmp/x.pcap"], &["--net"]);
}

/// Runs in a new mount namespace in which `/dev/kvm` is another device.
#[test]
fn a_host_without_kvm_says_so_when_it_is_asked_for() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("a.log");
    let ran = recording::machine::record(&recording::machine::boot("no-such-guest"), &log, Default::default());
    ran.end.expect("a log");
    let arbiter = path(directory.path());
    for arguments in [
        &["run", "--detached"][..],
        &["replay", path(&log)],
        &["primary", "--name", "vm", "--arbiter", arbiter, "--control", "127.0.0.1:0", "--channel", "127.0.0.1:0"],
        &["backup", "--name", "vm", "--arbiter", arbiter, "--control", "127.0.0.1:0"],
    ] {
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-c",
            "! [ -e /dev/kvm ] || mount --bind /dev/null /dev/kvm && exec \"$@\"",
            "sh",
            lockstep_path(),
        ]);
        command.args(arguments).args(["--backend", "kvm"]);
        assert_one_line(&spawn(command).output().unwrap(), &["/dev/kvm"]);
    }
}

/// A hello message that is compatible with the program under test.
fn hello(role: Role) -> Hello {
    let cpu = lockstep_machine::machine::cpuid::CpuKind::of(&recording::machine::boot("").cpuid).to_string();
    let me = Identity::new("lockstep", 7, "peer", &cpu).expect("names");
    Hello::new(role, &me, &Settings::default())
}

/// A backup's hello has no generation, and a primary's has one.
fn said(hello: Hello) -> Envelope {
    let generation = u64::from(hello.role == Role::Primary);
    Envelope { generation, message: Message::Hello(Box::new(hello)) }
}

/// Incompatible hello messages: another version of the protocol or a change of the message, and the texts that the
/// error must contain.
type PlacementError = (Option<u64>, fn(&mut Hello), &'static [&'static str]);

const MISFITS: [PlacementError; 3] = [
    (Some(99), |_| {}, &["version 99", "upgrade one release at a time"]),
    (None, |hello| hello.vm = "another".into(), &["`another`", "`lockstep`"]),
    (None, |hello| hello.cpu = "AcmeCorp 1.2.3".into(), &["AcmeCorp 1.2.3", "one kind"]),
];

fn send(stream: &mut TcpStream, kind: FrameKind, envelope: &Envelope, version: Option<u64>) {
    let (mut payload, mut bytes) = (Vec::new(), Vec::new());
    let (head, _) = envelope.encode(&mut payload);
    frame::encode(kind, version.unwrap_or(head.number), head.count, &payload, &mut bytes).expect("a frame");
    stream.write_all(&bytes).expect("the other side takes it");
}

/// Starts a host of a pair.
fn side(arguments: &[&str], directory: &Path) -> Process {
    let rest = ["--name", "lockstep", "--control", "127.0.0.1:0", "--host", "one", "--arbiter", path(directory)];
    start(&[arguments, &rest].concat())
}

/// A backup reports an incompatible primary, or the primary's refusal, and ends.
#[test]
fn a_primary_that_does_not_fit() {
    let directory = tempfile::tempdir().expect("a directory");
    let meet = |play: &dyn Fn(&mut TcpStream), says: &[&str]| {
        let primary = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = primary.local_addr().expect("its address").to_string();
        let backup = side(&["backup", "--primary", &address], directory.path());
        let (mut stream, _) = primary.accept().expect("the standby connects");
        play(&mut stream);
        // Read until the backup closes the connection. It may not have read everything.
        let _ = stream.read_to_end(&mut Vec::new());
        drop(stream);
        let mut output = backup.output().unwrap();
        let told = String::from_utf8(output.stderr).expect("text");
        // Skip the first line, which has the addresses. On a busy machine, another line reports what the process waits
        // for.
        let rest = told.lines().skip(1).filter(|line| !line.contains(": waiting for "));
        output.stderr = rest.map(|line| format!("{line}\n")).collect::<String>().into_bytes();
        assert_one_line(&output, says);
    };
    for (version, change, says) in MISFITS {
        let mut hello = hello(Role::Primary);
        change(&mut hello);
        let hello = said(hello);
        meet(&|stream| send(stream, FrameKind::Hello, &hello, version), says);
    }
    let hello = said(hello(Role::Backup));
    meet(&|stream| send(stream, FrameKind::Hello, &hello, None), &["both sides are standbys", "lockstep primary"]);
    let refuse = Envelope::refuse(Refusal::Version { ours: 98, theirs: 1 });
    meet(&|stream| send(stream, FrameKind::Refuse, &refuse, None), &["refused", "version 98", "one release at a time"]);
}

/// A primary refuses an incompatible backup, sends it the reason, and continues to wait for a compatible one.
#[test]
fn a_backup_that_does_not_fit() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut primary = side(&["primary", "--channel", "127.0.0.1:0"], directory.path());
    let address = primary.channel().unwrap();
    for (version, change, says) in MISFITS {
        let mut stream = TcpStream::connect(&address).expect("the primary listens");
        let mut hello = hello(Role::Backup);
        change(&mut hello);
        send(&mut stream, FrameKind::Hello, &said(hello), version);
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).expect("an answer, and an orderly end");
        let mut rest = answer.as_slice();
        let mut refusal = None;
        while let Some((frame, length)) = frame::parse(rest).expect("frames") {
            if frame.kind == FrameKind::Refuse {
                let head = Head { kind: Kind::Refuse, number: frame.number, count: frame.count };
                let envelope = Envelope::decode(head, frame.payload).expect("a refusal");
                refusal = Some(envelope.message);
            }
            rest = &rest[length..];
        }
        let Some(Message::Refuse(refusal)) = refusal else { panic!("no refusal in {answer:?}") };
        let refusal = refusal.to_string();
        assert!(says.iter().all(|word| refusal.contains(word)), "{refusal}: {says:?}");
        assert!(primary.ended().is_none(), "it must go on waiting");
    }
    primary.signal(nix::sys::signal::Signal::SIGTERM);
    let output = primary.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}
