//! Decides what is news, damps flapping, and queues items until they are delivered.
//!
//! Time is counted in checks, so a ledger means the same on every host, whatever their clocks say. That of a cluster in
//! which nothing happens does not change.

use std::collections::{BTreeMap, VecDeque};

use lockstep_cluster::records::notifications::Retry;
use serde::{Deserialize, Serialize};

use super::item::{Event, Item};

/// A finding has ended when so many checks in a row have not seen it.
pub(crate) const RESOLVE_CHECKS: u32 = 3;
/// A fault that is reported so often, without a quiet time in between, is flapping.
pub(crate) const FLAPPING_REPORTS: u32 = 3;
/// The length of that quiet time.
pub(crate) const QUIET_CHECKS: u32 = 60;
/// The maximum number of rounds between two attempts to deliver.
pub(crate) const MAX_BACKOFF: u32 = 10;
pub(crate) const MAX_QUEUED: usize = 500;
/// The maximum number of findings that are followed at a time.
const MAX_FINDINGS: usize = 1000;
/// An item is given up after so many refusals, if the receiver takes a substitute right after the last one.
pub(crate) const MAX_REFUSALS: u32 = 3;

/// The failovers and crashes in each VM's history, the oldest first.
pub type Histories = BTreeMap<String, Vec<Item>>;

/// What one poll at the cluster has found.
#[derive(Clone, Debug, Default)]
pub struct Check {
    pub at_ms: u64,
    pub findings: Vec<Item>,
    pub histories: Histories,
}

/// Why a message was not delivered.
#[derive(Clone, Debug)]
pub struct Undelivered {
    /// Whether its content may be the reason.
    pub is_refused: bool,
    pub error: String,
}

/// What the operator was told, and is still to be told.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// The ID of each VM's newest known event. `None`: whatever the next check finds in the histories is old.
    cursors: Option<BTreeMap<String, String>>,
    /// By the items' keys, like the next.
    findings: BTreeMap<String, Tracked>,
    bursts: BTreeMap<String, Burst>,
    queue: VecDeque<Item>,
    /// How many items the full queue has lost since the last delivery.
    dropped: u64,
    retry: Option<Retry>,
    /// The maximum number of items in a message. A refusal halves it, and a delivery doubles it.
    max_items: Option<usize>,
    /// Why the last ping has failed.
    pub ping_error: Option<String>,
}

/// A finding that was seen lately.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Tracked {
    state: State,
    /// The checks since it was last seen.
    absent: u32,
    reports: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    #[default]
    Inactive,
    /// The finding was seen once. Most such findings are steps of a boot, a move or a repair.
    Pending,
    Reported(Item),
}

/// A VM's recent events of one kind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Burst {
    reports: u32,
    /// The checks since the last report.
    age: u32,
    /// How many have not been reported, and the newest of them.
    withheld: Option<(u64, Item)>,
}

impl Ledger {
    /// Queues what is news.
    pub fn update(&mut self, check: &Check) {
        self.note_events(&check.histories);
        self.note_findings(&check.findings);
        self.note_ends(check);
        let excess = self.queue.len().saturating_sub(MAX_QUEUED);
        self.queue.drain(..excess);
        self.dropped += excess as u64;
    }

    fn note_events(&mut self, histories: &Histories) {
        let newest = histories.iter().filter_map(|(vm, events)| Some((vm.clone(), events.last()?.id())));
        let Some(cursors) = self.cursors.replace(newest.collect()) else { return };
        for (vm, events) in histories {
            // If the known one has left the history, so have all before it.
            let known = events.iter().rposition(|event| cursors.get(vm) == Some(&event.id()));
            for event in &events[known.map_or(0, |at| at + 1)..] {
                self.queue.extend(self.bursts.entry(event.key.clone()).or_default().add(event.clone()));
            }
        }
        self.bursts.retain(|_, burst| {
            self.queue.extend(burst.tick());
            burst.age < QUIET_CHECKS
        });
    }

    fn note_findings(&mut self, findings: &[Item]) {
        self.findings.values_mut().for_each(|tracked| tracked.absent += 1);
        for finding in findings {
            match self.findings.get(&finding.key) {
                // Two findings of one check have this key.
                Some(tracked) if tracked.absent == 0 => {}
                None if self.findings.len() >= MAX_FINDINGS => {}
                _ => self.queue.extend(self.findings.entry(finding.key.clone()).or_default().see(finding)),
            }
        }
    }

    fn note_ends(&mut self, check: &Check) {
        // The disk of a host that has died is not repaired.
        let is_masked = |old: &Item| {
            check.findings.iter().any(|it| it.masks_subject && (&it.subject, &it.name) == (&old.subject, &old.name))
        };
        self.findings.retain(|_, tracked| {
            let needed = if tracked.reports >= FLAPPING_REPORTS { QUIET_CHECKS } else { RESOLVE_CHECKS };
            match &tracked.state {
                State::Reported(item) if is_masked(item) => tracked.absent = 0,
                _ if tracked.absent < needed => {}
                State::Reported(item) => {
                    self.queue.push_back(item.resolved(check.at_ms));
                    tracked.state = State::Inactive;
                }
                State::Pending | State::Inactive => tracked.state = State::Inactive,
            }
            tracked.absent < if tracked.reports == 0 { RESOLVE_CHECKS } else { QUIET_CHECKS }
        });
    }

    /// Counts a round. `false`: it is too early for another attempt.
    pub(crate) fn is_due(&mut self) -> bool {
        let waiting = self.retry.as_mut().filter(|retry| retry.wait > 0);
        waiting.map(|retry| retry.wait -= 1).is_none()
    }

    /// Ends the back-off, because the receiver has changed or works again.
    pub(crate) fn forget_failures(&mut self) {
        (self.retry, self.max_items, self.ping_error) = (None, None, None);
    }

    /// The items of the next message: as many as fit, or a shortened one. Call [`settle`](Self::settle) with the
    /// result, before any update.
    pub(crate) fn next_batch(&self, fits: impl Fn(&[Item]) -> bool) -> Option<Vec<Item>> {
        let (at_ms, count) = (self.queue.front()?.at_ms, self.dropped);
        let dropped = (count > 0).then(|| Item::of_overflow(count, at_ms));
        let mut batch = Vec::new();
        for item in dropped.into_iter().chain(self.queue.iter().cloned()).take(self.max_items.unwrap_or(usize::MAX)) {
            batch.push(item);
            if batch.len() > 1 && !fits(&batch) {
                batch.pop();
                break;
            }
        }
        while !fits(&batch) && batch.first_mut()?.shorten() {}
        Some(batch)
    }

    /// What to send in place of a batch that has just been refused, if that is a single item with its last refusal.
    pub(crate) fn substitute(&self, batch: &[Item]) -> Option<Item> {
        let ([item], Some(retry)) = (batch, &self.retry) else { return None };
        (retry.refusals + 1 >= MAX_REFUSALS).then(|| item.substitute())
    }

    /// Notes the result for a batch of this length. Returns whether the next one may follow at once.
    pub fn settle(&mut self, length: usize, delivery: Result<(), Undelivered>) -> bool {
        match delivery {
            Ok(()) => {
                let notices = usize::from(std::mem::take(&mut self.dropped) > 0);
                self.queue.drain(..length - notices);
                self.max_items = self.max_items.map(|most| most * 2).filter(|most| *most < self.queue.len());
                self.retry = None;
            }
            Err(Undelivered { is_refused: true, .. }) if length > 1 => self.max_items = Some(length / 2),
            Err(Undelivered { is_refused, error }) => {
                let Retry { failures, refusals, .. } = self.retry.take().unwrap_or_default();
                // The first retries come soon, because other hosts make them.
                let (wait, refusals) = (MAX_BACKOFF.min(failures / 2), refusals + u32::from(is_refused));
                self.retry = Some(Retry { failures: failures + 1, refusals, wait, error });
                return false;
            }
        }
        true
    }

    /// How many items wait, and why, if the last attempt has failed.
    pub(crate) fn backlog(&self) -> Option<(usize, &str)> {
        self.retry.as_ref().map(|retry| (self.queue.len(), retry.error.as_str()))
    }
}

impl Tracked {
    fn see(&mut self, finding: &Item) -> Option<Item> {
        self.absent = 0;
        match self.state {
            State::Reported(_) => None,
            State::Inactive => {
                self.state = State::Pending;
                None
            }
            State::Pending => {
                (self.state, self.reports) = (State::Reported(finding.clone()), self.reports + 1);
                let mut item = finding.clone();
                if self.reports >= FLAPPING_REPORTS {
                    item.event = Event::Flapping;
                    item.text += ". This comes and goes, so only its lasting end will be reported";
                }
                Some(item)
            }
        }
    }
}

impl Burst {
    fn add(&mut self, mut event: Item) -> Option<Item> {
        if self.reports >= FLAPPING_REPORTS {
            self.withheld = Some((self.withheld.take().map_or(0, |(count, _)| count) + 1, event));
            return None;
        }
        (self.reports, self.age) = (self.reports + 1, 0);
        if self.reports == FLAPPING_REPORTS {
            event.text += ". This keeps happening, so further times will be summed up";
        }
        Some(event)
    }

    /// Counts a check. Returns the summary, if that is due.
    fn tick(&mut self) -> Option<Item> {
        self.age += 1;
        let (count, newest) = self.withheld.take_if(|_| self.age >= QUIET_CHECKS)?;
        self.age = 0;
        Some(Item { text: format!("{}. Times since the last report: {count}", newest.text), ..newest })
    }
}
