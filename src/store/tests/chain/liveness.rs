//! Tests that a volume comes back in each size of cluster, also if some machines never return: it answers whenever a
//! complete member runs and reaches a majority of the arbiters, and never from another copy.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

use std::collections::BTreeSet;

use lockstep_kernels::random::Random;
use lockstep_store::chain::config::NodeId;
use seeds::seeds;

use crate::history::Broken;
use crate::links::whole;
use crate::world::{ARBITER, Bug, World, Written};

const SECOND: u64 = 1_000_000_000;
/// Longer than any delay of a manager.
const RECOVERY: u64 = 45 * SECOND;

/// The machines count from 1. The first ones keep the volume, and the first ones have the arbiters.
#[derive(Clone, Copy, Debug)]
struct Size {
    nodes: u64,
    arbiters: u64,
}

const ONE_HOST: Size = Size { nodes: 1, arbiters: 1 };
const TWO_HOSTS: Size = Size { nodes: 2, arbiters: 1 };
const WITH_WITNESS: Size = Size { nodes: 2, arbiters: 3 };
const THREE_HOSTS: Size = Size { nodes: 3, arbiters: 3 };
const FIVE_HOSTS: Size = Size { nodes: 3, arbiters: 5 };
const FIVE_COPIES: Size = Size { nodes: 5, arbiters: 5 };

/// The machines around a simulated volume.
struct Cluster {
    world: World,
    size: Size,
    off: BTreeSet<NodeId>,
    /// Machines that only clients reach.
    isolated: BTreeSet<NodeId>,
    /// Nodes that reach the arbiters, but no other node.
    separated: BTreeSet<NodeId>,
}

impl Cluster {
    /// A whole chain under load.
    fn new(seed: u64, size: Size) -> Self {
        let mut world = whole(seed, size.nodes);
        world.add_load();
        world.run_for(SECOND);
        let (off, isolated, separated) = Default::default();
        Cluster { world, size, off, isolated, separated }
    }

    fn has_majority(&self, machine: NodeId) -> bool {
        let reaches = |other: &NodeId| *other == machine || self.isolated.is_disjoint(&[machine, *other].into());
        let arbiters = (1..=self.size.arbiters).filter(|other| !self.off.contains(other)).filter(reaches);
        !self.off.contains(&machine) && 2 * arbiters.count() as u64 > self.size.arbiters
    }

    fn copies(&self) -> Vec<NodeId> {
        self.world.register.members.iter().filter(|member| member.complete).map(|member| member.node).collect()
    }

    /// Runs for so long with the present faults.
    fn run_for(&mut self, duration_ns: u64) {
        self.world.network.mend();
        for node in self.world.ids() {
            if self.off.contains(&node) && self.world.runs(node) {
                self.world.cut_power(node);
            }
            // A node begins with its entry in the catalogue.
            if self.has_majority(node) {
                self.world.start(node);
            } else {
                self.world.network.cut(node, ARBITER);
            }
            if self.isolated.contains(&node) || self.separated.contains(&node) {
                (1..=self.size.nodes).for_each(|other| self.world.network.cut(node, other));
            }
        }
        self.world.run_for(duration_ns);
    }

    /// Only these machines have no power for so many seconds.
    fn without(&mut self, machines: &[NodeId], seconds: u64) {
        self.off = machines.iter().copied().collect();
        self.run_for(seconds * SECOND);
    }

    fn fault(&mut self, random: &mut Random) {
        let machines = self.size.nodes.max(self.size.arbiters);
        let (machine, node) = (random.range(1, machines + 1), random.range(1, self.size.nodes + 1));
        match random.range(0, 10) {
            0 | 1 => _ = self.off.insert(machine),
            2 => self.off.extend(1..=machines),
            3 => self.off.extend(1..=self.size.nodes),
            4 => _ = self.isolated.insert(machine),
            5 => _ = self.separated.insert(node),
            6 if self.has_majority(node) && self.copies().iter().any(|other| *other != node) => {
                self.world.replace_disk(node);
            }
            _ => self.repair_some(random),
        }
        let longest = if random.one_in(2) { SECOND } else { 8 * SECOND };
        self.run_for(random.range(0, longest));
    }

    fn repair_some(&mut self, random: &mut Random) {
        for faulty in [&mut self.off, &mut self.isolated, &mut self.separated] {
            faulty.retain(|_| random.one_in(3));
        }
    }

    fn answers(&mut self) -> bool {
        self.world.write_and_read(1, RECOVERY) == Written::Done
    }

    /// Repairs everything, and checks the history and the copies.
    fn finish(mut self) -> Option<Broken> {
        (self.off, self.isolated, self.separated) = Default::default();
        self.run_for(3 * SECOND);
        self.world.finish();
        self.world.broken
    }
}

/// Random faults, of which some stay. Returns the cluster when no proposal of a dead manager is under way any more.
fn after_faults(seed: u64, size: Size, bug: Bug) -> Cluster {
    let (mut cluster, mut random) = (Cluster::new(seed, size), Random::new(!seed));
    cluster.world.bug = bug;
    (0..random.range(1, 7)).for_each(|_| cluster.fault(&mut random));
    cluster.repair_some(&mut random);
    cluster.run_for(SECOND);
    cluster
}

#[test]
fn a_volume_answers_whenever_a_current_copy_reaches_the_arbiters() {
    let seeds = seeds!(24);
    for size in [ONE_HOST, TWO_HOSTS, WITH_WITNESS, THREE_HOSTS, FIVE_HOSTS, FIVE_COPIES] {
        let (mut answered, mut waited) = (0, 0);
        for seed in seeds {
            let mut cluster = after_faults(seed, size, Bug::Nothing);
            let Cluster { world, off, isolated, separated, .. } = &cluster;
            let faults = format!("off {off:?}, isolated {isolated:?}, separated {separated:?}");
            let (case, copies) = (format!("seed {seed}, {size:?}, `{}`, {faults}", world.register), cluster.copies());
            if copies.iter().any(|node| cluster.has_majority(*node)) {
                assert!(cluster.answers(), "{case}");
                answered += u64::from(seeds.is_fixed(seed));
            } else if copies.iter().all(|node| off.contains(node)) {
                assert!(!cluster.answers(), "{case}");
                waited += u64::from(seeds.is_fixed(seed));
            }
            assert_eq!(cluster.finish(), None, "{case}");
        }
        println!("{size:?}: the volume has answered in {answered} fixed schedules, and had to wait in {waited}");
        assert!(answered > 0 || !seeds.has_statistics());
    }
}

#[test]
fn the_checks_find_managers_that_wait_for_most_of_the_nodes() {
    for size in [TWO_HOSTS, WITH_WITNESS, FIVE_HOSTS] {
        let stalls = |seed| {
            let mut cluster = after_faults(seed, size, Bug::WaitsForMostNodes);
            cluster.copies().iter().any(|node| cluster.has_majority(*node)) && !cluster.answers()
        };
        assert!((0..300).any(stalls), "{size:?}");
    }
}

#[test]
fn one_of_two_hosts_returns_and_starts_the_volume_unless_its_disk_is_empty_or_its_copy_was_dropped() {
    for seed in seeds!(6) {
        let (mut cluster, back, late) = (Cluster::new(seed, WITH_WITNESS), 1 + seed % 2, 2 - seed % 2);
        let (is_dropped, is_empty) = (seed % 3 == 1, seed % 3 == 2);
        if is_dropped {
            cluster.without(&[back], 3);
        }
        cluster.without(&[back, late], 1);
        if is_empty {
            cluster.world.replace_disk(back);
        }
        cluster.without(&[late], 1);
        assert_eq!(cluster.answers(), !is_dropped && !is_empty, "seed {seed}");
        assert_eq!(cluster.finish(), None, "seed {seed}");
    }
}

#[test]
fn a_peer_that_is_only_cut_off_keeps_its_unflushed_writes_if_it_reaches_the_witness() {
    for seed in seeds!(8) {
        let (mut cluster, rebooted, peer) = (Cluster::new(seed, WITH_WITNESS), 1 + seed % 2, 2 - seed % 2);
        let reaches_witness = seed % 4 < 2;
        if reaches_witness { &mut cluster.separated } else { &mut cluster.isolated }.insert(peer);
        cluster.without(&[rebooted], 0);
        cluster.without(&[], 1);
        assert!(cluster.answers(), "seed {seed}");
        let expected = if reaches_witness { (vec![peer], 0) } else { (vec![rebooted], 1) };
        assert_eq!((cluster.copies(), cluster.world.restarts()), expected, "seed {seed}");
        assert_eq!(cluster.finish(), None, "seed {seed}");
    }
}

#[test]
fn after_a_power_failure_the_larger_side_of_a_partition_starts_the_volume() {
    for seed in seeds!(3) {
        let (mut cluster, alone) = (Cluster::new(seed, THREE_HOSTS), 1 + seed % 3);
        cluster.without(&[1, 2, 3], 1);
        cluster.separated.insert(alone);
        cluster.without(&[], 13);
        assert_eq!((cluster.copies().len(), cluster.world.register.member(alone)), (2, None), "seed {seed}");
        assert_eq!(cluster.finish(), None, "seed {seed}");
    }
}
