//! Tests a pair whose arbiter is an ensemble of servers.
//!
//! The pair survives all that a pair with a register file survives, and also the loss of its primary together with any
//! one of the servers. While no server can be reached, a healthy pair continues to run, and no host goes on alone.

use std::time::{Duration, Instant};

use lockstep_testbed::ensemble::{Arbiters, Kind};
use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use support::etcd::Etcd;
use support::load::{Job, Load, kills};
use support::pair::{Pair, Setup};
use support::{Random, eventually, seed};

/// The kind of arbiter.
enum Arbiter {
    File,
    ZooKeeper(Arbiters),
    Etcd(Etcd),
}

impl Arbiter {
    /// A pair for this job, with its registers at a new path.
    fn setup(&self, job: Job, random: &mut Random) -> Setup {
        let path = format!("/pair-{:x}", random.below(u64::MAX));
        let arbiter = match self {
            Arbiter::File => None,
            Arbiter::ZooKeeper(servers) => Some(servers.uri(&path)),
            Arbiter::Etcd(servers) => Some(servers.uri(&path)),
        };
        Setup { arbiter, ..job.setup() }
    }

    fn member(&mut self, index: usize) -> &mut Process {
        match self {
            Arbiter::File => unreachable!("a file has no servers"),
            Arbiter::ZooKeeper(servers) => servers.member(index),
            Arbiter::Etcd(servers) => servers.member(index),
        }
    }

    fn leader(&self) -> usize {
        match self {
            Arbiter::File => 0,
            Arbiter::ZooKeeper(servers) => servers.leader().unwrap(),
            Arbiter::Etcd(servers) => servers.leader(),
        }
    }

    fn follower(&self) -> usize {
        match self {
            Arbiter::File => 0,
            Arbiter::ZooKeeper(servers) => servers.follower().unwrap(),
            Arbiter::Etcd(servers) => servers.follower(),
        }
    }

    fn serves(&mut self) {
        match self {
            Arbiter::File => {}
            Arbiter::ZooKeeper(servers) => servers.serves().unwrap(),
            Arbiter::Etcd(servers) => servers.serves(),
        }
    }
}

/// What happens to one of the arbiter's servers when the primary is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Double {
    Nothing,
    FollowerKilled,
    FollowerSilent,
    LeaderKilled,
    LeaderSilent,
}

/// Kills the primary and causes the server fault at the same time. Returns the time until the next output.
fn fail(arbiter: &mut Arbiter, double: Double, random: &mut Random) -> Duration {
    let mut pair = Pair::start(&arbiter.setup(Job::Typing, random));
    let mut load = Load::begin(Job::Typing, pair.console(), random);
    load.work_for(Duration::from_micros(random.below(200_000)), random);
    // A claim whose answer came too late has used up a generation.
    let next = load.console.seen().attached[0].generation + 1;
    let member = match double {
        Double::Nothing => None,
        Double::FollowerKilled | Double::FollowerSilent => Some(arbiter.follower()),
        Double::LeaderKilled | Double::LeaderSilent => Some(arbiter.leader()),
    };
    if let Some(member) = member {
        match double {
            Double::FollowerKilled | Double::LeaderKilled => arbiter.member(member).signal(Signal::SIGKILL),
            _ => arbiter.member(member).signal(Signal::SIGSTOP),
        }
    }
    let begun = Instant::now();
    pair.kill(0);
    let first = load.console.sees("the console moves to the standby", |seen| seen.first_output_in(next));
    load.work_for(Duration::from_millis(random.below(50)), random);
    let all = load.finish(random);
    assert!(all.attached.iter().all(|attachment| attachment.generation <= next));
    assert_eq!(pair.side_mut(1).ends().unwrap().code(), Some(0));
    if let Some(member) = member {
        match double {
            Double::FollowerKilled | Double::LeaderKilled => arbiter.member(member).restart().unwrap(),
            _ => arbiter.member(member).signal(Signal::SIGCONT),
        }
        arbiter.serves();
    }
    first.duration_since(begun)
}

fn survives(arbiter: &mut Arbiter, doubles: &[Double]) {
    let seed = seed();
    let mut random = Random::new(seed);
    for &double in doubles {
        let mut pauses = Vec::new();
        for round in 0..kills(1) {
            println!("seed {seed} round {round}: the primary killed, {double:?}");
            pauses.push(fail(arbiter, double, &mut random).as_secs_f64() * 1000.0);
        }
        pauses.sort_by(f64::total_cmp);
        let (middle, last) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
        println!("{double:?}: {} pauses, ms: median {middle:.1}, longest {last:.1}", pauses.len());
    }
}

const DOUBLES: [Double; 5] =
    [Double::Nothing, Double::FollowerKilled, Double::FollowerSilent, Double::LeaderKilled, Double::LeaderSilent];

#[test]
fn with_a_register_file() {
    survives(&mut Arbiter::File, &[Double::Nothing]);
}

#[test]
fn with_a_zookeeper_ensemble() {
    survives(&mut Arbiter::ZooKeeper(Arbiters::start(Kind::Debian, 3).unwrap()), &DOUBLES);
}

#[test]
fn with_our_own_arbiters() {
    survives(&mut Arbiter::ZooKeeper(Arbiters::start(Kind::Lockstep, 3).unwrap()), &DOUBLES);
}

#[test]
fn with_an_etcd_cluster() {
    survives(&mut Arbiter::Etcd(Etcd::start(3)), &DOUBLES);
}

/// When all servers die, the pair continues to run. When its backup dies too, the primary waits and holds its output.
/// It continues when the servers are back.
fn is_needed_only_to_go_on_alone(mut arbiter: Arbiter) {
    let mut random = Random::new(seed());
    let mut pair = Pair::start(&arbiter.setup(Job::Typing, &mut random));
    let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
    load.work_for(Duration::from_millis(50), &mut random);
    (0..3).for_each(|member| arbiter.member(member).kill());
    let heartbeats =
        |status: &lockstep_hypervisor::status::Status| Some((status.heartbeats_received, status.uptime_ms));
    let (before, since_ms) = pair.says(0, "its heartbeats", heartbeats);
    load.work_for(Duration::from_millis(200), &mut random);
    pair.says(0, "more heartbeats", |status| {
        (status.heartbeats_received > before + 10 && status.uptime_ms > since_ms + 2000).then_some(())
    });
    for side in 0..2 {
        let status = pair.status(side).expect("it runs");
        assert_eq!(status.state.as_str(), ["protected", "following"][side], "a healthy pair was disturbed");
    }
    for side in pair.sides() {
        side.hears("that it could not take over", |line| {
            line.contains("no server of the arbiter can be reached").then_some(())
        })
        .unwrap();
    }
    pair.kill(1);
    pair.waits_for(0, "asking");
    let released = pair.says(0, "what it has released", |status| Some(status.console.released_bytes));
    load.work_for(Duration::from_millis(50), &mut random);
    eventually("it asks in vain, repeatedly", || {
        (pair.side(0).said().iter().filter(|line| line.contains("no answer")).count() >= 2).then_some(())
    });
    let status = pair.status(0).expect("it waits");
    assert_eq!((status.state.as_str(), status.generation), ("asking", 1));
    assert_eq!(status.console.released_bytes, released, "released while waiting for the arbiter");
    (0..3).for_each(|member| arbiter.member(member).restart().unwrap());
    pair.waits_for(0, "unprotected");
    load.finish(&mut random);
}

#[test]
fn a_zookeeper_ensemble_is_needed_only_to_go_on_alone() {
    is_needed_only_to_go_on_alone(Arbiter::ZooKeeper(Arbiters::start(Kind::Debian, 3).unwrap()));
}

#[test]
fn our_own_arbiters_are_needed_only_to_go_on_alone() {
    is_needed_only_to_go_on_alone(Arbiter::ZooKeeper(Arbiters::start(Kind::Lockstep, 3).unwrap()));
}

#[test]
fn an_etcd_cluster_is_needed_only_to_go_on_alone() {
    is_needed_only_to_go_on_alone(Arbiter::Etcd(Etcd::start(3)));
}
