//! Makes batches of early writes stable. The guest can no longer be told of an error, so what fails is repeated.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_machine::os::clock::boot_clock_ns;

use super::{Shared, State};
use crate::disk::image::{Buffer, ImageError};
use crate::disk::queue::Batch;

/// The pause before a batch is repeated after an error.
const RETRY: Duration = Duration::from_millis(200);

impl Shared {
    /// Carries out a batch, and tells those who wait for it.
    pub(super) fn carry_out(&self, batch: &Batch, buffer: &mut Buffer) -> MutexGuard<'_, State> {
        let (writes, began_ns) = (batch.writes(), boot_clock_ns());
        let perform = || match batch.gated {
            Some(entry) => {
                self.image.write_in_order(&writes, buffer, &|| self.may_change(entry)).map(|()| writes.len())
            }
            None => self.image.count_stable(&writes, buffer),
        };
        let result = catch_unwind(AssertUnwindSafe(perform))
            .unwrap_or_else(|_| Err(ImageError::Io("use", io::Error::other("a thread of the disk panicked"))));
        let has_room = self.image.promises_room();
        let mut state = self.state();
        match &result {
            // The client of a volume was replaced or fenced.
            Err(ImageError::Io(_, error)) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(ImageError::Io(what, error)) => {
                let trouble = format!("cannot {what} {}, so outputs wait: {error}", self.path.display());
                if state.trouble.replace(trouble.clone()).is_none() {
                    state.counters.errors += 1;
                    tracing::warn!("{trouble}");
                }
                // Not on `work`: this thread would take a notification that is meant for an idle one.
                let waited = self.progress.wait_timeout_while(state, RETRY, |state| !state.closing);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
            }
            Ok(_) if batch.gated.is_some() => {
                state.queue.note_duration(batch, Duration::from_nanos(boot_clock_ns() - began_ns))
            }
            Ok(_) | Err(_) => {}
        }
        let (stable, held_from) = (result.as_ref().ok().copied(), state.queue.stable_below());
        if state.queue.finish_batch(batch, stable) {
            for (_, data) in &writes[..stable.unwrap_or(0)] {
                state.counters.writes += 1;
                state.counters.written_bytes += data.len() as u64;
            }
            match result {
                Ok(count) if count == writes.len() => state.trouble = None,
                Err(ImageError::Fenced(generation)) => state.lose(generation),
                // The nodes may still get the batch, so their contents say nothing.
                Err(ImageError::Unreachable) => state.queue.halt_batches(),
                Ok(_) | Err(ImageError::Io(..) | ImageError::NotAllowed) => {}
            }
        }
        state.queue.set_has_room(has_room);
        if state.waiters > 0 {
            self.progress.notify_all();
        }
        let (is_more_stable, wakes) = (state.queue.stable_below() != held_from, state.queue.has_awaited_completions());
        drop(state);
        if is_more_stable {
            self.more_is_stable.notify_one();
        }
        if wakes {
            self.wake();
        }
        self.state()
    }
}
