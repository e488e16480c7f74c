//! Horizons: how far the backup may run while nothing awaits the log. A timer says when the next one is due, and rests
//! while the guest is idle or starved. This thread has real-time priority, so on a busy host its wake-ups would take
//! the processor from the very guests that it waits for.

use std::time::Instant;

use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::phase::Phase;
use lockstep_transport::timer::Timer;

use super::Driver;
use crate::host::guest::Recording;
use crate::host::{HORIZON_EVERY, HostError};

/// A guest that has computed for a while counts as starved when it has made no progress for so many horizons. A shorter
/// wait for a processor is common, and a rest would add to the backup's lag.
const MAX_CREDIT: u8 = 4;

const HORIZON_EVERY_NS: u64 = HORIZON_EVERY.as_nanos() as u64;

/// Says when horizons are due.
pub(super) struct HorizonTimer {
    timer: Timer,
    /// The time of the next one. `None`: nobody has waited since the last [`stop`](Self::stop).
    due_ns: Option<u64>,
    /// When the backup got entries last.
    sent_at: Instant,
    /// The horizons that may find no progress before the guest counts as starved. Each one with progress earns one.
    credit: u8,
}

impl HorizonTimer {
    /// The first horizon is due after the usual time.
    pub fn new() -> Self {
        HorizonTimer { timer: Timer::default(), due_ns: None, sent_at: Instant::now(), credit: 0 }
    }

    /// Waits until a horizon is due. Cancelling the wait loses nothing.
    pub async fn due(&mut self) {
        self.timer.until(*self.due_ns.get_or_insert_with(|| boot_clock_ns() + HORIZON_EVERY_NS)).await;
        self.due_ns = None;
    }

    /// Stops the timer, because no horizon is needed. The next wait begins anew.
    pub fn stop(&mut self) {
        self.timer.stop();
        self.due_ns = None;
    }

    /// The backup has just got entries, and may run up to the last one. So no horizon is due now.
    ///
    /// After a lone answer, the client's next request usually brings the next entries. So the timer gets more time,
    /// and is moved less often.
    pub fn postpone(&mut self, was_lone_answer: bool) {
        self.sent_at = Instant::now();
        let (now_ns, period_ns) = (boot_clock_ns(), HORIZON_EVERY_NS * if was_lone_answer { 2 } else { 1 });
        // Not for each of many frames.
        if self.due_ns.is_none_or(|due_ns| due_ns < now_ns + period_ns / 3) {
            self.due_ns = was_lone_answer.then_some(now_ns + period_ns);
        }
    }

    /// Notes whether the guest has passed the last horizon. Returns whether it is starved.
    fn note_progress(&mut self, has_advanced: bool) -> bool {
        self.credit = if has_advanced { MAX_CREDIT.min(self.credit + 1) } else { self.credit.saturating_sub(1) };
        self.credit == 0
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
    pub(super) fn on_entries(&mut self) -> Result<(), HostError> {
        let was_quiet = self.has_follower() && self.role.horizon_timer.was_quiet();
        self.on_logged()?;
        // A guest that only answers now and then mostly waits again by now. A busy one would wake this thread more
        // often if it rested.
        if was_quiet {
            self.rest_if_idle(false);
            // Entries from before the rest wake nobody.
            self.on_logged()?;
        }
        Ok(())
    }

    /// A heartbeat may be due. It takes the entries along that have not ended the rest.
    pub(super) fn on_time_at_rest(&mut self) -> Result<(), HostError> {
        self.host.send_together(true);
        self.on_logged()?;
        self.on_time()?;
        self.host.send_together(false);
        Ok(())
    }

    /// An idle guest runs on only after an entry, and needs no horizon until then. An entry that comes meanwhile ends
    /// the rest. A starved guest logs a tick soon after it runs again.
    fn rest_if_idle(&mut self, is_starved: bool) {
        let Recording { events, outgoing } = &self.role.recording;
        outgoing.set_resting(true);
        if is_starved || events.is_idle() {
            self.role.horizon_timer.stop();
            self.role.horizon_timer.credit = 0;
        } else {
            outgoing.set_resting(false);
        }
    }

    /// Ends the rest of a starved guest that runs again. A guest without ticks may log nothing that would.
    pub(super) fn end_rest_if_running(&self) {
        let Recording { events, outgoing } = &self.role.recording;
        if self.has_follower() && !events.is_idle() && self.has_advanced() {
            outgoing.end_rest();
        }
    }

    fn passed(&self) -> Option<ExecutionPoint> {
        self.host.guest.as_ref()?.safepoints.passed()
    }

    /// Whether a new horizon would differ from the last one. Never in safe mode or without safepoints, where the guest's
    /// entries end each rest.
    fn has_advanced(&self) -> bool {
        self.passed().is_some_and(|at| self.role.horizon < at)
    }

    /// The timer has fired.
    pub(super) fn on_horizon(&mut self) -> Result<(), HostError> {
        self.role.recording.events.remind_of_packets();
        self.read_acknowledgements_at_once();
        if self.role.recording.outgoing.gathers_on() {
            return Ok(());
        }
        let has_advanced = self.has_advanced();
        let is_starved = self.role.horizon_timer.note_progress(has_advanced);
        if self.role.recording.outgoing.next() == self.protocol.common().entries {
            self.rest_if_idle(is_starved);
        }
        // Read the execution point before the length of the log: then every entry up to this point counts.
        let passed = self.passed();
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
