//! Writes the [marks](crate::marks) of this node, and of its volumes and logs, to the arbiter.

use std::sync::Arc;
use std::time::Duration;

use lockstep_transport::timer::Pulse;

use super::Shared;
use super::progress::DiskProgress;
use crate::catalogue::CatalogueError;
use crate::clock::boot_clock_ns;
use crate::marks::{Batching, Marks};

/// The time that a node leaves to each one before it, and the most nodes for which it waits.
const TURN: Duration = Duration::from_millis(100);
const MAX_TURNS: usize = 8;

/// Writes them when they are due, for ever. One write has all of them, however many volumes and logs there are.
pub(super) async fn write(shared: Arc<Shared>, mut progress: DiskProgress) {
    let (mut marks, mut stored, mut pulse) = (Batching::default(), Batching::default(), Pulse::default());
    // The first write makes every image from before this start recognizable.
    let mut is_due = true;
    loop {
        if is_due {
            match raise(&shared, &mut progress, marks.newest()).await {
                Ok(()) => {
                    marks.on_written();
                    stored.on_written();
                    is_due = false;
                }
                // Whoever follows the catalogue warns of a silent arbiter.
                Err(error) => {
                    tracing::debug!(error = &error as &dyn std::error::Error, "the marks are not written yet");
                }
            }
        }
        pulse.tick(Duration::from_secs(1)).await;
        progress.note_caught_up(&shared).await;
        let (mut durable, mut ends) = shared.logs.marks_and_ends();
        for (number, running) in shared.volumes().iter() {
            durable.insert(*number, running.copy.borrow().confirmed);
            ends.insert(*number, running.state.borrow().status.last);
        }
        let now = boot_clock_ns();
        is_due |= marks.on_second(now, &durable).is_some() | stored.on_second(now, &ends).is_some();
    }
}

/// All nodes are due in the same second, and change the same value. So they take turns.
async fn raise(shared: &Shared, progress: &mut DiskProgress, mut marks: Marks) -> Result<(), CatalogueError> {
    marks.extend(progress.advance().await);
    let earlier_nodes = shared.known.newest().catalogue.nodes.range(..shared.me).take(MAX_TURNS).count();
    tokio::time::sleep(TURN * earlier_nodes as u32).await;
    shared.known.raise_marks(marks).await
}
