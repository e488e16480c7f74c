//! Tests that a VM which is removed and created again while a host is away stays removed. The replicas of the simulated
//! cluster compare only the numbers of generations, as those of release 0.8 do.

use std::panic::catch_unwind;

use lockstep_agent::state_machine::Bug;
use lockstep_cluster::records::Host;
use lockstep_cluster::state::Condition;
use lockstep_replication::ReleaseOn;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use seeds::seeds;
use support::Random;

use crate::agent_simulator::faults::{Fault, Parts};
use crate::agent_simulator::world::{InjectedBug, World};

const VM: &str = "vm";
/// Enough rounds for several starts that fail.
const SETTLED: u64 = 600;

fn cluster(hosts: u64, spec: VmSpec, injected_bug: InjectedBug) -> World {
    let host = |it| Host { name: format!("h{it}"), capacity_mib: 128, ..Host::default() };
    let spec = VmSpec { guest: Some(Guest { name: "kv".into(), ..Guest::default() }), memory_mib: 64, ..spec };
    let mut world = World::new(&Vec::from_iter((0..hosts).map(host)), &[(VM.into(), spec)], injected_bug);
    (world.arbiters, world.starts_fail) = (world.hosts(), false);
    world
}

fn run(seed: u64, injected_bug: InjectedBug) {
    let random = &mut Random::new(seed);
    let log =
        (random.below(2) == 0).then(|| MachineLog { quorum: "2/3".parse().unwrap(), release_on: ReleaseOn::Both });
    let mut world =
        cluster(3, VmSpec { log, standbys: u32::from(random.below(3) > 0), ..VmSpec::default() }, injected_bug);
    let sees = 30 + random.below(70);
    let turn = |world: &mut World, random: &mut Random, least: u64, more: u64| {
        for _ in 0..least + random.below(more) {
            world.turn(random, sees);
            world.removed_vms_stay_removed();
        }
    };
    for _ in 0..3 {
        // The host leaves at any stage of the boot, or later.
        turn(&mut world, random, 1, 40);
        let hosts = Some(world.hosts_of(VM)).filter(|hosts| !hosts.is_empty()).unwrap_or(world.hosts());
        let away = random.pick(&hosts).clone();
        if random.below(2) == 0 {
            world.sleep(&away);
        } else {
            world.parts = Parts::with(Some(Fault::Silent(away.clone())));
        }
        turn(&mut world, random, 15, 80);
        world.remove_and_create(VM, &away);
        turn(&mut world, random, 0, 60);
        world.parts = Parts::default();
        world.revive(&away);
        let is_done = |world: &World| world.is_settled().is_ok() && !world.has_orphans();
        let rounds = (0..SETTLED).take_while(|_| {
            turn(&mut world, random, 1, 1);
            !is_done(&world)
        });
        assert!(rounds.count() < SETTLED as usize, "seed {seed}: an orphan is left, or {:?}", world.is_settled());
    }
}

#[test]
fn a_host_that_returns_with_a_removed_vm_ends_it_and_leaves_the_new_one_alone() {
    for seed in seeds!(100) {
        run(seed, InjectedBug::None);
    }
}

#[test]
fn each_injected_bug_is_found() {
    for (injected_bug, finding) in [
        // The old primary passes for the new VM's, and would get a backup with the new disk.
        (InjectedBug::GenerationsRestart, "backups of vm would get"),
        (InjectedBug::InAgent(Bug::OrphansStay), "an orphan is left"),
    ] {
        let panic = |seed| catch_unwind(|| run(seed, injected_bug)).err()?.downcast::<String>().ok();
        assert!((0..100).filter_map(panic).any(|text| text.contains(finding)), "{injected_bug:?}");
    }
}

#[test]
fn a_new_vm_waits_for_its_first_backup_also_under_a_used_name() {
    let (mut world, random) = (cluster(1, VmSpec::default(), InjectedBug::None), &mut Random::new(1));
    world.remove_and_create(VM, "");
    (0..100).for_each(|_| world.turn(random, 100));
    assert_eq!(world.view().vms[VM].condition(), Condition::Waiting);
}
