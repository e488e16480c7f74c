//! The schedules of the chain's tests, with the storage engine on every node. Its disks lose and tear what was not
//! flushed.
//!
//! `LOCKSTEP_SEED=n` runs one schedule and prints it. `LOCKSTEP_SEEDS=n` sets the number of schedules.

#![allow(dead_code, unused_imports, reason = "other tests use more of these modules")]

mod disk;
#[path = "../chain/history.rs"]
mod history;
#[path = "../blocks/disk.rs"]
mod medium;
#[path = "../chain/network.rs"]
mod network;
#[path = "../chain/disk.rs"]
mod simple;
#[path = "../chain/world/mod.rs"]
mod world;

use std::collections::BTreeMap;

use seeds::seeds;
use world::{Bug, World};

#[test]
fn a_chain_on_the_storage_engine_behaves_like_one_disk() {
    let seeds = seeds!(40);
    let mut facts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in seeds {
        let mut world = World::new(seed, Bug::Nothing, seeds::is_repetition());
        world.run();
        assert_eq!(world.broken, None, "seed {seed}");
        world.facts.keys().for_each(|fact| *facts.entry(fact).or_default() += 1);
    }
    println!("of {} schedules: {facts:#?}", seeds.count());
}
