//! The backup of a verified pair: it reports its progress at once, and can take over where it has diverged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_machine::machine::divergence::{Divergence, possible_cause};
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::message::BackupFault;

use super::Driver;
use crate::host::HostError;
use crate::host::guest::Guest;
use crate::host::incoming::Incoming;

/// A guest that runs for so long without reaching its next entry has diverged. A primary logs ticks far more often.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits for news of the replay; for ever without one.
pub(super) async fn news(incoming: Option<Arc<Incoming>>) {
    match incoming {
        Some(incoming) => incoming.news().await,
        None => std::future::pending().await,
    }
}

impl Driver<'_> {
    /// The log that this host replays, if the pair is verified.
    pub(super) fn verified_log(&self) -> Option<Arc<Incoming>> {
        self.host.guest.as_ref().and_then(Guest::incoming).filter(|_| self.protocol.common().is_verified()).cloned()
    }

    pub(super) fn on_replay_news(&mut self) -> Result<(), HostError> {
        self.report_executed()?;
        let Some(divergence) = self.verified_log().and_then(|log| log.take_divergence()) else { return Ok(()) };
        tracing::warn!("{divergence}. No later output has left, so this host can still take over");
        self.on_divergence(divergence)
    }

    pub(super) fn on_divergence(&mut self, divergence: Box<Divergence>) -> Result<(), HostError> {
        let cause = self.host.guest.as_ref().and_then(|guest| possible_cause(&guest.boot));
        let cause = cause.map(|cause| format!(" (a possible cause: {cause})")).unwrap_or_default();
        let entry = divergence.entry;
        let text = BackupFault::Divergence.encode(entry, &format!("{divergence}{cause}"));
        self.host.divergence = Some(divergence);
        self.feed(Input::Diverged { entry, text })
    }

    /// Interrupts a guest that has diverged into an endless loop, which would hold all outputs. Called regularly.
    pub(super) fn watch_progress(&mut self) {
        let Some(log) = self.verified_log() else { return };
        let goal = log.goal();
        match self.role.goal.filter(|(entry, _)| goal == Some(*entry)) {
            None => self.role.goal = goal.map(|entry| (entry, Instant::now())),
            Some((entry, since))
                if since.elapsed()
                    > STUCK_TIMEOUT.max(Duration::from_nanos(self.protocol.common().settings().timeout_ns)) =>
            {
                log.set_overdue(entry);
                self.host.guest.iter().for_each(Guest::kick);
            }
            Some(_) => {}
        }
    }

    /// The machine has gone live. Cuts the log if the machine does not continue it, and returns the number of the
    /// first new entry.
    pub(super) fn continue_log(&mut self) -> Result<u64, HostError> {
        self.on_replay_news()?;
        let entries = self.role.takeover.skipped_to().unwrap_or(self.role.stream.decoder().entries());
        let has_diverged = self.verified_log().is_some_and(|log| log.has_diverged());
        if !self.role.takeover.on_live(has_diverged) {
            return Ok(entries);
        }
        tracing::warn!("cut the log: the guest goes on without the entries from number {entries} on");
        if self.host.divergence.take().is_some() {
            let suspect = self.host.guest.as_ref().and_then(|guest| guest.safe_mode.suspect());
            self.host.control.report_own_divergence(suspect.unwrap_or_else(|| "the cause is not known".into()));
        }
        self.host.machine_log.iter_mut().for_each(|log| log.cut(entries));
        if let Some(copy) = self.host.log_copy.take() {
            tokio::task::spawn_blocking(move || {
                copy.close(true).map(|log| note!("the copy of the log ends here: lockstep replay {}", log.display()))
            });
        }
        Ok(entries + 1)
    }
}
