//! Tests that ZooKeeper clients get the same results and errors from lockstep's arbiters as from ZooKeeper.
//!
//! One script of protocol behaviour and recipes (`tests/arbiters/zookeeper/script.txt`) runs with the crate
//! `zookeeper-client`, with kazoo, with Debian's `zkCli.sh` and with a client that writes the frames itself, against
//! one server and against three. The expected results were recorded from Debian's ZooKeeper. `LOCKSTEP_RECORD=1`
//! records them again, and `LOCKSTEP_SERVERS=3` checks them against three of its servers.

use std::net::SocketAddr;

use lockstep_os::task::Runtime;
use lockstep_testbed::ensemble::{Arbiters, Kind, Settings};
use support::count_from;
use zookeeper_client::{Acls, Client, CreateMode};

use crate::zookeeper::cli::Cli;
use crate::zookeeper::driver::{Driver, Program};
use crate::zookeeper::library::{Library, barrier};
use crate::zookeeper::script::{Script, hasty_reads};
use crate::zookeeper::{Outcome, SCRIPT, rewritten, run};

/// What the client that writes the frames itself can do.
const RAW: &[&str] = &[
    "attach",
    "big",
    "container",
    "descendants",
    "ephemerals",
    "multi",
    "multi-errors",
    "multi-read",
    "null-data",
    "persistent-watch",
    "quick",
    "raw",
    "remove-watch",
    "set-persistent-watches",
    "set-watches",
    "stat-of-create",
    "stat-of-write",
    "timeout",
    "whoami",
];

const KAZOO: &[&str] =
    &["attach", "big", "multi", "multi-errors", "null-data", "quick", "stat-of-create", "stat-of-write"];

/// Constructors of the clients. Each client is created in the thread that runs it.
fn clients() -> Vec<fn() -> Box<dyn Driver>> {
    vec![
        || Box::new(Program::python("raw", "raw_driver.py", RAW)),
        || Box::new(Library::new()),
        || Box::new(Program::python("kazoo", "kazoo_driver.py", KAZOO)),
        || Box::new(Cli::default()),
    ]
}

/// Runs the script with every client against these members, all at the same time.
fn judge(script: &Script, members: &[SocketAddr]) {
    let only = std::env::var("LOCKSTEP_CLIENT").ok();
    let outcomes: Vec<(&'static str, Outcome)> = std::thread::scope(|scope| {
        let start = |client: fn() -> Box<dyn Driver>| {
            let only = &only;
            scope.spawn(move || {
                let mut driver = client();
                let name = driver.name();
                let wanted = only.as_ref().is_none_or(|only| only == name);
                wanted.then(|| (name, run(script, driver.as_mut(), members)))
            })
        };
        let threads: Vec<_> = clients().into_iter().map(start).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("a client ran to the end")).collect()
    });
    let mut differences = Vec::new();
    for (name, outcome) in &outcomes {
        println!("{name}: {} of {} steps executed", outcome.executed, script.steps.len());
        differences.extend(outcome.differences.iter().cloned());
        let promised = script.executes.get(*name).copied().unwrap_or_default();
        if outcome.executed != promised {
            differences
                .push(format!("{name} has executed {} steps, the script's head says {promised}", outcome.executed));
        }
    }
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}

fn script() -> Script {
    let text = std::fs::read_to_string(SCRIPT).expect("the script can be read");
    Script::parse(&text).unwrap_or_else(|error| panic!("{SCRIPT}: {error}"))
}

/// Records the script's results again with the raw client. Review the difference before you commit it.
fn record(members: &[SocketAddr]) {
    let text = std::fs::read_to_string(SCRIPT).expect("the script can be read");
    let outcome = run(&script(), &mut Program::python("raw", "raw_driver.py", RAW), members);
    std::fs::write(SCRIPT, rewritten(&text, &outcome)).expect("the script can be written");
}

/// Servers with short times, so that the script does not wait long.
fn servers(kind: Kind, count: usize) -> Arbiters {
    let settings = Settings {
        tick_ms: 250,
        session_ms: [500, 40_000],
        container_ms: 200,
        ttl: false,
        sync: false,
        patient: true,
        ..Settings::default()
    };
    Arbiters::start_with(kind, count, settings, |_| None).unwrap()
}

fn sockets(servers: &Arbiters) -> Vec<SocketAddr> {
    (0..servers.count()).map(|index| servers.address(index).parse().expect("an IP address and a port")).collect()
}

fn serves_as_the_script_says(kind: Kind, count: usize) {
    let servers = servers(kind, count);
    judge(&script(), &sockets(&servers));
}

#[test]
fn zookeeper_does_what_the_script_says() {
    if std::env::var_os("LOCKSTEP_RECORD").is_some() {
        return record(&sockets(&servers(Kind::Debian, 1)));
    }
    serves_as_the_script_says(Kind::Debian, count_from("LOCKSTEP_SERVERS", 1) as usize);
}

/// Behind a barrier, every member knows each change of which any client got an answer. The script's results depend on
/// this. A `sync` is not enough: the leader of a ZooKeeper ensemble may be the last to apply a change.
#[test]
fn behind_a_barrier_nothing_is_old() {
    let servers = servers(Kind::Debian, 3);
    let (leader, follower) = (servers.leader().unwrap(), servers.follower().unwrap());
    let runtime = Runtime::single_threaded().expect("a runtime");
    runtime.block_on(async {
        let writer = Client::connect(&servers.address(follower)).await.expect("a session");
        let reader = Client::connect(&servers.address(leader)).await.expect("a session");
        let open = CreateMode::Persistent.with_acls(Acls::anyone_all());
        writer.create("/told", b"", &open).await.expect("a node");
        for round in 0..300u32 {
            writer.set_data("/told", &round.to_be_bytes(), None).await.expect("it is written");
            barrier(&reader).await.expect("an answer");
            let (told, _) = reader.get_data("/told").await.expect("it is read");
            assert_eq!(told, round.to_be_bytes(), "round {round}");
        }
    });
}

#[test]
fn one_arbiter_does_what_the_script_says() {
    serves_as_the_script_says(Kind::Lockstep, 1);
}

#[test]
fn three_arbiters_do_what_the_script_says() {
    serves_as_the_script_says(Kind::Lockstep, 3);
}

#[test]
fn the_script_reads_nothing_before_it_is_there() {
    let hasty = hasty_reads(&script());
    assert!(hasty.is_empty(), "reads of what another has just written, without a sync, in lines {hasty:?}");
}
