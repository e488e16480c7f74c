//! Tests that VMs come back in simulated clusters of each size, also if some hosts never do.
//!
//! The property is in `agent_simulator/liveness.rs`. `LOCKSTEP_SEED=n` repeats one run, and `LOCKSTEP_ROUNDS=n` sets the
//! number of runs of each size.

use std::collections::BTreeMap;

use lockstep_cluster::records::{Failure, Host};
use lockstep_cluster::scheduling::advice::advice;
use lockstep_cluster::scheduling::scheduler::{Act, decide};
use lockstep_cluster::scheduling::times::Times;
use lockstep_replication::ReleaseOn;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use seeds::seeds;
use support::Random;

use crate::agent_simulator::world::{InjectedBug, WITNESS, World};

const ONE: &[&str] = &["h0"];
const TWO: &[&str] = &["h0", "h1"];
const TWO_AND_WITNESS: &[&str] = &["h0", "h1", WITNESS];
const THREE: &[&str] = &["h0", "h1", "h2"];
const FIVE: &[&str] = &["h0", "h1", "h2", "h3", "h4"];

/// The rounds in which a cluster must come to rest: several of the longest pauses before a restart or a retry.
const DEADLINE: u64 = 3000;
/// For so many rounds nothing may happen then. A restore begins earlier.
const QUIET: u64 = 50;

fn service(log: Option<ReleaseOn>) -> VmSpec {
    let log = log.map(|release_on| MachineLog { quorum: "2/3".parse().unwrap(), release_on });
    VmSpec { guest: Some(Guest { name: "kv".into(), ..Guest::default() }), restart: true, log, ..VmSpec::default() }
}

/// Its storage nodes are beside its arbiters, so a log has its quorum whenever those have their majority.
fn cluster(machines: &[&str], specs: &[VmSpec], injected_bug: InjectedBug) -> World {
    let host = |name: &&str| Host { name: name.to_string(), capacity_mib: 1024, ..Host::default() };
    let specs = Vec::from_iter(specs.iter().enumerate().map(|(index, spec)| (format!("vm{index}"), spec.clone())));
    let mut world = World::new(&Vec::from_iter(machines.iter().map(host)), &specs, injected_bug);
    world.arbiters = if machines == TWO { vec![machines[0].into()] } else { world.hosts() };
    world
}

/// Runs without faults until the `goal` holds, and the agents do nothing more.
fn settle(world: &mut World, random: &mut Random, goal: fn(&World) -> Result<(), String>) -> Result<(), String> {
    let mut quiet = 0;
    for _ in 0..DEADLINE {
        let actions = world.actions();
        world.turn(random, 100);
        quiet = if world.actions() == actions { quiet + 1 } else { 0 };
        if quiet >= QUIET && goal(world).is_ok() {
            return Ok(());
        }
    }
    goal(world).and(Err("the agents never rest".into()))
}

fn run(machines: &[&str], seed: u64, injected_bug: InjectedBug) -> Result<World, String> {
    let random = &mut Random::new(seed);
    let specs = [(); 2].map(|()| {
        let logs = [None, Some(ReleaseOn::Backup), Some(ReleaseOn::Quorum), Some(ReleaseOn::Both)];
        let log = random.pick(&logs).filter(|_| [THREE, FIVE].contains(&machines));
        VmSpec { standbys: u32::from(random.below(6) > 0), restart: random.below(4) > 0, ..service(log) }
    });
    let mut world = cluster(machines, &specs, injected_bug);
    let (mut left, sees, calm) = (world.hosts(), 20 + random.below(81), 1 + random.below(4));
    for _ in 0..300 {
        if random.below(calm) == 0 {
            world.disturb(random, &left);
        }
        let host = random.pick(&left).clone();
        match random.below(50) {
            0 => world.end_a_guest(random),
            1..6 => world.revive(&host),
            _ => {}
        }
        if random.below(100) == 0 && world.has_majority(|other| *other != host && left.contains(other)) {
            // It never returns.
            if random.below(2) == 0 {
                world.kill_host(&host)
            } else {
                world.sleep(&host)
            }
            left.retain(|other| *other != host);
        }
        world.turn(random, sees);
    }
    left.iter().for_each(|host| world.revive(host));
    settle(&mut world, random, World::is_live)?;
    world.follow_advice();
    settle(&mut world, random, World::is_settled).map(|()| world)
}

#[test]
fn each_vm_runs_again_or_names_the_step_that_helps() {
    let seeds = seeds!(10, "LOCKSTEP_ROUNDS");
    for machines in [ONE, TWO, TWO_AND_WITNESS, THREE, FIVE] {
        println!("{} runs of {machines:?}", seeds.count());
        let mut seen = BTreeMap::<_, u64>::new();
        for seed in seeds {
            let world = run(machines, seed, InjectedBug::None).unwrap();
            world.seen.into_iter().for_each(|(what, count)| *seen.entry(what).or_default() += count);
        }
        println!("{seen:?}");
    }
}

#[test]
fn a_primary_that_waits_for_ever_is_found() {
    for machines in [ONE, TWO_AND_WITNESS] {
        let found = (0..100).find_map(|seed| run(machines, seed, InjectedBug::EndlessWait).err());
        assert!(found.is_some_and(|wrong| wrong.contains("is waiting")), "{machines:?}");
    }
}

/// A cluster in which `vm0` runs on `h0`, protected by `h1`.
fn protected(machines: &[&str], log: Option<ReleaseOn>, random: &mut Random) -> World {
    let mut world = cluster(machines, &[service(log)], InjectedBug::None);
    settle(&mut world, random, World::is_settled).unwrap();
    assert_eq!(Vec::from_iter(world.view().vms["vm0"].replicas.iter().map(|replica| &replica.host)), TWO);
    world
}

#[test]
fn the_last_host_boots_a_service_after_its_crash_and_after_a_power_failure() {
    let random = &mut Random::new(1);
    let mut world = protected(TWO_AND_WITNESS, None, random);
    world.sleep("h0");
    settle(&mut world, random, World::is_settled).unwrap();
    world.kill_host("h1");
    world.revive("h1");
    settle(&mut world, random, World::is_settled).unwrap();
    world.end_guest("vm0", true);
    settle(&mut world, random, World::is_settled).unwrap();
    assert_eq!(world.seen["guests booted alone"], 2);
}

#[test]
fn a_crash_that_only_the_log_has_recorded_is_followed_by_a_restart() {
    let random = &mut Random::new(1);
    let mut world = protected(FIVE, Some(ReleaseOn::Both), random);
    world.end_guest("vm0", true);
    TWO.iter().for_each(|host| world.kill_host(host));
    settle(&mut world, random, World::is_live).unwrap();
    world.revive("h0");
    settle(&mut world, random, World::is_settled).unwrap();
}

#[test]
fn after_failed_restores_the_advice_names_the_host_that_wrote_the_log() {
    let (mut view, mut times) = (protected(THREE, Some(ReleaseOn::Both), &mut Random::new(1)).view(), Times::default());
    view.hosts.remove("h0");
    view.vms.get_mut("vm0").unwrap().replicas.clear();
    let mut failures = 0;
    for seconds in 0..40 {
        times.poll(seconds * 1_000_000_000, &view);
        let Some(Act::Place(place)) = decide(&view, "h1", &times).pop() else { continue };
        view.vms.get_mut("vm0").unwrap().placement.as_mut().unwrap().is = place.placement.clone();
        let advice = advice(&view, &Default::default(), "vm0").unwrap();
        assert_eq!(advice.starts_with("lost with its hosts; start h0 (it ran the VM"), failures > 0, "{advice}");
        // The restore wins a generation, and then diverges.
        let Some(host) = place.placement.primary else { continue };
        let failure = Failure { number: place.placement.number, text: "its log has diverged".into() };
        view.hosts.get_mut(&host).unwrap().record.as_mut().unwrap().failed.insert("vm0".into(), failure);
        let claim = view.vms.get_mut("vm0").unwrap().register.as_mut().unwrap();
        (claim.generation, claim.host_name, failures) = (claim.generation + 1, host, failures + 1);
    }
    assert!(failures > 2);
}

#[test]
fn hosts_that_need_long_to_start_a_replica_get_that_time_in_the_end() {
    const START_S: u64 = 20;
    for machines in [ONE, THREE] {
        let (mut view, mut times) = (cluster(machines, &[service(None)], InjectedBug::None).view(), Times::default());
        let (mut chosen, mut since_s) = (None, 0);
        let has_started = (0..300).any(|now_s| {
            times.poll(now_s * 1_000_000_000, &view);
            if let Some(Act::Place(place)) = decide(&view, "h0", &times).pop() {
                if place.placement.primary != chosen {
                    (chosen, since_s) = (place.placement.primary.clone(), now_s);
                }
                view.vms.get_mut("vm0").unwrap().placement.get_or_insert_default().is = place.placement;
            }
            chosen.is_some() && now_s >= since_s + START_S
        });
        assert!(has_started, "{view:?}");
    }
}
