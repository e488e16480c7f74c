//! What a primary does when its backup has diverged: it turns on the machine's
//! [safe mode](lockstep_machine::machine::safe_mode), and lets the next backup wait until that can protect the guest.
//! A verified pair loses nothing by a divergence, so it takes the safe mode only after several.

use std::time::{Duration, Instant};

use lockstep_replication::Suspicion;
use lockstep_replication::common::Replica;
use lockstep_replication::message::BackupFault;
use lockstep_replication::phase::Phase;

use super::Driver;
use crate::host::machine_log::snapshots::SnapshotThread;

/// The pause after the second failed join in a row. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MOST_DOUBLINGS: u32 = 5;
/// A backup that has lasted this long ends a row of failed joins.
const STABLE: Duration = Duration::from_secs(10);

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

/// Keeps backups that cannot follow from joining one after the other.
#[derive(Default)]
pub(super) struct BackOff {
    failures: u32,
    joined_at: Option<Instant>,
    until: Option<Instant>,
}

impl BackOff {
    /// A transfer begins.
    pub fn joins(&mut self, now: Instant) {
        self.joined_at = Some(now);
    }

    fn fails(&mut self, now: Instant) {
        let is_in_a_row = self.joined_at.is_some_and(|at| now - at < STABLE);
        self.failures = if is_in_a_row { self.failures.saturating_add(1) } else { 1 };
        self.until = self.failures.checked_sub(2).map(|more| now + FIRST_PAUSE * (1 << more.min(MOST_DOUBLINGS)));
    }

    fn lasts(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

impl Driver<'_> {
    /// The backup is lost.
    pub(super) fn on_suspicion(&mut self, suspicion: &Suspicion) {
        let Some(safe_mode) = self.host.guest.as_ref().map(|guest| guest.safe_mode.clone()) else { return };
        let has_diverged = suspicion.backup_fault() == Some(BackupFault::Divergence);
        // A backup of an earlier release ends at the first entry of the safe mode.
        if has_diverged || safe_mode.is_on() {
            self.role.back_off.fails(Instant::now());
        }
        if has_diverged {
            if !self.protocol.common().is_verified() || self.role.divergences.add(Instant::now()) {
                safe_mode.force();
            }
            // No restore could replay the log so far.
            if self.host.machine_log.is_some() {
                (self.role.snapshots, self.role.needs_snapshot) = (None, true);
            }
            let cause = safe_mode.suspect().unwrap_or_else(|| "the cause is not known".into());
            self.host.control.report_divergence(cause, self.protocol.phase() == Phase::Asking);
        }
    }

    /// What a new backup has to wait for before it gets the guest's state.
    pub(super) fn join_waits_for(&self) -> Option<String> {
        if self.role.needs_snapshot {
            let problem = self.role.snapshots.as_ref().and_then(SnapshotThread::problem);
            let why = problem.unwrap_or_else(|| "the log before it cannot be replayed".into());
            return Some(format!("a new snapshot from this host: {why}"));
        }
        if self.join_waits_for_disk() {
            let why = self.check_early_writes().err().map(|lack| format!(", because {lack}")).unwrap_or_default();
            return Some(format!("the disk's last writes{why}"));
        }
        let back_off = &self.role.back_off;
        back_off.lasts(Instant::now()).then(|| format!("a pause, because {} backups have failed", back_off.failures))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_while_joins_fail_in_a_row() {
        let (mut back_off, mut now) = (BackOff::default(), Instant::now());
        let mut pause_after = |lasted: u64| {
            back_off.joins(now);
            now += Duration::from_secs(lasted);
            back_off.fails(now);
            let pause = (0..).find(|&seconds| !back_off.lasts(now + Duration::from_secs(seconds))).unwrap();
            now += Duration::from_secs(pause);
            pause
        };
        assert_eq!([0; 8].map(&mut pause_after), [0, 1, 2, 4, 8, 16, 32, 32]);
        assert_eq!([60, 1].map(&mut pause_after), [0, 1]);
    }
}
