//! Tests that lockstep's arbiters answer any sequence of frames as ZooKeeper does: with the same replies, errors, stats
//! and watch events, and by closing the same connections.
//!
//! The same random sequences of valid and invalid requests are sent to two servers
//! (`tests/arbiters/zookeeper/differential.py`), and all answers are compared. `LOCKSTEP_SECONDS` sets the time for
//! each pair of servers.
//!
//! The comparison itself is tested too: ZooKeeper does not differ from itself, as one server or as
//! `LOCKSTEP_SERVERS`. A proxy that changes one thing in a server's answers is always found: a run tries
//! `LOCKSTEP_BUGS` of its changes.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Output, Stdio};
use std::time::Instant;

use lockstep_testbed::ensemble::{Arbiters, Kind, Settings};
use support::{Random, count_from, seed};

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/arbiters/zookeeper");

/// New servers, because the root node and all counters must be equal at the beginning. Periodic events are disabled, so
/// that nothing changes by itself.
fn servers(kind: Kind, count: usize) -> Arbiters {
    let settings = Settings {
        session_ms: [1000, 40_000],
        container_ms: 3_600_000,
        ttl: false,
        sync: false,
        patient: true,
        ..Settings::default()
    };
    Arbiters::start_with(kind, count, settings, |_| None).unwrap()
}

/// Compares two servers or ensembles.
fn compare(one: &str, other: &str, seed: u64, seconds: u64, arguments: &[&str]) -> Output {
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-B", "differential.py", one, other]).current_dir(PROGRAMS);
    command.args(["--seed", &seed.to_string(), "--seconds", &seconds.to_string()]).args(arguments);
    command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"))
}

/// Requests that are left out. In ZooKeeper, a client with a wrong password can make the server close the connection of
/// another client's session; Lockstep's arbiter does not do that. And each member of an ensemble only knows the watches
/// of its own clients.
const WITHOUT: &str = "wrong-password,checkWatches";

#[track_caller]
fn agree(one: &Arbiters, other: &Arbiters, arguments: &[&str]) {
    let output = compare(&one.addresses(), &other.addresses(), seed(), count_from("LOCKSTEP_SECONDS", 2), arguments);
    let said = String::from_utf8_lossy(&output.stdout);
    println!("{said}");
    assert!(output.status.success(), "they differ:\n{said}{}", String::from_utf8_lossy(&output.stderr));
}

/// What has to occur in a run, so that it counts as a comparison: every request with success and with its specific
/// errors, and every event.
const SEEN: &[&str] = &[
    "NodeCreated",
    "NodeDeleted",
    "NodeDataChanged",
    "NodeChildrenChanged",
    "create: Ok",
    "create: NodeExists",
    "create: NoNode",
    "create: BadArguments",
    "create: InvalidACL",
    "create: NoChildrenForEphemerals",
    "create2: Ok",
    "createContainer: Ok",
    "createTTL: Unimplemented",
    "delete: Ok",
    "delete: NoNode",
    "delete: BadVersion",
    "delete: NotEmpty",
    "exists: Ok",
    "getData: Ok",
    "getData: NoAuth",
    "setData: Ok",
    "setData: BadVersion",
    "setData: NoAuth",
    "getACL: Ok",
    "setACL: Ok",
    "getChildren: Ok",
    "getChildren2: Ok",
    "sync: Ok",
    "multi: Ok",
    "multi: MarshallingError",
    "multiRead: Ok",
    "check: NoNode",
    "addWatch: Ok",
    "removeWatches: Ok",
    "removeWatches: NoWatcher",
    "setWatches: Ok",
    "setWatches2: Ok",
    "auth: Ok",
    "auth: AuthFailed",
    "getEphemerals: Ok",
    "getAllChildrenNumber: Ok",
    "closeSession: Ok",
    "unknown: Unimplemented",
];

#[test]
fn zookeeper_agrees_with_itself() {
    let count = count_from("LOCKSTEP_SERVERS", 1) as usize;
    let (one, other) = (servers(Kind::Debian, 1), servers(Kind::Debian, count));
    agree(&one, &other, if count > 1 { &["--without", WITHOUT] } else { &[] });
}

#[test]
fn an_arbiter_agrees_with_a_zookeeper() {
    let (one, other) = (servers(Kind::Debian, 1), servers(Kind::Lockstep, 1));
    // The rarest of what has to be seen occurs in one of seven sequences.
    agree(&one, &other, &["--without", WITHOUT, "--see", &SEEN.join(","), "--rounds", "2000"]);
}

#[test]
fn three_arbiters_agree_with_a_zookeeper() {
    let (one, three) = (servers(Kind::Debian, 1), servers(Kind::Lockstep, 3));
    agree(&one, &three, &["--without", WITHOUT]);
}

/// A proxy that changes answers. It ends when this value is dropped.
struct Tampering {
    child: Child,
    address: String,
}

impl Tampering {
    fn before(target: &str, bug: &str) -> Tampering {
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-B", "tamper.py", target, bug]).current_dir(PROGRAMS).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        let mut port = String::new();
        BufReader::new(child.stdout.take().expect("stdout is a pipe")).read_line(&mut port).expect("it says its port");
        Tampering { child, address: format!("127.0.0.1:{}", port.trim()) }
    }
}

impl Drop for Tampering {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Debian's ZooKeeper sometimes opens a session only when another request arrives. That is no difference.
#[test]
fn a_session_may_need_another_request() {
    let (one, other) = (servers(Kind::Lockstep, 1), servers(Kind::Lockstep, 1));
    let late = Tampering::before(&other.address(0), "late-session");
    let output = compare(&one.address(0), &late.address, seed(), 60, &["--rounds", "1", "--steps", "5"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn what_is_spoilt_is_found() {
    const BUGS: [&str; 16] = [
        "error",
        "version",
        "cversion",
        "owner",
        "pzxid",
        "mtime",
        "lost-event",
        "doubled-event",
        "late-event",
        "child",
        "sequence",
        "multi-error",
        "backwards",
        "trailing",
        "swapped",
        "stays-open",
    ];
    // These start sooner than ZooKeeper.
    let (one, other) = (servers(Kind::Lockstep, 1), servers(Kind::Lockstep, 1));
    let seed = seed();
    // The bugs stay in their order, because the last one leaves the servers different.
    let (mut random, mut bugs) = (Random::new(seed), BUGS.to_vec());
    while bugs.len() as u64 > count_from("LOCKSTEP_BUGS", 4) {
        bugs.remove(random.below(bugs.len() as u64) as usize);
    }
    for bug in bugs {
        if bug == "stays-open" {
            // The proxy only changed answers, not data: without it, the two servers still agree.
            let output =
                compare(&one.address(0), &other.address(0), seed, 60, &["--without", WITHOUT, "--rounds", "5"]);
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        }
        let begun = Instant::now();
        let tampering = Tampering::before(&other.address(0), bug);
        // With the last injected bug, a server is silent where it should close the connection.
        let timeout = if bug == "stays-open" { "1" } else { "10" };
        let arguments = ["--without", WITHOUT, "--cut-seconds", "0", "--patience", timeout];
        let output = compare(&one.address(0), &tampering.address, seed, 60, &arguments);
        let said = String::from_utf8_lossy(&output.stdout);
        let (first, errors) = (said.lines().next().unwrap_or_default(), String::from_utf8_lossy(&output.stderr));
        println!("{bug}, {} ms: {first}", begun.elapsed().as_millis());
        assert_eq!(output.status.code(), Some(1), "{bug} is not found: {said}{errors}");
        assert!(first.contains("differs"), "{bug} is not found, but: {said}{errors}");
    }
}
