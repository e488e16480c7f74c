//! A node whose disk is full or hangs costs no more than a dead one, and a slow one stays.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

use std::collections::BTreeSet;

use lockstep_store::chain::config::NodeId;
use seeds::seeds;

use crate::links::{mend, texts, whole};
use crate::world::{Bug, Room, World, Written};

const SECOND: u64 = 1_000_000_000;

/// A chain of three with a client, and its head, middle or tail.
fn in_use(seed: u64, bug: Bug) -> (World, NodeId) {
    let mut world = whole(seed, 3);
    world.bug = bug;
    world.add_client(1);
    world.run_for(SECOND);
    let node = world.register.members[seed as usize % 3].node;
    (world, node)
}

#[test]
fn a_chain_with_sick_disks_behaves_like_one_disk() {
    let (seeds, mut facts) = (seeds!(100), BTreeSet::new());
    for seed in seeds {
        let mut world = World::with_sick_disks(seed, seeds::is_repetition());
        world.run();
        assert_eq!(world.broken, None, "seed {seed}: {:#?}", world.facts);
        if seeds.is_fixed(seed) {
            facts.extend(world.facts.into_keys());
        }
    }
    for fact in ["a full node is outside", "a hung node is outside", "a disk is slow", "a write finds no space"] {
        assert!(facts.contains(fact) || !seeds.has_statistics(), "`{fact}` in no schedule");
    }
}

#[test]
fn writes_and_reads_go_on_without_a_member_whose_disk_hangs() {
    for seed in seeds!(12) {
        let (mut world, hung) = in_use(seed, Bug::Nothing);
        world.hang_disk(hung, 30 * SECOND);
        assert_eq!(world.write_and_read(hung, 10 * SECOND), Written::Done, "seed {seed}");
        let chains = world.run_for(15 * SECOND);
        assert_eq!((chains.len(), world.register.copies()), (1, 2), "seed {seed}: {:?}", texts(&chains));
        world.run_for(15 * SECOND);
        mend(world, 3, &format!("seed {seed}"));
        let (mut world, hung) = in_use(seed, Bug::HungNodeAnswers);
        world.hang_disk(hung, 30 * SECOND);
        assert_eq!(world.write_and_read(hung, 20 * SECOND), Written::Waits, "seed {seed}");
    }
}

#[test]
fn a_disk_that_hangs_while_its_node_joins_does_not_stop_the_writes() {
    // The disk hangs before the node has noted its place, or at some step of the copy.
    for seed in seeds!(20) {
        let (mut world, node) = in_use(seed, Bug::Nothing);
        world.set_room(node, Room::Full);
        world.run_for(5 * SECOND);
        world.heal_disks();
        assert_eq!(world.register.member(node), None, "seed {seed}");
        while world.register.member(node).is_none() {
            world.run_for(SECOND / 1000);
        }
        world.run_for((seed % 20).pow(2) * SECOND / 2000);
        world.hang_disk(node, 15 * SECOND);
        assert_eq!(world.write_and_read(node, 10 * SECOND), Written::Done, "seed {seed}");
        world.run_for(15 * SECOND);
        mend(world, 10, &format!("seed {seed}"));
    }
}

#[test]
fn nobody_is_removed_while_all_disks_hang() {
    for seed in seeds!(6) {
        let (mut world, _) = in_use(seed, Bug::Nothing);
        (1..=3).for_each(|node| world.hang_disk(node, 15 * SECOND));
        assert_eq!(texts(&world.run_for(20 * SECOND)), [""; 0], "seed {seed}");
        mend(world, 3, &format!("seed {seed}"));
    }
}

#[test]
fn nobody_is_removed_whose_disk_recovers_a_moment_after_the_others() {
    for seed in 0..3 {
        let (mut world, late) = in_use(seed, Bug::Nothing);
        (1..=3).for_each(|node| world.hang_disk(node, 15 * SECOND + u64::from(node == late) * SECOND / 2));
        assert_eq!(texts(&world.run_for(20 * SECOND)), [""; 0], "seed {seed}");
    }
}

#[test]
fn a_member_whose_disk_is_slow_stays() {
    for seed in seeds!(6) {
        for (bug, stays) in [(Bug::Nothing, true), (Bug::PingsWait, false)] {
            let (mut world, slow) = in_use(seed, bug);
            world.slow_disk(slow, 8 * SECOND);
            assert_eq!(world.run_for(10 * SECOND).is_empty(), stays, "seed {seed}, {bug:?}");
            mend(world, 10, &format!("seed {seed}, {bug:?}"));
        }
    }
}

#[test]
fn writes_fail_only_when_no_copy_has_room_and_full_nodes_return_when_they_have() {
    for seed in seeds!(12) {
        let (mut world, first) = in_use(seed, Bug::Nothing);
        let (second, third) = (first % 3 + 1, (first + 1) % 3 + 1);
        for (full, copies) in [(first, 2), (second, 1)] {
            world.set_room(full, Room::Full);
            world.run_for(SECOND / 2);
            assert_eq!(world.write_and_read(full, 10 * SECOND), Written::Done, "seed {seed}");
            assert_eq!((world.register.copies(), world.register.member(full)), (copies, None), "seed {seed}");
            world.run_for(SECOND);
            assert_eq!(texts(&world.run_for(40 * SECOND)), [""; 0], "seed {seed}: the chain flaps");
        }
        assert!(!world.facts.contains_key("a write finds no space"), "seed {seed}");
        world.set_room(third, Room::Full);
        assert_eq!(texts(&world.run_for(10 * SECOND)), [""; 0], "seed {seed}");
        assert_eq!(world.write_and_read(third, 10 * SECOND), Written::NoSpace, "seed {seed}");
        // The last copy moves to a disk that has room again.
        world.set_room(first, Room::Spare);
        let chains = world.run_for(10 * SECOND);
        assert!(chains.iter().all(|chain| chain.copies() > 0), "seed {seed}: {:?}", texts(&chains));
        assert_eq!(world.write_and_read(third, 10 * SECOND), Written::Done, "seed {seed}");
        world.heal_disks();
        mend(world, 5, &format!("seed {seed}"));
    }
}

#[test]
fn disks_that_fill_up_together_keep_their_copies() {
    for seed in seeds!(6) {
        for (bug, copies) in [(Bug::Nothing, 3), (Bug::AnyRoomIsEnough, 1)] {
            let (mut world, first) = in_use(seed, bug);
            (1..=3).for_each(|node| world.set_room(node, Room::Little));
            for step in 0..3 {
                world.set_room((first + step) % 3 + 1, Room::Full);
                world.run_for(5 * SECOND);
            }
            assert_eq!(world.write_and_read(first, 10 * SECOND), Written::NoSpace, "seed {seed}, {bug:?}");
            assert_eq!(world.register.copies(), copies, "seed {seed}, {bug:?}");
            world.heal_disks();
            mend(world, 5, &format!("seed {seed}, {bug:?}"));
        }
    }
}
