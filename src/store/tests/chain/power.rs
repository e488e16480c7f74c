//! Cuts the power of three simulated nodes under load, and lets only some of them return. The history is checked as in
//! every schedule: nothing flushed is lost, and what was lost does not come back.

use lockstep_store::chain::config::NodeId;
use seeds::seeds;

use crate::links::whole;
use crate::world::{ARBITER, Bug, Room, World, Written};

const SECOND: u64 = 1_000_000_000;

/// A whole chain under load, one of its nodes, and the two others.
fn loaded(seed: u64) -> (World, NodeId, [NodeId; 2]) {
    let mut world = whole(seed, 3);
    world.add_load();
    world.run_for(2 * SECOND);
    let [one, others @ ..] = [0, 1, 2].map(|step| (seed + step) % 3 + 1);
    (world, one, others)
}

/// Checks the history, and that all nodes have the same blocks in the end.
fn finish(mut world: World, seed: u64) {
    world.network.mend();
    world.run_for(3 * SECOND);
    world.finish();
    assert_eq!(world.broken, None, "seed {seed}");
}

#[test]
fn two_nodes_that_return_are_enough_and_the_third_brings_nothing_back() {
    let (seeds, mut third_was_newer) = (seeds!(36), 0);
    for seed in seeds {
        let (mut world, late, others) = loaded(seed);
        world.switch_off(late);
        others.iter().for_each(|node| world.cut_power(*node));
        let is_newer = others.iter().all(|node| world.last_record(*node) < world.last_record(late));
        third_was_newer += u64::from(is_newer && seeds.is_fixed(seed));
        others.iter().for_each(|node| world.switch_on(*node));
        world.run_for(13 * SECOND);
        assert_eq!((world.register.copies(), world.register.member(late)), (2, None), "seed {seed}");
        let mut written = others.iter().map(|node| world.last_record(*node));
        assert!(written.all(|last| last.epoch > world.last_record(late).epoch), "seed {seed}: no writes");
        world.switch_on(late);
        finish(world, seed);
    }
    if seeds.has_statistics() {
        assert!(third_was_newer >= seeds.count() / 6, "only {third_was_newer} schedules lost records");
    }
}

#[test]
fn a_member_that_is_only_cut_off_keeps_the_volume_if_it_reaches_the_arbiter_and_else_answers_nothing_old() {
    for seed in seeds!(12) {
        let ((mut world, alive, others), reaches_arbiter) = (loaded(seed), seed % 2 == 0);
        for node in others {
            world.network.cut(alive, node);
            world.cut_power(node);
            world.switch_on(node);
        }
        if !reaches_arbiter {
            world.network.cut(alive, ARBITER);
        }
        world.run_for(13 * SECOND);
        let (stays, restarts) = (world.register.member(alive).is_some(), world.restarts());
        assert_eq!((stays, restarts), (reaches_arbiter, usize::from(!reaches_arbiter)), "seed {seed}");
        finish(world, seed);
    }
}

#[test]
fn a_volume_waits_while_only_old_copies_are_back() {
    for seed in seeds!(3) {
        let (mut world, newest, others) = loaded(seed);
        others.iter().for_each(|node| world.cut_power(*node));
        world.run_for(6 * SECOND);
        world.cut_power(newest);
        others.iter().for_each(|node| world.switch_on(*node));
        let chain = world.register.clone();
        world.run_for(20 * SECOND);
        assert_eq!((chain.copies(), &world.register), (1, &chain), "seed {seed}");
        world.switch_on(newest);
        finish(world, seed);
    }
}

#[test]
fn one_current_copy_is_enough_and_an_old_one_follows_it() {
    for seed in seeds!(3) {
        let (mut world, old, [current, late]) = loaded(seed);
        world.cut_power(old);
        world.run_for(4 * SECOND);
        world.cut_power(current);
        world.cut_power(late);
        world.switch_on(current);
        world.run_for(15 * SECOND);
        assert_eq!(world.restarts(), 1, "seed {seed}");
        world.switch_on(old);
        world.run_for(13 * SECOND);
        assert_eq!((world.register.head(), world.register.copies()), (Some(current), 2), "seed {seed}");
        world.switch_on(late);
        finish(world, seed);
    }
}

/// Whether the volume answers if its head dies right after the start. `None`: no two disks have the same records.
fn survives_the_new_head(seed: u64, bug: Bug) -> Option<bool> {
    let (mut world, one, [second, third]) = loaded(seed);
    world.bug = bug;
    (1..=3).for_each(|node| world.cut_power(node));
    let lasts = [one, second, third].map(|node| world.last_record(node));
    let has_equal_disks = lasts[0] == lasts[1] || lasts[0] == lasts[2] || lasts[1] == lasts[2];
    let are_whole = (1..=3).all(|node| world.knows_its_copy_is_whole(node));
    (1..=3).for_each(|node| world.switch_on(node));
    while world.restarts() == 0 {
        world.run_for(SECOND / 1000);
    }
    world.run_for((seed % 12).pow(2) * SECOND / 100);
    let head = world.register.head().unwrap();
    world.cut_power(head);
    let answers = world.write_and_read(head, 15 * SECOND) == Written::Done;
    world.switch_on(head);
    finish(world, seed);
    (has_equal_disks && are_whole).then_some(answers)
}

#[test]
fn equal_copies_start_together_so_that_the_head_may_die_again() {
    for seed in seeds!(12) {
        assert_ne!(survives_the_new_head(seed, Bug::Nothing), Some(false), "seed {seed}");
    }
    assert!((0..100).any(|seed| survives_the_new_head(seed, Bug::StartsAlone) == Some(false)), "the bug is not found");
}

#[test]
fn a_node_that_loses_records_after_its_report_does_not_count_as_an_equal_copy() {
    let breaks = |seed, bug| {
        let (mut world, one, _) = loaded(seed);
        world.bug = bug;
        (1..=3).for_each(|node| world.switch_off(node));
        (1..=3).for_each(|node| world.start(node));
        while !world.proposes_equal_copies() && world.restarts() == 0 {
            world.run_for(SECOND / 10_000);
        }
        world.cut_power(one);
        world.start(one);
        world.run_for(10 * SECOND);
        world.finish();
        world.broken
    };
    for seed in seeds!(12) {
        assert_eq!(breaks(seed, Bug::Nothing), None, "seed {seed}");
    }
    assert!((0..300).any(|seed| breaks(seed, Bug::OldEquality).is_some()), "the bug is not found");
}

/// Whether a series is written whole although all nodes lose their power meanwhile, or are full for a while.
fn writes_a_series(seed: u64, are_full: bool, bug: Bug) -> bool {
    let mut world = whole(seed, 3);
    world.bug = bug;
    if are_full {
        (1..=3).for_each(|node| world.set_room(node, Room::Full));
        world.run_for(SECOND);
    }
    let client = world.begin_series();
    if are_full {
        world.run_for(3 * SECOND);
        world.heal_disks();
    } else {
        if seed.is_multiple_of(2) {
            // The changes are answered, and their flush is not.
            (1..=3).for_each(|node| world.hang_disk(node, SECOND));
        }
        world.run_for(SECOND / 2000 * (seed % 20).pow(2));
        (1..=3).for_each(|node| world.cut_power(node));
        (1..=3).for_each(|node| world.switch_on(node));
    }
    world.run_for(13 * SECOND);
    let has_written = world.has_written(client);
    if bug == Bug::Nothing {
        finish(world, seed);
    }
    has_written
}

#[test]
fn a_series_loses_no_change_to_a_power_failure_or_a_full_disk() {
    for (are_full, count) in [(false, 20), (true, 3)] {
        for seed in seeds!(count) {
            assert!(writes_a_series(seed, are_full, Bug::Nothing), "seed {seed}");
        }
        assert!(
            (0..100).any(|seed| !writes_a_series(seed, are_full, Bug::SeriesOfPlainChanges)),
            "the bug is not found"
        );
    }
}
