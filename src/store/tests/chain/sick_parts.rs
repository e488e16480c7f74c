//! With any one faulty host, disk or link, a writer is answered again within 15 s, and has 80 % of its rate within a
//! minute. If all are equally slow, nobody is blamed. The times are simulated.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

use lockstep_kernels::random::Random;
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::slowness::{Culprit, Symptom};
use seeds::seeds;

use crate::links::{mend, texts, whole};
use crate::network::Flaw;
use crate::world::{Bug, Room, World};

const SECOND: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    CutLink,
    OneWayCut,
    FlawedLink(Flaw),
    /// All links of a host.
    FlawedPort(Flaw),
    SlowDisk,
    FullDisk,
    Starved,
    /// The link of a writer that runs on no node's host.
    CutClient,
    ClientLosesLongPackets,
}

const LOSSY: Flaw = Flaw::LosesOneIn(6);
const FAULTS: [Fault; 11] = [
    Fault::CutLink,
    Fault::OneWayCut,
    Fault::FlawedLink(LOSSY),
    Fault::FlawedLink(Flaw::LosesLongPackets),
    Fault::FlawedPort(LOSSY),
    Fault::FlawedPort(Flaw::LosesLongPackets),
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::Starved,
    Fault::CutClient,
    Fault::ClientLosesLongPackets,
];

fn inject(world: &mut World, fault: Fault, (node, other): (NodeId, NodeId), writer: NodeId) {
    match fault {
        Fault::CutLink => world.network.cut(node, other),
        Fault::OneWayCut => world.network.cut_one_way(node, other),
        Fault::FlawedLink(flaw) => world.network.spoil(node, other, flaw),
        Fault::FlawedPort(flaw) => {
            let others = [1, 2, 3, writer].into_iter().filter(|other| *other != node);
            others.for_each(|other| world.network.spoil(node, other, flaw));
        }
        Fault::SlowDisk => world.slow_flushes(node, 3 * SECOND / 2),
        Fault::FullDisk => world.set_room(node, Room::Full),
        Fault::Starved => world.starve(node),
        Fault::CutClient => world.network.cut(writer, node),
        Fault::ClientLosesLongPackets => world.network.spoil(writer, node, Flaw::LosesLongPackets),
    }
}

/// A whole chain of three, and its writer.
fn in_use(seed: u64, host: Option<NodeId>, bug: Bug) -> (World, NodeId) {
    let mut world = whole(seed, 3);
    world.bug = bug;
    world.watch_slowness();
    let writer = world.add_writer(host);
    (world, writer)
}

/// Checks the rule with one fault.
fn serves(seed: u64, fault: Fault, bug: Bug) -> Result<(), String> {
    let mut random = Random::new(seed);
    let node = random.range(1, 4);
    let other = (node + random.range(0, 2)) % 3 + 1;
    let host = match fault {
        Fault::CutClient | Fault::ClientLosesLongPackets => None,
        // The agents move a VM whose own host is the slow one.
        Fault::FlawedPort(_) | Fault::Starved => Some(other),
        _ => Some(random.range(1, 4)),
    };
    let (mut world, writer) = in_use(seed, host, bug);
    let usual = world.keep_writing(writer, 20 * SECOND);
    world.run_for(random.range(0, 30) * SECOND);
    let case = format!("seed {seed}, {fault:?} at {node} and {other} of `{}`, writer on {host:?}", world.register);
    inject(&mut world, fault, (node, other), writer);
    let first = world.keep_writing(writer, 60 * SECOND);
    let (early, then) = (world.run_for(0), world.keep_writing(writer, 20 * SECOND));
    let late = world.run_for(0);
    let holds = first.longest_wait_ns < 15 * SECOND
        && 10 * then.writes >= 8 * usual.writes
        && late.is_empty()
        && world.register.copies() >= 2;
    if !holds {
        return Err(format!(
            "{case}: {usual:?}, then {first:?} with {:?}, then {then:?} with {:?}",
            texts(&early),
            texts(&late)
        ));
    }
    world.heal_disks();
    mend(world, 40, &case);
    Ok(())
}

#[test]
fn a_writer_is_served_with_any_one_faulty_part() {
    for seed in seeds!(22) {
        assert_eq!(serves(seed, FAULTS[seed as usize % FAULTS.len()], Bug::Nothing), Ok(()));
    }
}

#[test]
fn the_rule_finds_a_chain_that_judges_by_pings_or_ignores_the_links_of_its_writer() {
    for (bug, fault) in [
        (Bug::NoDetours, Fault::CutLink),
        (Bug::NoDetours, Fault::CutClient),
        (Bug::JudgedByPings, Fault::FlawedPort(Flaw::LosesLongPackets)),
        (Bug::JudgedByPings, Fault::FlawedPort(LOSSY)),
        (Bug::JudgedByPings, Fault::SlowDisk),
        (Bug::JudgedByPings, Fault::Starved),
        (Bug::NoProbation, Fault::SlowDisk),
    ] {
        assert!((0..100).any(|seed| serves(seed, fault, bug).is_err()), "{bug:?} with {fault:?}");
    }
}

/// Checks that a link which comes and goes is named, and costs a writer on one of its ends less than a fifth.
fn outlasts_flapping(seed: u64, bug: Bug) -> Result<(), String> {
    let (host, other) = (seed % 3 + 1, (seed + 1 + seed / 3 % 2) % 3 + 1);
    let (mut world, writer) = in_use(seed, Some(host), bug);
    let usual = world.keep_writing(writer, 33 * SECOND);
    world.set_flapping(Some((host, other)));
    world.keep_writing(writer, 55 * SECOND);
    world.run_for(0);
    let then = world.keep_writing(writer, 33 * SECOND);
    let (changes, culprits) = (world.run_for(0), world.culprits());
    let is_named = matches!(
        culprits[..],
        [Culprit::Link(ends, Symptom::Outages { .. } | Symptom::LateAnswers { .. })]
            if ends.contains(&host) && ends.contains(&other)
    );
    let case = format!("seed {seed}: {usual:?}, then {then:?} with {:?} and {culprits:?}", texts(&changes));
    if !is_named || !changes.is_empty() || 10 * then.writes < 8 * usual.writes {
        return Err(case);
    }
    world.set_flapping(None);
    mend(world, 40, &case);
    Ok(())
}

#[test]
fn a_link_that_comes_and_goes_is_named_and_avoided() {
    for seed in seeds!(6) {
        assert_eq!(outlasts_flapping(seed, Bug::Nothing), Ok(()));
    }
    for bug in [Bug::OutagesIgnored, Bug::DetourWithoutProbation] {
        assert!((0..30).any(|seed| outlasts_flapping(seed, bug).is_err()), "{bug:?}");
    }
}

/// The changes of a chain whose nodes all stall for seconds, again and again, and wake at different moments.
fn changes_in_overload(seed: u64, bug: Bug) -> Vec<String> {
    let (mut world, writer) = in_use(seed, Some(1), bug);
    let mut random = Random::new(seed);
    for _ in 0..10 {
        let common_ns = random.range(SECOND, 3 * SECOND);
        (1..=3).for_each(|node| world.stall(node, common_ns + random.range(0, SECOND / 2)));
        world.keep_writing(writer, 5 * SECOND);
    }
    texts(&world.run_for(0))
}

#[test]
fn nodes_that_are_all_starved_keep_their_chain() {
    for seed in seeds!(6) {
        assert_eq!(changes_in_overload(seed, Bug::Nothing), [""; 0], "seed {seed}");
    }
    assert!((0..30).any(|seed| !changes_in_overload(seed, Bug::StarvedNodeBlames).is_empty()));
}

#[test]
fn nobody_is_blamed_if_all_are_equally_slow_or_one_has_a_hiccup() {
    for seed in seeds!(6) {
        let fault = [Fault::SlowDisk, Fault::Starved, Fault::FlawedPort(LOSSY)][seed as usize % 3];
        let (mut world, writer) = in_use(seed, Some(1), Bug::Nothing);
        let is_hiccup = seed % 2 == 0;
        (if is_hiccup { 3 } else { 1 }..=3).for_each(|node| inject(&mut world, fault, (node, 0), writer));
        for second in 0..60 {
            if is_hiccup && second == 4 {
                world.heal_disks();
                world.network.mend();
            }
            world.run_for(SECOND);
            assert_eq!(world.culprits(), [], "seed {seed}, {fault:?}");
        }
    }
}

#[test]
fn a_slow_copy_is_kept_while_nobody_writes_and_returns_when_another_one_is_lost() {
    for seed in seeds!(3) {
        let (slow, lost) = (seed % 3 + 1, (seed + 1) % 3 + 1);
        let (mut world, writer) = in_use(seed, None, Bug::Nothing);
        world.run_for(30 * SECOND);
        world.slow_flushes(slow, SECOND / 2);
        assert_eq!((texts(&world.run_for(30 * SECOND)), world.culprits().len()), (Vec::new(), 1), "seed {seed}");
        world.keep_writing(writer, 10 * SECOND);
        assert_eq!((world.register.copies(), world.register.member(slow)), (2, None), "seed {seed}");
        world.cut_power(lost);
        world.keep_writing(writer, 40 * SECOND);
        assert_eq!((world.register.copies(), world.register.member(lost)), (2, None), "seed {seed}");
    }
}

#[test]
fn trials_and_detours_keep_the_history_linearizable_under_random_faults() {
    for seed in seeds!(8) {
        let mut world = World::with_sick_disks(seed, seeds::is_repetition());
        world.watch_slowness();
        world.starve(seed % 4 + 1);
        world.run();
        assert_eq!(world.broken, None, "seed {seed}");
    }
}
