//! Reads all blocks of a node again and again, and repairs damaged ones from the other nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::Shared;
use crate::blocks::repair::{DamagedBlock, Place};
use crate::catalogue::Known;
use crate::chain::config::NodeId;
use crate::link::ask;
use crate::wire::Caller;

/// The pause after each step. So this reads at most 4 MiB/s.
const PAUSE: Duration = Duration::from_secs(1);
/// It is prolonged by this, if the store has flushed [`BUSY_FLUSHES`] times in it. Outputs wait for those flushes.
const BUSY_PAUSE: Duration = Duration::from_secs(4);
const BUSY_FLUSHES: u64 = 20;
/// A pass is followed by a rest of a quarter of the node's age, up to this. Otherwise small volumes would be read many
/// times a minute.
const LONGEST_REST: Duration = Duration::from_secs(3600);
/// The most rows of 64 blocks in a step.
const STEP_ROWS: usize = 16;
/// How long another node may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// See the module. Ends when the store fails, and reports that.
pub async fn repair(shared: Arc<Shared>) {
    let (known, me, runtime) = (shared.known.clone(), shared.me, Handle::current());
    shared.store.repair_from(move |damaged| runtime.block_on(copy_of(damaged, &known, me)));
    let (mut place, started) = (Place::default(), Instant::now());
    loop {
        let store = shared.store.clone();
        match spawn_blocking(move || store.scrub(place, STEP_ROWS)).await.expect("reading does not panic") {
            Ok(step) => {
                step.damaged.iter().for_each(|damaged| tracing::error!("{damaged}, and no other node has it"));
                if step.next.is_none() {
                    sleep((started.elapsed() / 4).min(LONGEST_REST)).await;
                }
                place = step.next.unwrap_or_default();
            }
            Err(error) => return drop(shared.failures.send(error.into())),
        }
        let flushes = shared.store.flushes();
        sleep(PAUSE).await;
        if shared.store.flushes() >= flushes + BUSY_FLUSHES {
            sleep(BUSY_PAUSE).await;
        }
    }
}

/// Asks the other nodes of the volume for a block.
async fn copy_of(damaged: &DamagedBlock, known: &Known, me: NodeId) -> Option<Bytes> {
    let volume = damaged.volume.parse().ok()?;
    let caller = Caller::Block { volume, block: damaged.block, version: damaged.version };
    let newest = known.newest();
    let record = newest.catalogue.volumes.values().find(|record| record.number == volume)?;
    for node in record.nodes.iter().filter(|node| **node != me) {
        let address = newest.catalogue.nodes.get(node).map(|node| node.address.clone());
        if let Ok(Ok(Some(data))) = timeout(PATIENCE, ask(address, caller)).await {
            return Some(data);
        }
    }
    None
}
