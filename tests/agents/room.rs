//! Tests that in a full cluster, running comes before protection.

use lockstep_cluster::records::Host;
use lockstep_cluster::state::Condition;
use lockstep_replication::ReleaseOn;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use support::Random;

use crate::agent_simulator::world::{InjectedBug, World};

/// Enough rounds for several starts that fail.
const SETTLED: u64 = 400;

/// Each host has room for two replicas, and there are as many protected VMs as hosts.
fn full_cluster(hosts: u64, random: &mut Random) -> World {
    let host = |it| Host { name: format!("h{it}"), capacity_mib: 128, ..Host::default() };
    let guest = Some(Guest { name: "kv".into(), ..Guest::default() });
    let log = Some(MachineLog { quorum: "3/5".parse().unwrap(), release_on: ReleaseOn::Both });
    let spec = VmSpec { guest, log, memory_mib: 64, restart: true, ..VmSpec::default() };
    let specs = Vec::from_iter((0..hosts).map(|it| (format!("vm{it}"), spec.clone())));
    let mut world = World::new(&Vec::from_iter((0..hosts).map(host)), &specs, InjectedBug::None);
    world.starts_fail = false;
    assert!(settle(&mut world, random).iter().all(|it| *it == Condition::Protected));
    world
}

fn settle(world: &mut World, random: &mut Random) -> Vec<Condition> {
    (0..SETTLED).for_each(|_| world.turn(random, 100));
    world.view().vms.values().map(|vm| vm.condition()).collect()
}

/// Kills both hosts of a VM, one after the other.
fn lose_two_hosts(world: &mut World, random: &mut Random) -> Vec<Condition> {
    for replica in &world.view().vms["vm0"].replicas {
        world.kill_host(&replica.host);
        settle(world, random);
    }
    settle(world, random)
}

#[test]
fn no_backup_takes_the_memory_of_a_vm_that_has_crashed() {
    let random = &mut Random::new(1);
    let mut world = full_cluster(3, random);
    world.kill_host("h0");
    let before = settle(&mut world, random);
    for vm in ["vm0", "vm1", "vm2"] {
        world.end_guest(vm, true);
        assert_eq!(settle(&mut world, random).iter().filter(|it| **it == Condition::Down).count(), 0, "{before:?}");
    }
    assert_eq!(world.seen.get("sides that left"), None, "a standby has come and gone");
}

#[test]
fn only_as_many_backups_give_way_as_a_lost_vm_needs() {
    let random = &mut Random::new(1);
    let mut world = full_cluster(5, random);
    let mut conditions = lose_two_hosts(&mut world, random);
    conditions.sort();
    assert_eq!(conditions, [[Condition::Unprotected; 4].as_slice(), &[Condition::Protected]].concat());
    let actions = world.actions();
    settle(&mut world, random);
    assert_eq!(world.actions(), actions);
}
