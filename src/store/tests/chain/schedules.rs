//! Runs the chain protocol under many random schedules of faults.
//!
//! Each cell of the volume behaves as if there were one copy of it, nothing acknowledged is lost while a node lives,
//! nothing flushed is lost ever, and after the faults the chain becomes whole and answers everything. Injected bugs
//! show that the checks find errors: first the six that implementations of CRAQ are known for.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

use std::collections::BTreeMap;

use seeds::seeds;

use crate::history::Broken;
use crate::world::{Bug, World};

fn run(seed: u64, bug: Bug, trace: bool) -> World {
    let mut world = World::new(seed, bug, trace);
    world.run();
    world
}

#[test]
fn a_chain_behaves_like_one_disk() {
    let seeds = seeds!(200);
    let mut facts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in seeds {
        let world = run(seed, Bug::Nothing, seeds::is_repetition());
        assert_eq!(world.broken, None, "seed {seed}: {:#?}", world.facts);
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
        "a node dies",
        "two nodes die",
        "all nodes lose their power",
        "a node is stopped for a while",
        "a node is cut off from the others",
        "a cable between two nodes is cut",
        "a cable between two nodes is cut in one direction",
        "all nodes lose their power, and one its disk",
        "a connection breaks",
        "the network falls apart",
        "a disk is replaced",
        "the volume grows",
        "a client dies",
        "a head is removed",
        "a tail is removed",
        "another node is removed",
        "a node has copied the volume",
        "a copy skips unwritten blocks",
        "the volume starts from a disk",
        "the volume starts from equal disks",
        "a client learns that its changes are lost",
        "a new generation opens the volume",
        "an older generation is refused",
        "an eventual read is answered",
        "a bounded read is answered",
        "a snapshot is made",
        "a snapshot is read",
        "a node has copied a snapshot",
        "a deleted snapshot is refused",
    ] {
        let times = facts.get(fact).copied().unwrap_or(0);
        assert!(times >= seeds.count() / 200, "`{fact}` in only {times} schedules");
    }
}

/// Checks that one of 3,000 schedules finds the bug with one of these violations.
fn finds(bug: Bug, expected: &[Broken]) {
    let mut others: BTreeMap<Broken, u64> = BTreeMap::new();
    // Few schedules have a client that still reads from a node that was cut off. This saves the search for the first.
    let first = if bug == Bug::NoLease { 2367 } else { 0 };
    for seed in first..first + 3_000 {
        if let Some(broken) = run(seed, bug, false).broken {
            if expected.contains(&broken) {
                return println!("{bug:?}: {broken:?} with seed {seed}; before that {others:?}");
            }
            *others.entry(broken).or_default() += 1;
        }
    }
    panic!("{bug:?} does not lead to {expected:?}, but to {others:?}");
}

#[test]
fn the_tail_commits_and_dies_before_its_acknowledgement_travels_back() {
    finds(Bug::UncommittedDropped, &[Broken::NotLinearizable]);
}

#[test]
fn a_node_returns_with_newer_blocks_than_the_others_know() {
    finds(Bug::NewerIsBetter, &[Broken::NotLinearizable, Broken::Diverged]);
}

#[test]
fn the_head_dies_and_its_clients_ask_again() {
    finds(Bug::ForgottenClients, &[Broken::NotLinearizable, Broken::FlushedAndLost]);
}

#[test]
fn a_node_that_was_cut_off_goes_on_answering() {
    finds(Bug::NoLease, &[Broken::NotLinearizable]);
}

#[test]
fn a_write_spans_blocks_that_are_copied_and_blocks_that_are_not() {
    finds(Bug::UncutRecord, &[Broken::NotLinearizable, Broken::Diverged]);
    finds(Bug::PieceReadEarly, &[Broken::NotLinearizable, Broken::Diverged]);
}

#[test]
fn the_checks_find_a_copy_that_skips_written_blocks() {
    finds(Bug::GapOfOneSide, &[Broken::NotLinearizable, Broken::Diverged, Broken::FlushedAndLost]);
}

#[test]
fn a_flush_covers_what_all_clients_have_completed() {
    finds(Bug::FlushOfOneClient, &[Broken::FlushedAndLost]);
}

#[test]
fn the_checks_find_records_that_count_as_committed_when_they_are_sent() {
    finds(Bug::CommittedWhenSent, &[Broken::NotLinearizable, Broken::FlushedAndLost]);
}

#[test]
fn the_checks_find_a_register_that_is_set_without_a_comparison() {
    finds(Bug::UnconditionalSet, &[Broken::NotLinearizable, Broken::FlushedAndLost]);
}

#[test]
fn the_checks_find_a_node_that_takes_its_old_place_after_a_restart() {
    finds(Bug::OldPlace, &[Broken::NotLinearizable, Broken::FlushedAndLost]);
}

#[test]
fn the_checks_find_nodes_that_look_at_no_generation() {
    finds(Bug::NoGenerations, &[Broken::OldGeneration]);
}

#[test]
fn the_checks_find_reads_of_dirty_blocks_that_do_not_ask_the_tail() {
    finds(Bug::DirtyReads, &[Broken::NotLinearizable]);
}

#[test]
fn the_checks_find_a_snapshot_that_is_made_before_its_turn() {
    finds(Bug::EarlySnapshot, &[Broken::NotOneMoment, Broken::Diverged]);
}

#[test]
fn a_snapshot_is_made_while_a_node_copies_the_volume() {
    finds(Bug::SnapshotOfCopy, &[Broken::NotOneMoment, Broken::Diverged]);
}
