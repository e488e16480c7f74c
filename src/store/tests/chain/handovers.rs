//! Tests that a chain may get another head at any moment, and that an orderly handover costs no copy.

use lockstep_store::chain::config::Config;
use lockstep_store::chain::message::{Envelope, Message, Request, Wish};
use lockstep_store::chain::node::{Input, Node, Settings};
use lockstep_store::chain::snapshots::Snapshots;
use lockstep_store::chain::storage::{Change, Contents, Event, Record, Version};
use seeds::seeds;

use crate::history::Broken;
use crate::world::{Bug, World};

const SECOND: u64 = 1_000_000_000;
const HANDOVER: &str = "another member becomes the head";

fn among_faults(seed: u64, bug: Bug) -> World {
    let mut world = World::new(seed, bug, seeds::is_repetition());
    world.add_handovers(seed.is_multiple_of(2));
    world.run();
    world
}

#[test]
fn a_chain_whose_order_changes_among_faults_behaves_like_one_disk() {
    let (seeds, mut changed) = (seeds!(40), 0);
    for seed in seeds {
        let world = among_faults(seed, Bug::Nothing);
        assert_eq!(world.broken, None, "seed {seed}: {:#?}", world.facts);
        changed += u64::from(seeds.is_fixed(seed) && world.facts.contains_key(HANDOVER));
    }
    assert!(!seeds.has_statistics() || changed > seeds.count() / 2, "only {changed} schedules had a handover");
}

#[test]
fn a_busy_chain_keeps_all_copies_through_its_handovers() {
    for seed in seeds!(12) {
        let mut world = World::without_faults(seed, 3, seeds::is_repetition());
        while !world.is_whole() {
            world.run_for(SECOND / 10);
        }
        world.add_client(1);
        world.add_client(1);
        world.add_handovers(false);
        let chains = world.run_for(10 * SECOND);
        assert!(!chains.is_empty() && chains.iter().all(|chain| chain.copies() == 3), "seed {seed}: {chains:#?}");
        world.finish();
        assert_eq!(world.broken, None, "seed {seed}");
    }
}

#[test]
fn the_checks_find_a_node_that_stays_although_it_is_overtaken() {
    let is_loss = |broken| matches!(broken, Broken::NotLinearizable | Broken::Diverged | Broken::FlushedAndLost);
    assert!((0..200).step_by(2).any(|seed| among_faults(seed, Bug::OvertakenStays).broken.is_some_and(is_loss)));
}

/// Otherwise neither a note nor a mark would protect that change from a disk that goes back in time.
#[test]
fn a_new_head_confirms_the_flush_of_a_change_that_the_old_one_has_ordered() {
    let mut node = Node::new(0, 2, Settings::new(8), Contents::default());
    node.keep_lineage(0);
    let version = Version { epoch: 1, number: 1 };
    let record = Record { version, client: 7, request: 1, generation: 0, change: Change::Claim };
    for input in [
        Input::Config(Config::parse(1, "1@1 2@1").unwrap()),
        Input::Storage(Event::Entered { since: 1, snapshots: Snapshots::default() }),
        Input::Message(Envelope { from: 1, epoch: 1, message: Message::Append(record) }),
        Input::Config(Config::parse(2, "2@1").unwrap()),
        Input::Request(Request { client: 7, epoch: 2, generation: 0, id: 1 << 63, answered: 1, wish: Wish::Flush }),
    ] {
        node.on(5 * SECOND, input, &mut Vec::new());
    }
    node.on(5 * SECOND, Input::Storage(Event::Synced { upto: node.status(0).last }), &mut Vec::new());
    assert_eq!(node.confirmed(), version);
}
