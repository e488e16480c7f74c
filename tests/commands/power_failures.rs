//! Tests that PostgreSQL in the README's cluster loses no commit when all hosts lose their power under load, and their
//! disks what was not flushed. With a machine log, its sessions go on as well.
//!
//! `scripts/campaign cluster-power` runs the long version. `LOCKSTEP_ROUNDS` sets the number of power failures.

use std::time::Duration;

use lockstep::testbed::process::program;
use support::computers::Computers;
use support::net::tellers::{Tellers, audit};
use support::readme::{self, HOSTS};
use support::{Random, count_from};

/// The number of power failures, and the choices of their moments.
fn plan() -> (u64, Random) {
    let seed = count_from("LOCKSTEP_SEED", 1);
    println!("LOCKSTEP_SEED={seed}");
    (count_from("LOCKSTEP_ROUNDS", 2), Random::new(seed))
}

/// Cuts the power at a random moment under load. That may be while the cluster still heals from the last time.
fn cut_power(computers: &Computers, tellers: &Tellers, random: &mut Random) {
    tellers.go_on(2);
    std::thread::sleep(Duration::from_millis(random.below(2000)));
    assert!(!tellers.have_failed(), "a session has broken:\n{}", computers.run("you", "lockstep logs db"));
    computers.crash_together(&HOSTS);
}

fn boot(computers: &Computers) {
    // Any command boots a computer that is down.
    for booting in HOSTS.map(|host| computers.start(host, "true")) {
        booting.ends().unwrap();
    }
}

#[test]
fn with_a_log_the_sessions_go_on() {
    let (rounds, mut random) = plan();
    let computers = &readme::cluster(&program(), "");
    let tellers = Tellers::begin(computers, &mut random);
    for _ in 0..rounds {
        cut_power(computers, &tellers, &mut random);
        boot(computers);
    }
    tellers.go_on(2);
    let told = tellers.end();
    // After a boot, nothing comes from the guest's memory.
    computers.run("you", "lockstep stop db && lockstep protect db --boot-anew");
    assert_eq!(audit(computers), told, "what is there, and what was committed");
    println!("{rounds} power failures with a log: {} commits, none lost", told.iter().sum::<u64>());
}

#[test]
fn without_a_log_it_boots_with_every_commit() {
    let (rounds, mut random) = plan();
    let computers = &readme::cluster(&program(), "--log-quorum none --restart always");
    let (mut tellers, mut commits) = (Tellers::begin(computers, &mut random), 0);
    // The image's entry point does not flush the settings that it writes.
    computers.run("you", "lockstep exec db -- sync");
    for round in 1..=rounds {
        cut_power(computers, &tellers, &mut random);
        let told = tellers.give_up();
        boot(computers);
        let stored = audit(computers);
        // The answer to a session's last commit may not have arrived.
        let is_kept = told.iter().zip(&stored).all(|(told, stored)| (*told..=told + 1).contains(stored));
        assert!(is_kept, "round {round}: clients were told of {told:?} commits, and there are {stored:?}");
        commits = stored.iter().sum();
        // The pause before a restart doubles with each loss in a row.
        if round % 4 == 0 {
            computers.run("you", "lockstep stop db && lockstep protect db --boot-anew");
            assert_eq!(audit(computers), stored);
        }
        tellers = Tellers::resume(computers, &mut random, Duration::ZERO, &stored);
    }
    tellers.finish();
    println!("{rounds} power failures without a log: {commits} commits, none lost");
}
