//! Tests the replication protocol with ten thousand random schedules of faults, with the real state machines in a
//! simulated world.
//!
//! At most one host is live. No output that has left a host is lost or contradicted, and none is missing. A silent
//! primary sends no output after its survivor is live. The guest that goes on is the one of its machine log. When the
//! faults are over, the guest continues and has a backup again.
//!
//! The schedules contain repeated failures, new backups and switches. Members of the arbiter fail, lag and return; its
//! answers get lost, and it carries out claims late. The network delivers messages of older generations. Injected bugs
//! show that the checks find errors.
//!
//! `LOCKSTEP_SEED=N` runs one schedule and prints it. `LOCKSTEP_SEEDS=N` sets the number of schedules.

use crate::simulated::Broken;
use crate::simulated::removal::Released;
use crate::simulated::world::{InjectedBug, World};
use seeds::seeds;
use std::collections::BTreeMap;

fn run(seed: u64, bug: InjectedBug, trace: bool) -> World {
    let mut world = World::new(seed, bug, trace);
    world.run();
    world
}

#[test]
fn thousands_of_schedules_keep_every_promise() {
    let (seeds, trace) = (seeds!(3_000), seeds::is_repetition());
    let mut facts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in seeds {
        let world = run(seed, InjectedBug::Nothing, trace);
        if trace {
            println!("facts: {:#?}", world.facts);
        }
        assert!(world.checker.broken.is_empty(), "seed {seed}: {:?}", world.checker.broken);
        if seeds.is_fixed(seed) {
            world.facts.keys().for_each(|fact| *facts.entry(fact).or_default() += 1);
        }
    }
    if !seeds.has_statistics() {
        return;
    }
    println!("of the fixed schedules: {facts:#?}");
    // Each fault and each case of the protocol must have occurred. Otherwise the test would prove nothing.
    for fact in [
        "a host dies",
        "a connection breaks",
        "a cable is cut",
        "the arbiter is not reachable",
        "a member of the arbiter fails and returns",
        "the arbiter has no majority",
        "a read is stale",
        "a verdict gets lost",
        "a claim finds that the register is gone",
        "a claim is carried out after it was given up, and asked again",
        "a message of an older generation is refused",
        "a standby goes live",
        "a standby takes over from a dead primary",
        "a standby gives up a primary that is not dead",
        "a host goes on alone",
        "a side loses at the arbiter and stops",
        "a protected primary wakes from a long sleep",
        "a process wakes from a long sleep",
        "a standby joins a running guest",
        "a running guest is protected",
        "a transfer is broken off",
        "a state is taken for a transfer that is over",
        "protection restores itself",
        "the roles change",
        "a switch does not take place",
        "a guest that was handed over is taken back",
        "an old primary goes on behind what its lost successor has logged",
        "a fault strikes while something is changing",
        "the log's window fills",
        "a host dies with released outputs in its hands",
        "a host is stopped with released outputs in its hands",
        "released outputs wait for a new lease",
        "a checkpoint is complete",
        "the roles change with checkpoints",
        "a host goes on from a checkpoint",
        "an output need not be repeated",
        "an output may be missing and is repeated",
        "an idle primary leaves out heartbeats",
        "a guest ends",
        "a standby diverges",
        "a standby goes on where it has diverged",
    ] {
        let times = facts.get(fact).copied().unwrap_or(0);
        assert!(times >= seeds.count() / 1000, "`{fact}` in only {times} schedules");
    }
}

/// Both hosts of a switch die, and the successor's claim arrives after the first one was replaced. The guest is lost.
#[test]
fn the_checker_expects_no_guest_from_a_host_that_replaces_one_in_a_switch() {
    let broken = run(56_055_999_447_047, InjectedBug::Nothing, false).checker.broken;
    assert!(broken.is_empty(), "{broken:?}");
}

/// It sleeps between winning the switch and learning of that. Meanwhile the old primary goes on, and has outputs.
#[test]
fn a_successor_that_wakes_after_its_guest_was_taken_back_lets_nothing_out() {
    let world = run(53_651_173_738_950, InjectedBug::Nothing, false);
    assert!(world.facts.contains_key("a successor wakes after its guest was taken back"));
    assert!(world.checker.broken.is_empty(), "{:?}", world.checker.broken);
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in seeds!(50) {
        let summary = |world: World| (world.facts, world.checker.outputs_seen());
        assert_eq!(summary(run(seed, InjectedBug::Nothing, false)), summary(run(seed, InjectedBug::Nothing, false)));
    }
}

fn run_with_removal(seed: u64, released: Released, bug: InjectedBug) -> World {
    let mut world = World::new(seed, bug, seeds::is_repetition());
    world.plan_removal(released);
    world.run();
    world
}

#[test]
fn no_replica_of_a_removed_vm_wins_a_generation_of_the_next_one() {
    for released in [Released::Nothing, Released::Replicas, Released::Commands] {
        let (seeds, mut stops) = (seeds!(200), 0);
        for seed in seeds {
            let world = run_with_removal(seed, released, InjectedBug::Nothing);
            assert!(world.checker.broken.is_empty(), "seed {seed}, {released:?}: {:?}", world.checker.broken);
            stops += u64::from(world.facts.contains_key("a replica of a removed VM stops"));
        }
        assert!(!seeds.has_statistics() || stops > seeds.count() / 10, "{released:?}: only {stops} replicas stop");
    }
}

#[test]
fn the_checker_finds_a_removed_vm_that_is_taken_for_the_next_one() {
    for (released, bug) in
        [(Released::Replicas, InjectedBug::GenerationsRestart), (Released::Commands, InjectedBug::AnyWinnerWillDo)]
    {
        let wins = |seed| run_with_removal(seed, released, bug).checker.broken.contains_key(&Broken::RemovedVmWins);
        assert!((0..200).any(wins), "{bug:?}");
    }
}

/// Checks that one of 2,000 schedules finds the injected bug with this violation.
fn finds(bug: InjectedBug, broken: &Broken) {
    let mut others = BTreeMap::new();
    for seed in 0..2_000 {
        let found = run(seed, bug, false).checker.broken;
        if found.contains_key(broken) {
            return println!("{bug:?}: {broken:?} with seed {seed}; before that {others:?}");
        }
        for what in found.into_keys() {
            *others.entry(format!("{what:?}").split('(').next().map(String::from)).or_insert(0) += 1;
        }
    }
    panic!("{bug:?} does not lead to {broken:?}, but to {others:?}");
}

#[test]
fn the_checker_finds_outputs_that_leave_before_they_are_acknowledged() {
    finds(InjectedBug::ReleaseOnSent, &Broken::ReleasedUnheld);
}

#[test]
fn the_checker_finds_hosts_that_do_not_ask_the_arbiter() {
    finds(InjectedBug::SkipArbiter, &Broken::TwoLive);
}

#[test]
fn the_checker_finds_claims_that_are_not_conditional() {
    finds(InjectedBug::ClaimUnasked, &Broken::TwoLive);
}

#[test]
fn the_checker_finds_a_stale_read_that_is_believed() {
    finds(InjectedBug::StaleReadBelieved, &Broken::TwoLive);
}

#[test]
fn the_checker_finds_sides_that_lose_to_a_register_that_is_gone() {
    let found = |broken: &Broken| matches!(broken, Broken::NoProgress(_));
    assert!((0..2_000).any(|seed| run(seed, InjectedBug::AbsenceIsLoss, false).checker.broken.keys().any(found)));
}

#[test]
fn the_checker_finds_claims_that_are_set_where_the_register_is_gone() {
    finds(InjectedBug::AbsenceIsPermission, &Broken::TwoLive);
}

#[test]
fn the_checker_finds_a_primary_that_looks_at_no_token() {
    finds(InjectedBug::NoFence, &Broken::HeardAnOlderGeneration);
}

#[test]
fn the_checker_finds_acknowledgements_after_the_suspicion() {
    finds(InjectedBug::AckAfterSuspicion, &Broken::ReleasedUnheld);
}

#[test]
fn the_checker_finds_a_primary_that_does_not_notice_its_sleep() {
    finds(InjectedBug::IgnoreTimeJump, &Broken::ReleasedAfterSleep);
}

#[test]
fn the_checker_finds_a_backup_that_goes_live_too_early() {
    finds(InjectedBug::ForgetTail, &Broken::Lost);
}

#[test]
fn the_checker_finds_acknowledgements_of_incomplete_checkpoints() {
    finds(InjectedBug::IncompleteCheckpoint, &Broken::ReleasedUnheld);
}

#[test]
fn the_checker_finds_outputs_that_leave_while_the_arbiter_is_asked() {
    finds(InjectedBug::IgnoreHold, &Broken::ReleasedWhileAsking);
}

#[test]
fn the_checker_finds_a_primary_without_a_lease() {
    finds(InjectedBug::IgnoreLease, &Broken::LeftAfterTheSurvivor);
}

#[test]
fn the_checker_finds_a_lease_that_runs_from_when_the_backup_was_heard() {
    finds(InjectedBug::LeaseFromArrival, &Broken::LeftAfterTheSurvivor);
}

#[test]
fn the_checker_finds_an_idle_primary_that_is_silent_for_too_long() {
    finds(InjectedBug::RareHeartbeats, &Broken::Needless);
}

#[test]
fn the_checker_finds_a_survivor_that_repeats_nothing() {
    finds(InjectedBug::RepeatNothing, &Broken::Missing);
}

#[test]
fn the_checker_finds_a_primary_that_takes_acknowledged_for_left() {
    finds(InjectedBug::LeftFromAcks, &Broken::Missing);
}

#[test]
fn the_checker_finds_outputs_that_leave_while_a_backup_joins() {
    finds(InjectedBug::JoiningLeaks, &Broken::ReleasedUnheld);
}

#[test]
fn the_checker_finds_a_welcome_without_a_lease() {
    finds(InjectedBug::NoLeaseAtTheWelcome, &Broken::LeftAfterTheSurvivor);
}

#[test]
fn the_checker_finds_a_handover_before_all_is_acknowledged() {
    finds(InjectedBug::EarlyHandover, &Broken::ReleasedUnheld);
}

#[test]
fn the_checker_finds_a_guest_that_is_taken_back_without_the_arbiter() {
    finds(InjectedBug::TakeBackUnasked, &Broken::TwoLive);
}

#[test]
fn the_checker_finds_a_guest_that_is_taken_back_without_its_successors_log() {
    finds(InjectedBug::TakeBackWithoutLog, &Broken::LogForked);
}

#[test]
fn the_checker_finds_a_successor_that_thinks_it_has_won_alone() {
    finds(InjectedBug::SuccessorAlone, &Broken::TwoLive);
}

#[test]
fn the_checker_finds_a_successor_that_lets_out_what_nobody_else_has() {
    finds(InjectedBug::SuccessorLeaks, &Broken::ReleasedUnheld);
}

#[test]
fn the_checker_finds_each_broken_rule_of_a_verified_pair() {
    finds(InjectedBug::AckOnReceipt, &Broken::Lost);
    finds(InjectedBug::EndOnReceipt, &Broken::EndedUnverified);
    finds(InjectedBug::NoCut, &Broken::LogForked);
    finds(InjectedBug::MergeMemories, &Broken::Merged);
    let found = |broken: &Broken| matches!(broken, Broken::NoProgress(_));
    assert!((0..2_000).any(|seed| run(seed, InjectedBug::DivergedGivesUp, false).checker.broken.keys().any(found)));
}
