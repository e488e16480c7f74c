//! Tests the protocol of the machine log with thousands of random schedules of faults, with the real state machines in
//! a simulated world.
//!
//! Nothing that was released is missing after a recovery, or has another content. A host releases nothing that the next
//! recovery has not found. Whoever reads what is durable finds what is released then or later. No snapshot is ahead
//! of a later log. When the faults are over, a host goes on, no node has a damaged entry, and a new copy has replaced
//! each one whose flush has failed. With one sick node, entries are released all the time.
//!
//! `LOCKSTEP_SEED=N` runs one schedule and prints it. `LOCKSTEP_SEEDS=N` sets the number of schedules.

use crate::simulated::images::Evidence;
use crate::simulated::sick_nodes::{SICKNESSES, Sickness};
use crate::simulated::world::World;
use crate::simulated::{Broken, InjectedBug};
use seeds::seeds;
use std::collections::BTreeMap;

fn run(seed: u64, plant: InjectedBug, trace: bool) -> World {
    let mut world = World::new(seed, plant, trace);
    world.run();
    world
}

#[test]
fn hundreds_of_schedules_lose_nothing() {
    let (seeds, trace) = (seeds!(300), seeds::is_repetition());
    let mut facts: BTreeMap<&str, u64> = BTreeMap::new();
    let mut told = 0;
    for seed in seeds {
        let world = run(seed, InjectedBug::Nothing, trace);
        if trace {
            println!("facts: {:#?}", world.facts);
        }
        assert!(world.broken.is_empty(), "seed {seed}: {:?}", world.broken);
        told += world.told.len();
        if seeds.is_fixed(seed) {
            world.facts.keys().for_each(|fact| *facts.entry(fact).or_default() += 1);
        }
    }
    if !seeds.has_statistics() {
        return;
    }
    println!("{} schedules: {told} entries released; of the fixed ones: {facts:#?}", seeds.count());
    // Each fault and each case of the protocol must have occurred. Otherwise the test would prove nothing.
    for fact in [
        "a node fails",
        "a node loses what was not flushed",
        "all nodes fail",
        "all nodes fail during a recovery",
        "a node is lost for good",
        "a node is stopped for a while",
        "a host is stopped for a while",
        "a host dies",
        "the network is divided",
        "a disk is full",
        "a damaged entry is repaired",
        "a machine is stalled",
        "a request of an older epoch or generation is refused",
        "a writer learns that it is fenced",
        "a node gets what it has missed from another one",
        "a snapshot covers old entries",
        "a reader has to begin with a snapshot",
        "a node copies a snapshot",
        "a host stores its own snapshot",
        "a change of nodes ends",
        "a change of nodes is taken back",
        "a flush fails",
        "a writer finds a new copy",
    ] {
        let times = facts.get(fact).copied().unwrap_or(0);
        assert!(times > seeds.count() / 500, "`{fact}` in only {times} schedules");
    }
}

#[test]
fn an_old_disk_and_nodes_that_are_behind_lose_nothing() {
    for (evidence, bug) in [
        (Evidence::NodeMark, InjectedBug::CountOldDisk),
        (Evidence::LogMark, InjectedBug::IgnoreFloor),
        (Evidence::Volume, InjectedBug::IgnoreFloor),
    ] {
        let run = |seed, plant| {
            let mut world = World::with_old_disk(seed, evidence, plant, seeds::is_repetition());
            world.run();
            world
        };
        let (seeds, mut lacking) = (seeds!(40), 0);
        for seed in seeds {
            let world = run(seed, InjectedBug::Nothing);
            assert!(world.broken.is_empty(), "seed {seed}, {evidence:?}: {:?}", world.broken);
            let lacks = world.facts.contains_key("a read quorum lacks released entries");
            lacking += u64::from(seeds.is_fixed(seed) && lacks);
        }
        assert!(!seeds.has_statistics() || lacking >= seeds.count() / 2, "{evidence:?}: only {lacking} quorums lacked");
        assert!((0..40).any(|seed| run(seed, bug).broken.contains_key(&Broken::Lost)), "{evidence:?}: {bug:?}");
    }
}

#[test]
fn disks_that_go_back_among_other_faults_lose_nothing_and_catch_up() {
    let run = |seed, plant| {
        let mut world = World::with_old_disks_among_faults(seed, plant, seeds::is_repetition());
        world.run();
        world
    };
    for seed in seeds!(100) {
        let world = run(seed, InjectedBug::Nothing);
        assert!(world.broken.is_empty(), "seed {seed}: {:?}", world.broken);
        let mut members = world.configuration.members().filter_map(|member| world.machines.get(&member.node));
        let behind = members.find(|it| it.is_up && it.node.has_gap()).map(|it| &it.node);
        assert!(behind.is_none(), "seed {seed}: a node never catches up: {behind:?}\n{}", world.describe());
    }
    let found = (0..5000).find(|seed| run(*seed, InjectedBug::CountOldDisk).broken.contains_key(&Broken::Lost));
    println!("CountOldDisk: seed {}", found.expect("no schedule finds it"));
}

#[test]
fn one_sick_node_or_link_stops_nothing() {
    let run = |seed, sickness, plant| {
        let mut world = World::with_sick_node(seed, sickness, plant, seeds::is_repetition());
        world.run();
        world.broken
    };
    for seed in seeds!(80) {
        let sickness = SICKNESSES[seed as usize % SICKNESSES.len()];
        assert_eq!(run(seed, sickness, InjectedBug::Nothing), BTreeMap::new(), "seed {seed}: {sickness:?}");
    }
    assert!(run(0, Sickness::Deaf, InjectedBug::WaitForAll).contains_key(&Broken::NoProgress));
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in seeds!(20) {
        let summary = |world: World| (world.facts, world.told);
        assert_eq!(summary(run(seed, InjectedBug::Nothing, false)), summary(run(seed, InjectedBug::Nothing, false)));
    }
}

#[test]
fn every_injected_bug_is_found() {
    let mut missed = vec![];
    for plant in [
        InjectedBug::ReleaseOnAppended,
        InjectedBug::AcknowledgeUnstable,
        InjectedBug::NoFence,
        InjectedBug::ForgetFence,
        InjectedBug::ReadTooFew,
        InjectedBug::LongestLog,
        InjectedBug::BringBack,
        InjectedBug::ReplaceAtOnce,
        InjectedBug::ReplaceWithoutSnapshot,
        InjectedBug::IgnoreEpoch,
        InjectedBug::SnapshotAtOnce,
        InjectedBug::SnapshotWithoutNextEntry,
        InjectedBug::CountSpare,
        InjectedBug::KeepIdentity,
        InjectedBug::FlushAgain,
    ] {
        let is_loss =
            |broken: &Broken| !matches!(broken, Broken::NoProgress | Broken::NotRepaired | Broken::NotRenewed);
        // The rarest ones need hundreds of schedules. Their search begins where they were found last.
        let first = match plant {
            InjectedBug::IgnoreEpoch => 4650,
            InjectedBug::ForgetFence => 1460,
            _ => 0,
        };
        let found = (first..first + 20_000).find_map(|seed| {
            let broken = run(seed, plant, false).broken.into_keys().find(is_loss)?;
            Some((seed, broken))
        });
        match found {
            Some((seed, broken)) => println!("{plant:?}: {broken:?} with seed {seed}"),
            None => missed.push(plant),
        }
    }
    assert_eq!(missed, [], "no schedule finds these bugs");
}
