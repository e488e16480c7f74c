//! The newest events of a VM, which its arbiter keeps beside the register. Each of the VM's hosts appends the events
//! that it sees, so the history outlives them.

use std::sync::mpsc;
use std::time::Duration;

use lockstep_arbiter::SharedValue;
use lockstep_hypervisor::host::events::Event;
use lockstep_os::maxima::maximum;
use lockstep_spec::document::{Document, MAX_BYTES, RecordError, VERSION, rewrite};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// How many events are kept.
pub const KEPT: usize = 64;

/// Pause before a request is repeated after an arbiter did not answer.
const PAUSE: Duration = Duration::from_secs(1);

/// Why a history cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The arbiter has no answer.
    #[error("the arbiter has no answer")]
    Arbiter(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// This program does not understand the record.
    #[error("the record of the VM's events")]
    Record(#[from] RecordError),
}

/// The newest events of a VM, the oldest first. They are in the order in which the ensemble received them, because the
/// hosts' clocks may differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecentEvents {
    /// Version of the record.
    pub version: u32,
    /// The events.
    pub events: Vec<Event>,
}

impl Default for RecentEvents {
    fn default() -> Self {
        RecentEvents { version: VERSION, events: Vec::new() }
    }
}

impl Document for RecentEvents {
    fn version(&self) -> u32 {
        self.version
    }
}

impl RecentEvents {
    /// Reads a VM's history, and its number in the arbiter. It is empty for an unknown VM. May block for seconds.
    pub fn read(events: &dyn SharedValue) -> Result<(u64, RecentEvents), HistoryError> {
        match events.read().map_err(HistoryError::Arbiter)? {
            Some((number, bytes)) => Ok((number, RecentEvents::from_bytes(&bytes)?)),
            None => Ok((0, RecentEvents::default())),
        }
    }

    /// Appends an event unless it is already there: a write is repeated if its answer was lost.
    pub fn append(&mut self, event: &Event) {
        if self.events.contains(event) {
            return;
        }
        let too_many = (self.events.len() + 1).saturating_sub(maximum(KEPT, 4));
        self.events.drain(..too_many);
        self.events.push(event.clone());
        // Nobody could read a longer record. The output of old ends goes first.
        while self.to_bytes().len() > MAX_BYTES {
            match self.events.iter_mut().find(|event| !event.output.is_empty()) {
                Some(oldest) => oldest.output.clear(),
                None => drop(self.events.remove(0)),
            }
        }
    }
}

/// Writes a VM's events into its history one by one, however long the arbiter is unavailable. Blocks until the sender
/// is dropped.
pub fn keep(history: &dyn SharedValue, events: &mpsc::Receiver<Event>) {
    for event in events {
        while let Err(error) = append(history, &event) {
            let cause = &error as &dyn std::error::Error;
            if let HistoryError::Record(_) = error {
                tracing::warn!(error = cause, "an event is not kept");
                break;
            }
            tracing::debug!(error = cause, "an event waits to be kept");
            std::thread::sleep(PAUSE);
        }
    }
}

/// Writes one event into a VM's history. May block for seconds.
pub fn append(events: &dyn SharedValue, event: &Event) -> Result<(), HistoryError> {
    loop {
        let stored = events.read().map_err(HistoryError::Arbiter)?;
        let (number, stored) = stored.unwrap_or_else(|| (0, RecentEvents::default().to_bytes()));
        let mut history = RecentEvents::from_bytes(&stored)?;
        let before = json!(history);
        history.append(event);
        let stored = serde_json::from_slice(&stored).map_err(RecordError::Json)?;
        let whole = rewrite(&stored, &before, json!(history)).to_string().into_bytes();
        // Nobody could read a longer record.
        let bytes = if whole.len() <= MAX_BYTES { whole } else { history.to_bytes() };
        if events.set(number + 1, &bytes).map_err(HistoryError::Arbiter)? {
            return Ok(());
        }
        // Another host was faster.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_events_are_kept_each_once() {
        let mut history = RecentEvents::default();
        for at_ms in 0..2 * KEPT as u64 {
            let event = Event { at_ms, host: "a".into(), ..Event::default() };
            history.append(&event);
            history.append(&event);
        }
        assert_eq!((history.events.len(), history.events[0].at_ms), (KEPT, KEPT as u64));
        assert_eq!(RecentEvents::from_bytes(&history.to_bytes()).unwrap(), history);
        let longest =
            Event { host: "\"".repeat(200), peer: Some("\"".repeat(200)), at_ms: u64::MAX, ..Event::default() };
        let longest = RecentEvents { events: vec![Event { generation: u64::MAX, ..longest }; KEPT], ..history };
        assert!(RecentEvents::from_bytes(&longest.to_bytes()).is_ok(), "the longest names fit");
    }

    #[test]
    fn a_guest_that_crashes_again_and_again_leaves_a_readable_history() {
        let (mut history, output) = (RecentEvents::default(), vec!["ä".repeat(200); 10]);
        for at_ms in 0..KEPT as u64 {
            history.append(&Event { at_ms, output: output.clone(), ..Event::default() });
        }
        let events = RecentEvents::from_bytes(&history.to_bytes()).unwrap().events;
        assert_eq!((events.len(), &events[KEPT - 1].output), (KEPT, &output));
    }
}
