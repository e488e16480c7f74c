//! Horizons: how far the backup may run while nothing awaits the log. A timer says when the next one is due, and rests
//! while the guest is idle.

use std::future::poll_fn;
use std::pin::Pin;

use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::phase::Phase;
use tokio::time::{Instant, Sleep, sleep_until};

use super::Driver;
use crate::host::guest::Recording;
use crate::host::{HORIZON_EVERY, PairError};

/// Two timers that take turns, so that one of them is always set. If a timer is set that ends before all others, tokio
/// interrupts its own wait, and each horizon would cost two more system calls.
pub(super) struct HorizonTimer {
    /// The next two times. `None`: nobody has waited since the last [`stop`](Self::stop).
    timers: Option<[Pin<Box<Sleep>>; 2]>,
    /// When the backup got entries last.
    sent_at: Instant,
}

impl HorizonTimer {
    /// The first horizon is due after the usual time.
    pub fn new() -> Self {
        HorizonTimer { timers: None, sent_at: Instant::now() }
    }

    /// Waits until a horizon is due. Cancelling the wait loses nothing.
    pub async fn due(&mut self) {
        let [next, after_next] = self.timers.get_or_insert_with(|| {
            let now = Instant::now();
            [now + HORIZON_EVERY, now + 2 * HORIZON_EVERY].map(|at| Box::pin(sleep_until(at)))
        });
        poll_fn(|context| {
            // A timer is set when it is polled for the first time.
            let _ = after_next.as_mut().poll(context);
            next.as_mut().poll(context)
        })
        .await;
        std::mem::swap(next, after_next);
        after_next.set(sleep_until(next.deadline().max(Instant::now()) + HORIZON_EVERY));
    }

    /// Stops the timers, because no horizon is needed. The next wait begins anew. A timer that is only ignored, or
    /// moved to a later time, would still wake this thread.
    pub fn stop(&mut self) {
        self.timers = None;
    }

    /// The backup has just got entries, and may run up to the last one. So no horizon is due now.
    pub fn postpone(&mut self) {
        self.sent_at = Instant::now();
        // Not for each of many frames.
        if self.timers.as_ref().is_some_and(|[next, _]| next.deadline() < self.sent_at + HORIZON_EVERY / 2) {
            self.stop();
        }
    }

    /// Whether the backup got no entries for a while.
    pub fn was_quiet(&self) -> bool {
        self.sent_at.elapsed() > 2 * HORIZON_EVERY
    }
}

impl Driver<'_> {
    /// Whether a backup follows the guest that runs here.
    pub(super) fn has_follower(&self) -> bool {
        let running = self.host.guest.as_ref().is_some_and(|guest| guest.ended.is_none());
        matches!(self.protocol.phase(), Phase::Protected | Phase::Joining) && running
    }

    /// There may be entries.
    pub(super) fn on_entries(&mut self) -> Result<(), PairError> {
        let was_quiet = self.has_follower() && self.role.horizon_timer.was_quiet();
        self.on_logged()?;
        // A guest that only answers now and then mostly waits again by now. A busy one would wake this thread more
        // often if it rested.
        if was_quiet {
            self.rest_if_idle();
            // Entries from before the rest wake nobody.
            self.on_logged()?;
        }
        Ok(())
    }

    /// An idle guest runs on only after an entry, and needs no horizon until then. An entry that comes meanwhile ends
    /// the rest.
    fn rest_if_idle(&mut self) {
        let Recording { events, outgoing } = &self.role.recording;
        outgoing.set_resting(true);
        if events.is_idle() {
            self.role.horizon_timer.stop();
        } else {
            outgoing.set_resting(false);
        }
    }

    /// The timer has fired.
    pub(super) fn on_horizon(&mut self) -> Result<(), PairError> {
        self.role.recording.events.remind_of_packets();
        if self.role.recording.outgoing.gathers_on() {
            return Ok(());
        }
        if self.role.recording.outgoing.next() == self.protocol.common().entries {
            self.rest_if_idle();
        }
        // Read the execution point before the length of the log: then every entry up to this point counts.
        let passed = self.host.guest.as_ref().and_then(|guest| guest.safepoints.passed());
        let logged = self.role.recording.outgoing.next();
        self.host.send_together(true);
        // This also sends entries that were waiting for more, for example of a guest that has gone to sleep.
        self.on_logged()?;
        // After a cut, some entries may still have to wait.
        let entries = self.protocol.common().entries;
        let runs = !self.role.recording.outgoing.is_resting();
        if let Some(at) = passed.filter(|&at| runs && self.role.horizon < at && logged <= entries) {
            self.role.horizon = at;
            self.feed(Input::Horizon { entries, at })?;
        }
        self.on_time()?;
        self.host.send_together(false);
        Ok(())
    }
}
