//! Tests that the loss and the return of a node cost the arbiter little, however many volumes the node keeps.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_arbiter::{SharedValue, SharedValueError};
use lockstep_store::catalogue::{Catalogue, Known};
use lockstep_store::chain::copy_slots::MAX_SHORT_COPIES;
use tokio::runtime::Runtime;

use super::store::{Arbiter, Store, until};

const VOLUMES: usize = 40;

/// What the nodes have asked of the arbiter.
#[derive(Default)]
struct Counts {
    attempts: usize,
    /// The most volumes that one node has copied at once.
    most_copies: usize,
}

/// An arbiter whose changes take as long as a commit on a slow disk.
struct Counting(Arc<Arbiter>, Mutex<Counts>);

impl SharedValue for Counting {
    fn read(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
        self.0.read()
    }

    fn set(&self, number: u64, value: &[u8]) -> Result<bool, SharedValueError> {
        std::thread::sleep(Duration::from_millis(20));
        let (is_set, catalogue) = (self.0.set(number, value)?, serde_json::from_slice::<Catalogue>(value)?);
        let copies = |node| {
            let members = catalogue.volumes.values().filter_map(|volume| volume.chain.member(node));
            members.filter(|member| is_set && !member.complete).count()
        };
        let mut counts = self.1.lock().unwrap();
        counts.attempts += 1;
        counts.most_copies = (1..=3).map(copies).fold(counts.most_copies, usize::max);
        Ok(is_set)
    }
}

#[test]
fn chains_change_in_batches_and_a_node_copies_few_volumes_at_once() {
    let (runtime, mut store) = (Runtime::new().unwrap(), Store::start());
    let (known, arbiter) =
        (runtime.block_on(store.known()), Arc::new(Counting(store.arbiter.clone(), Mutex::default())));
    let all_have = |known: &Known, copies| {
        let is_so = |catalogue: &Catalogue| catalogue.volumes.values().all(|volume| volume.chain.copies() == copies);
        runtime.block_on(until(known, "the copies", is_so));
        std::mem::take(&mut *arbiter.1.lock().unwrap())
    };
    runtime.block_on(until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3));
    for node in &mut store.nodes {
        node.kill();
        node.start(arbiter.clone());
    }
    let create = known
        .change(|new| (0..VOLUMES).try_for_each(|it| new.catalogue.create(&format!("v{it}"), 1 << 20, &[1, 2, 3])));
    runtime.block_on(create).unwrap();
    all_have(&known, 3);

    store.nodes[2].kill();
    let loss = all_have(&known, 2);
    assert!(loss.attempts < VOLUMES / 2, "{} attempts", loss.attempts);
    store.nodes[2].start(arbiter.clone());
    let most_copies = all_have(&known, 3).most_copies;
    assert!((1..=MAX_SHORT_COPIES).contains(&most_copies), "{most_copies} at once");
}
