//! Checkpoints, on the primary: what the guest has changed, again and again, for a backup that does not replay.
//!
//! The guest stands still only while its changed pages are copied. They are compared and packed afterwards,
//! as fast as the link takes them, so the primary holds no second copy.

mod sent_pages;

use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use lockstep_machine::machine::pages::DirtyLog;
use lockstep_machine::stock::is_stock;

use self::sent_pages::SentPages;
use super::VmHandle;
use super::chunk::PAGE;
use super::precopy::{self, Changes, CopyError};
use super::state::GuestState;
use crate::execution::schedule::{Cadence, Schedule};

/// The checkpoints for one backup.
#[derive(Default)]
pub(crate) struct Checkpoints {
    pub schedule: Arc<Schedule>,
    /// The backup has the memory already, apart from the pages in this log.
    pub missing: Option<DirtyLog>,
}

/// A checkpoint is sent as chunks, and then the rest of its state.
pub(crate) enum Part<'a> {
    Chunk(Vec<u8>),
    State(&'a GuestState),
}

impl Checkpoints {
    /// Takes checkpoints until the schedule is cancelled or the guest leaves. `at_pause` is called on the vCPU thread,
    /// and returns whether the checkpoint is still wanted.
    pub fn take(
        &self,
        vm: &VmHandle,
        mut changes: Changes,
        mut cadence: Cadence,
        at_pause: impl Fn() -> bool + Clone + Send + 'static,
        mut send: impl FnMut(Part<'_>) -> Result<(), CopyError>,
    ) -> Result<(), CopyError> {
        let (mut sent, mut buffer) = (SentPages::default(), Vec::new());
        while let Some(is_awaited) = self.schedule.wait(cadence) {
            let (at_pause, ticks) = (at_pause.clone(), is_stock(&vm.boot).then(|| vm.events.clone()));
            let stopped = precopy::stop(vm, None, changes, move |still| {
                // A backup acknowledges entries, so the next checkpoint would count as acknowledged at once without a
                // new one. A stock kernel logs none while it computes, so it logs a tick.
                ticks.into_iter().for_each(Wake::wake);
                at_pause().then(|| still.take_pages(&mut buffer).map(|taken| (taken, buffer)))
            });
            let Ok((Some(taken), rest)) = stopped else { break };
            let ((numbers, state), pages) = taken?;
            let mut sending = Duration::ZERO;
            for chunk in sent.chunks(numbers.iter().copied().zip(pages.as_chunks::<PAGE>().0)) {
                let before = self.schedule.since_taken();
                send(Part::Chunk(chunk))?;
                sending += self.schedule.since_taken().saturating_sub(before);
            }
            cadence = cadence.after(is_awaited, numbers.len(), self.schedule.since_taken().saturating_sub(sending));
            send(Part::State(&state))?;
            (changes, buffer) = (rest, pages);
            // One burst must not keep its memory for good.
            buffer.clear();
            buffer.shrink_to(sent_pages::GENERATION * PAGE);
        }
        Ok(())
    }
}
