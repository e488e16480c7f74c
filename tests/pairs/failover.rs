//! Tests that the guest survives the failure of either host at any time, by SIGKILL, SIGSTOP, a cut connection or a
//! slow link.
//!
//! A console client sees one guest that answers every line exactly once and in order. A host that resumes too late
//! releases no output. `scripts/campaign failover` runs the long version.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use support::load::{Job, LOADS, Load, kills};
use support::net::print_pauses;
use support::pair::{Pair, lost};
use support::{Random, eventually, seed};

/// The failure of a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    KillPrimary,
    KillBackup,
    /// The host is stopped and resumes later.
    StopPrimary,
    StopBackup,
    /// The logging channel is closed between two healthy hosts.
    Cut,
    /// The logging channel stays open but delivers nothing.
    Silence,
    /// The primary is killed while the link is slower than its log.
    KillSlow,
}

/// The pauses at the console, by cause.
#[derive(Default)]
struct Pauses {
    killed: Vec<Duration>,
    silent: Vec<Duration>,
}

fn fail(failure: Failure, job: Job, random: &mut Random, pauses: &mut Pauses) {
    let mut pair = Pair::start(&job.setup());
    let witness = pair.witness(0).attached();
    if failure == Failure::KillSlow {
        pair.relay().rule(|rules| rules.bytes_per_second = 30_000);
    }
    let mut load = Load::begin(job, pair.console(), random);
    load.work_for(Duration::from_micros(random.below(250_000)), random);
    let begun = Instant::now();
    // The host that continues. `None`: either may win.
    let survivor = match failure {
        Failure::KillPrimary | Failure::KillSlow => {
            pair.kill(0);
            Some(1)
        }
        Failure::KillBackup => {
            pair.kill(1);
            Some(0)
        }
        Failure::StopPrimary => {
            pair.signal(0, Signal::SIGSTOP);
            Some(1)
        }
        Failure::StopBackup => {
            pair.signal(1, Signal::SIGSTOP);
            Some(0)
        }
        Failure::Cut => {
            pair.relay().cut();
            None
        }
        Failure::Silence => {
            pair.relay().freeze(true);
            None
        }
    };
    load.work_for(Duration::from_millis(random.below(50)), random);
    let alive = |side: usize| {
        let state = pair.status(side).map(|status| status.state.to_string());
        matches!(state.as_deref(), Some("unprotected")).then_some(side)
    };
    let survivor = match survivor {
        Some(side) => eventually("the survivor goes on alone", || alive(side)),
        None => eventually("one goes on alone", || alive(0).or_else(|| alive(1))),
    };
    if survivor == 1 {
        let first = load.console.sees("the console moves to the standby", |seen| {
            let moved = seen.attached.iter().any(|attachment| attachment.generation == 2);
            let first = seen.first_output_in(2);
            (moved && (first.is_some() || !load.goes_on(seen))).then_some(first)
        });
        // An idle guest only prints after input, so its next output does not show the pause.
        if let (Some(first), true) = (first, job != Job::Idle) {
            let pause = first.duration_since(begun);
            match failure {
                Failure::KillPrimary => pauses.killed.push(pause),
                Failure::StopPrimary => pauses.silent.push(pause),
                _ => {}
            }
        }
    }
    let before_waking = witness.seen().output.clone();
    load.work_for(Duration::from_millis(random.below(100)), random);
    match failure {
        Failure::StopPrimary => {
            pair.signal(0, Signal::SIGCONT);
            lost(pair.side_mut(0));
        }
        Failure::StopBackup => {
            pair.signal(1, Signal::SIGCONT);
            lost(pair.side_mut(1));
        }
        Failure::Cut | Failure::Silence => {
            lost(pair.side_mut(1 - survivor));
        }
        Failure::KillPrimary | Failure::KillBackup | Failure::KillSlow => {}
    }
    let all = load.finish(random);
    // All output of the first primary is part of the final output. It released nothing after it resumed.
    let witnessed = witness.seen().output.clone();
    assert!(all.output.starts_with(&witnessed), "the first primary let out something that never happened");
    if failure == Failure::StopPrimary {
        let late = witnessed.len() - before_waking.len();
        let acknowledged = pair.relay().account(|account| account.covered_bytes());
        assert!(witnessed.len() as u64 <= acknowledged, "{late} bytes after waking, {acknowledged} acknowledged");
    }
    assert!(all.attached.iter().all(|attachment| attachment.generation <= 2));
    let ended = pair.side_mut(survivor).ends().unwrap();
    assert_eq!(ended.code(), all.ended.map(|(_, code)| code.into()), "the survivor ends as its guest did");
}

fn rounds(failures: &[Failure], short: u64) {
    let seed = seed();
    let mut random = Random::new(seed);
    let mut pauses = Pauses::default();
    let rounds = kills(short);
    for round in 0..rounds {
        let failure = failures[round as usize % failures.len()];
        // Use another load each time, even if each failure occurs only once.
        let job = LOADS[(seed % LOADS.len() as u64 + round / failures.len() as u64) as usize % LOADS.len()];
        println!("seed {seed} round {round}: {failure:?} while {job:?}");
        fail(failure, job, &mut random, &mut pauses);
    }
    println!("{rounds} failures survived ({failures:?})");
    print_pauses("SIGKILL to the first new output", &mut pauses.killed);
    print_pauses("SIGSTOP to the first new output", &mut pauses.silent);
}

#[test]
fn the_guest_survives_the_death_of_its_primary() {
    rounds(&[Failure::KillPrimary], 2);
}

#[test]
fn the_guest_survives_the_death_of_its_backup() {
    rounds(&[Failure::KillBackup], 1);
}

#[test]
fn a_host_that_wakes_up_too_late_has_lost() {
    rounds(&[Failure::StopPrimary, Failure::StopBackup], 2);
}

#[test]
fn the_guest_survives_its_network() {
    rounds(&[Failure::Cut, Failure::Silence, Failure::KillSlow], 3);
}
