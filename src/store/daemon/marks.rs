//! Writes the [marks](crate::marks) of this node's volumes and logs to the arbiter.

use std::sync::Arc;
use std::time::Duration;

use lockstep_transport::timer::Pulse;

use super::Shared;
use crate::catalogue::CatalogueError;
use crate::clock::boot_clock_ns;
use crate::marks::Batching;

/// The time that a node leaves to each one before it, and the most nodes for which it waits.
const TURN: Duration = Duration::from_millis(100);
const MAX_TURNS: usize = 8;

/// Writes them when they are due, for ever.
pub(super) async fn write(shared: Arc<Shared>) {
    let (mut batching, mut pulse) = (Batching::default(), Pulse::default());
    loop {
        pulse.tick(Duration::from_secs(1)).await;
        let mut present = shared.logs.marks();
        present.extend(shared.volumes().iter().map(|(number, running)| (*number, running.copy.borrow().confirmed)));
        if batching.on_second(boot_clock_ns(), &present).is_some()
            && let Err(error) = write_missing(&shared, &mut batching).await
        {
            // Whoever follows the catalogue warns of a silent arbiter.
            tracing::debug!(error = &error as &dyn std::error::Error, "the marks are not written yet");
        }
    }
}

/// The nodes have much the same marks, and each write costs every arbiter a commit. So they take turns, and mostly only
/// the first one writes.
async fn write_missing(shared: &Shared, batching: &mut Batching) -> Result<(), CatalogueError> {
    let earlier_nodes = shared.known.newest().catalogue.nodes.range(..shared.me).take(MAX_TURNS).count();
    tokio::time::sleep(TURN * earlier_nodes as u32).await;
    batching.on_held(&shared.known.held_marks().await?);
    if let Some(due) = batching.due(boot_clock_ns()) {
        shared.known.raise_marks(due).await?;
        batching.on_written();
    }
    Ok(())
}
