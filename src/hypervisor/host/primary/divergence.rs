//! What a primary does when its backup has diverged: it turns on the machine's
//! [safe mode](lockstep_machine::machine::safe_mode), and lets the next backup wait until that can protect the guest.
//! A verified pair loses nothing by a divergence, so it takes the safe mode only after several.

use std::time::{Duration, Instant};

use lockstep_replication::Suspicion;
use lockstep_replication::common::Replica;
use lockstep_replication::coordinator::Event;
use lockstep_replication::message::BackupFault;
use lockstep_replication::phase::Phase;

use super::Driver;

/// So many divergences within this time bring a verified pair the safe mode.
const REPEATED: (usize, Duration) = (3, Duration::from_secs(600));

/// The times of the recent divergences.
#[derive(Default)]
pub(super) struct Divergences(Vec<Instant>);

impl Divergences {
    /// Adds one, and returns whether they count as repeated.
    fn add(&mut self, now: Instant) -> bool {
        self.0.retain(|at| now - *at < REPEATED.1);
        self.0.push(now);
        self.0.len() >= REPEATED.0
    }
}

impl Driver<'_> {
    /// The backup is lost.
    pub(super) fn on_suspicion(&mut self, suspicion: &Suspicion) {
        let Some(safe_mode) = self.host.guest.as_ref().map(|guest| guest.safe_mode.clone()) else { return };
        let has_diverged = suspicion.backup_fault() == Some(BackupFault::Divergence);
        // A backup that cannot follow the safe mode fails without a divergence.
        if has_diverged || safe_mode.is_on() {
            self.notify(Event::BackupFailed { has_diverged });
        }
        if has_diverged {
            if !self.protocol.common().is_verified() || self.role.divergences.add(Instant::now()) {
                safe_mode.force();
            }
            let cause = safe_mode.suspect().unwrap_or_else(|| "the cause is not known".into());
            self.host.control.report_divergence(cause, self.protocol.phase() == Phase::Asking);
        }
    }
}
