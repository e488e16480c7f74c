//! Cuts links between the simulated nodes, in one direction or both, and looks at the chains that the managers choose.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

use lockstep_kernels::random::Random;
use lockstep_store::chain::config::{Config, NodeId};
use seeds::seeds;

use crate::world::World;

const SECOND: u64 = 1_000_000_000;

/// Links that lose everything from the first node to the second.
type Cuts = Vec<(NodeId, NodeId)>;

/// A chain with all its nodes, and no faults.
pub fn whole(seed: u64, nodes: u64) -> World {
    let mut world = World::without_faults(seed, nodes, seeds::is_repetition());
    world.run_for(3 * nodes * SECOND);
    assert!(world.is_whole(), "seed {seed}");
    world
}

fn cut(world: &mut World, cuts: &Cuts) {
    cuts.iter().for_each(|(from, to)| world.network.cut_one_way(*from, *to));
}

/// The size of the largest set of nodes without a cut between them.
fn largest_set(nodes: u64, cuts: &Cuts) -> usize {
    let has = |set: u32, node: NodeId| set >> (node - 1) & 1 == 1;
    let sets = (0..1 << nodes).filter(|set| !cuts.iter().any(|(from, to)| has(*set, *from) && has(*set, *to)));
    sets.map(u32::count_ones).max().unwrap() as usize
}

pub fn texts(chains: &[Config]) -> Vec<String> {
    chains.iter().map(Config::to_string).collect()
}

/// After the repair, all nodes are back within this time for each, and nothing is lost.
pub fn mend(mut world: World, seconds: u64, case: &str) {
    world.network.mend();
    let missing = world.ids().len() - world.register.copies();
    let chains = world.run_for(missing as u64 * seconds * SECOND);
    assert!(world.is_whole(), "{case}: after the repair {:?}", texts(&chains));
    world.finish();
    assert_eq!(world.broken, None, "{case}");
}

#[test]
fn a_chain_keeps_the_largest_set_of_nodes_that_reach_each_other() {
    for seed in seeds!(126) {
        // The first seeds are all ways to cut the six directions between three nodes.
        let (nodes, mut random) = (if seed < 63 { 3 } else { 4 + seed % 2 }, Random::new(seed));
        let links = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to))).filter(|(from, to)| from != to);
        let is_cut = |(index, _): &(usize, _)| if seed < 63 { (seed + 1) >> index & 1 == 1 } else { random.one_in(5) };
        let cuts: Cuts = links.enumerate().filter(is_cut).map(|(_, link)| link).collect();
        let case = format!("seed {seed}, cuts {cuts:?}");
        let mut world = whole(seed, nodes);
        cut(&mut world, &cuts);
        let (chains, largest) = (world.run_for(10 * SECOND), largest_set(nodes, &cuts));
        assert!(chains.iter().all(|chain| chain.copies() >= largest), "{case}: {:?}", texts(&chains));
        let is_member = |node| world.register.member(node).is_some();
        assert!(!cuts.iter().any(|(from, to)| is_member(*from) && is_member(*to)), "{case}: {:?}", texts(&chains));
        assert_eq!(texts(&world.run_for(10 * SECOND)), [""; 0], "{case}: the chain flaps");
        mend(world, 3, &case);
    }
}

#[test]
fn of_two_members_that_lose_each_other_the_one_stays_that_reaches_the_third_node() {
    for seed in seeds!(12) {
        let mut world = whole(seed, 3);
        cut(&mut world, &vec![(1, 2), (2, 1)]);
        world.run_for(5 * SECOND);
        let kept = if world.register.member(1).is_some() { 1 } else { 2 };
        cut(&mut world, &vec![(kept, 3), (3, kept)]);
        let chains = world.run_for(10 * SECOND);
        assert_eq!((world.register.copies(), world.register.member(kept)), (2, None), "seed {seed}: {chains:?}");
        mend(world, 3, &format!("seed {seed}"));
    }
}
