//! Tests that a backup can join at any time: before the guest boots, right after that, during much output, during
//! input, and during a pause. From then on the guest survives its host. The console client sees the output without gaps
//! or duplicates, and no input is lost.

use std::time::Duration;

use lockstep_hypervisor::status::Status;
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::Site;
use support::linux::postgres_image;
use support::load::{Job, Load, kills};
use support::pair::{Pair, Setup};
use support::{Random, seed};

/// Under constant load, a backup joins and the primary dies, `LOCKSTEP_KILLS` times.
fn joins_under(job: Job, joins: u64) {
    let mut random = Random::new(seed());
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &job.setup());
    let mut load = Load::begin(job, pair.console(), &mut random);
    let mut lives = 0;
    for _ in 0..kills(joins) {
        load.work_for(Duration::from_micros(random.below(150_000)), &mut random);
        pair.joins(1 - lives);
        // The load continues while the state is transferred.
        load.work_for(Duration::from_micros(random.below(250_000)), &mut random);
        pair.protected(lives);
        load.work_for(Duration::from_micros(random.below(250_000)), &mut random);
        pair.nothing_is_wrong();
        let before = load.console.seen().output.len();
        pair.kill(lives);
        lives = 1 - lives;
        load.work_for(Duration::from_micros(random.below(100_000)), &mut random);
        pair.waits_for(lives, "unprotected");
        println!("{job:?}: joined and killed after {before} bytes of output");
    }
    load.finish(&mut random);
    let ended = pair.side_mut(lives).ends().unwrap();
    assert!(ended.code().is_some(), "{ended}");
    pair.nothing_is_wrong();
}

#[test]
fn while_somebody_types() {
    joins_under(Job::Typing, 2);
}

#[test]
fn while_the_console_is_flooded() {
    joins_under(Job::Printing, 1);
}

#[test]
fn while_the_guest_waits() {
    joins_under(Job::Idle, 2);
}

#[test]
fn while_the_guest_computes() {
    joins_under(Job::Computing, 1);
}

/// With shadow paging, the primary's KVM has translations from the first boot that the backup's has never made.
#[test]
fn before_a_linux_guest_is_reset() {
    let program = ["/bin/sh", "-c", "/bin/true; echo booted; read line"].map(str::to_owned).to_vec();
    let mut pair = Pair::start(&Setup { relay: false, ..Setup::program(postgres_image(), program) });
    let console = pair.console();
    console.shows("booted");
    pair.lose_backup();
    pair.joins_with(1, &[]);
    pair.waits_for(0, "protected");
    Process::start("reset", lockstep(["reset", &pair.consoles[0]]), None).unwrap().succeeds().unwrap();
    console.sees("the second boot", |seen| (seen.text().matches("booted").count() == 2).then_some(()));
    let digests = |status: &Status| Some(status.log_kinds.iter().find(|kind| kind.kind == "digest")?.entries);
    let before = pair.says(0, "a digest", digests);
    // An idle guest has no digests.
    console.type_bytes(b"x");
    pair.says(0, "another digest", |status| digests(status).filter(|now| *now > before));
    console.type_bytes(b"\n");
    // The backup replays the whole log before it ends.
    assert!(pair.side_mut(1).ends().unwrap().success(), "{:?}", pair.side(1).said());
}

#[test]
fn before_the_guest_boots_and_right_after() {
    let mut random = Random::new(seed());
    for boots_first in [false, true] {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::idle(&site, &Job::Typing.setup());
        if boots_first {
            // Join as soon as the process exists. The guest may not have executed its first instruction.
            pair.boots(0, true);
            pair.joins(1);
        } else {
            pair.joins(1);
            pair.boots(0, false);
        }
        pair.protected(0);
        let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
        load.work_for(Duration::from_millis(50), &mut random);
        pair.kill(0);
        load.work_for(Duration::from_millis(50), &mut random);
        pair.waits_for(1, "unprotected");
        load.finish(&mut random);
        pair.nothing_is_wrong();
    }
}

/// The guest is paused, a backup joins, the primary is killed, and the guest is resumed. Its state has not changed
/// during the pause. The same with a switch instead of the kill.
#[test]
fn while_the_guest_is_paused() {
    let mut random = Random::new(seed());
    for switch in [false, true] {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::alone(&site, &Job::Typing.setup());
        let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
        load.work_for(Duration::from_millis(50), &mut random);
        pair.operates("pause");
        pair.joins(1);
        pair.protected(0);
        let still = |pair: &Pair, side: usize| {
            pair.status(side).map(|status| (status.instant_exits, status.instant_polls, status.console.produced_bytes))
        };
        let before = still(&pair, 0);
        // The guest reads this input after the pause.
        load.work_for(Duration::from_millis(30), &mut random);
        assert_eq!(still(&pair, 0), before, "a paused guest stands still");
        if switch {
            pair.operates("switch");
            pair.protected(1);
            pair.kill(0);
        } else {
            pair.kill(0);
        }
        pair.waits_for(1, "unprotected");
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(still(&pair, 1), before, "on the survivor, too");
        pair.operates("resume");
        load.work_for(Duration::from_millis(50), &mut random);
        load.finish(&mut random);
        pair.nothing_is_wrong();
    }
}
