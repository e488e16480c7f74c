//! Restores a simulated node from an earlier image of its disk, and lets it start first. No copy with flushed writes is
//! overwritten unless an operator says so.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::lineage::Doubt;
use seeds::seeds;

use crate::links::whole;
use crate::world::{Bug, World};

const SECOND: u64 = 1_000_000_000;

/// The promise that a schedule has broken.
type Outcome = Result<(), &'static str>;

fn expect(is_kept: bool, otherwise: &'static str) -> Outcome {
    if is_kept { Ok(()) } else { Err(otherwise) }
}

/// A whole chain of two or three nodes under load, one of its nodes, and the others.
fn loaded(seed: u64, bug: Bug) -> (World, NodeId, Vec<NodeId>) {
    let nodes = 2 + seed % 2;
    let (mut world, old) = (whole(seed, nodes), 1 + seed / 2 % nodes);
    world.bug = bug;
    world.add_load();
    world.run_for(SECOND);
    (world, old, (1..=nodes).filter(|node| *node != old).collect())
}

/// Clients use the volume for so long. Each begins with a change that is flushed.
fn work(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        world.end_load();
        world.add_load();
        world.run_for(SECOND);
    }
}

fn cut_all_power(world: &mut World) {
    world.end_load();
    world.ids().into_iter().for_each(|node| world.cut_power(node));
    // A proposal that is under way does not outlive the arbiters.
    world.run_for(SECOND);
}

/// The node leaves the chain and joins it again, so that later records have other epochs.
fn rejoin(world: &mut World, node: NodeId) {
    world.cut_power(node);
    world.switch_on(node);
    while world.register.member(node).is_some() {
        world.run_for(SECOND / 20);
    }
    while !world.is_whole() {
        world.run_for(SECOND / 4);
    }
}

fn ends_well(mut world: World) -> Outcome {
    world.finish();
    expect(world.broken.is_none(), "the history is wrong")
}

fn among_living_nodes(seed: u64, bug: Bug) -> Outcome {
    let (mut world, old, _) = loaded(seed, bug);
    let image = world.take_image(old);
    rejoin(&mut world, old);
    world.cut_power(old);
    world.restore_disk(&image);
    // The others have not missed it yet.
    world.start(old);
    world.run_for(3 * SECOND);
    ends_well(world)
}

fn behind_the_mark(seed: u64, bug: Bug) -> Outcome {
    let (mut world, old, others) = loaded(seed, bug);
    let image = world.take_image(old);
    work(&mut world, 8);
    cut_all_power(&mut world);
    world.restore_disk(&image);
    world.switch_on(old);
    world.run_for(15 * SECOND);
    expect(world.restarts() == 0, "the volume has started from the old copy")?;
    expect(matches!(world.doubt(old), Some(Doubt::Outdated(_))), "nobody is told why it waits")?;
    others.iter().for_each(|node| world.switch_on(*node));
    world.run_for(5 * SECOND);
    ends_well(world)
}

/// The arbiters have gone back too, so nothing keeps the old copy from starting, and its records get used versions.
fn in_the_worst_order(seed: u64, bug: Bug) -> Outcome {
    let (mut world, old, others) = loaded(seed, bug);
    let image = world.take_image(old);
    if seed % 12 < 6 {
        rejoin(&mut world, old);
    }
    work(&mut world, 3);
    cut_all_power(&mut world);
    world.restore_disk(&image);
    world.restore_arbiter(&image);
    world.switch_on(old);
    world.run_for(11 * SECOND);
    expect(world.register.head() == Some(old), "one copy has not started the volume")?;
    work(&mut world, 1 + seed % 5);
    world.end_load();

    let newer = world.blocks_of(others[0]);
    others.iter().for_each(|node| world.switch_on(*node));
    world.run_for(8 * SECOND);
    expect(world.blocks_of(others[0]) == newer, "the newer copy is overwritten")?;
    expect(others.iter().all(|node| matches!(world.doubt(*node), Some(Doubt::Diverged { .. }))), "it is not reported")?;

    let chosen = if seed % 24 < 12 { others[0] } else { old };
    let blocks = world.blocks_of(chosen);
    world.choose(chosen);
    world.run_for(15 * SECOND);
    expect(world.is_whole(), "the chain stays short after the choice")?;
    expect(world.ids().iter().all(|node| world.blocks_of(*node) == blocks), "a copy differs from the chosen one")?;

    cut_all_power(&mut world);
    world.ids().into_iter().for_each(|node| world.switch_on(node));
    world.run_for(15 * SECOND);
    expect(world.is_whole(), "the next power failure does not heal")
}

/// Checks that all schedules keep the promises, and that one of them breaks this one with each bug.
fn check(schedule: fn(u64, Bug) -> Outcome, seeds: impl IntoIterator<Item = u64>, bugs: &[(Bug, &str)]) {
    for seed in seeds {
        assert_eq!(schedule(seed, Bug::Nothing), Ok(()), "seed {seed}");
    }
    for (bug, broken) in bugs {
        assert!((0..500).any(|seed| schedule(seed, *bug) == Err(broken)), "{bug:?} is not found");
    }
}

#[test]
fn an_old_disk_takes_no_place_in_a_living_chain() {
    check(among_living_nodes, seeds!(6), &[(Bug::TrustsItsDisk, "the history is wrong")]);
}

#[test]
fn a_volume_waits_while_its_only_copy_is_older_than_the_mark() {
    check(behind_the_mark, seeds!(6), &[(Bug::IgnoresMark, "the volume has started from the old copy")]);
}

#[test]
fn a_newer_copy_is_kept_until_an_operator_chooses() {
    let bugs = [
        (Bug::JoinsAnyChain, "the newer copy is overwritten"),
        (Bug::TrustsVersions, "a copy differs from the chosen one"),
    ];
    check(in_the_worst_order, seeds!(24), &bugs);
}

#[test]
fn an_operator_can_give_up_what_the_mark_asks_for() {
    let (mut world, old, others) = loaded(0, Bug::Nothing);
    let image = world.take_image(old);
    work(&mut world, 8);
    cut_all_power(&mut world);
    world.restore_disk(&image);
    world.switch_on(old);
    world.run_for(8 * SECOND);
    world.choose(old);
    world.run_for(3 * SECOND);
    // That has not given up a copy which the operator could not see.
    world.switch_on(others[0]);
    world.run_for(5 * SECOND);
    assert_eq!((world.register.tail(), world.doubt(old)), (Some(old), None));
    assert!(matches!(world.doubt(others[0]), Some(Doubt::Diverged { .. })));
}
