//! Tests that PostgreSQL and SQLite in the README's cluster lose no commit when all hosts lose their power under load,
//! and their disks what was not flushed. With a machine log, their sessions go on as well. In every third round, one
//! host stays down until the data has been found.
//!
//! `scripts/campaign cluster-power` runs the long version. `LOCKSTEP_ROUNDS` sets the number of power failures.

mod sqlite;

use std::time::Duration;

use lockstep_testbed::process::program;
use support::computers::Computers;
use support::net::tellers::{Tellers, audit};
use support::readme::{self, HOSTS};
use support::{Random, count_from, eventually};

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

fn boot(computers: &Computers, hosts: &[&str]) {
    // Any command boots a computer that is down.
    for booting in hosts.iter().map(|host| computers.start(host, "true")).collect::<Vec<_>>() {
        booting.ends().unwrap();
    }
}

/// Boots the hosts after the power failure of this round, which counts from 1, and calls `check`.
fn recover<T>(computers: &Computers, round: u64, has_log: bool, check: impl FnOnce() -> T) -> T {
    if !round.is_multiple_of(3) {
        boot(computers, &HOSTS);
        return check();
    }
    let mut hosts = HOSTS;
    hosts.rotate_left((round / 3 % 3) as usize);
    println!("{} stays down", hosts[0]);
    boot(computers, &hosts[1..]);
    if !has_log {
        // The agents cannot know that the silent host does not run the guest.
        eventually("the VM is restarted", || computers.start("you", "lockstep restart db").ends().ok());
    }
    let checked = check();
    boot(computers, &hosts[..1]);
    checked
}

/// Boots the VM by hand. That also ends a row of losses, with each of which the pause before a restart doubles.
fn boot_anew(computers: &Computers) {
    computers.run("you", "lockstep stop db && lockstep protect db --boot-anew");
}

/// Checks each session's commits. The answer to its last one may not have arrived.
#[track_caller]
fn are_kept(round: u64, told: &[u64], stored: &[u64]) {
    let is_kept = told.iter().zip(stored).all(|(told, stored)| (*told..=told + 1).contains(stored));
    assert!(is_kept, "round {round}: clients were told of {told:?} commits, and there are {stored:?}");
}

#[test]
fn with_a_log_the_sessions_go_on() {
    let (rounds, mut random) = plan();
    let computers = &readme::cluster(&program(), "");
    let tellers = Tellers::begin(computers, &mut random);
    for round in 1..=rounds {
        cut_power(computers, &tellers, &mut random);
        recover(computers, round, true, || tellers.go_on(2));
    }
    let told = tellers.end();
    // After a boot, nothing comes from the guest's memory.
    boot_anew(computers);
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
        let stored = recover(computers, round, false, || audit(computers));
        are_kept(round, &told, &stored);
        commits = stored.iter().sum();
        if round % 4 == 0 {
            boot_anew(computers);
            assert_eq!(audit(computers), stored);
        }
        tellers = Tellers::resume(computers, &mut random, Duration::ZERO, &stored);
    }
    tellers.finish();
    println!("{rounds} power failures without a log: {commits} commits, none lost");
}
