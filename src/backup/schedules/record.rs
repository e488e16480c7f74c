//! A schedule with its progress. An agent claims a run by compare-and-set, and holds it while its host's record lasts.
//! Times are seconds since 1970.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::table::Table;
use lockstep_cluster::state::View;
use lockstep_compose::schedule::{Keep, Timing};
use serde::{Deserialize, Serialize};

use super::calendar::Zone;
use super::repository::Repository;
use crate::snapshots::Owner;

/// The pause after a failure. It doubles with each one in a row.
const MIN_BACKOFF_S: u64 = 30;
const MAX_BACKOFF_S: u64 = 3600;
/// A snapshot is overdue when the next one is due, within these bounds.
const MIN_GRACE_S: u64 = 60;
const MAX_GRACE_S: u64 = 6 * 3600;

/// What the user wants, except for the repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// When snapshots are taken.
    pub timing: Timing,
    /// The time zone of `timing`.
    pub zone: Zone,
    /// Which snapshots are kept.
    pub keep: Keep,
    /// Volumes that are saved although no VM may name them.
    pub volumes: BTreeSet<String>,
}

/// A schedule as the cluster stores it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// Whose snapshots it takes.
    pub owner: Owner,
    /// What the user has asked for.
    pub schedule: Schedule,
    /// Where the backups go. `None`: the snapshots stay in the cluster.
    pub repository: Option<Repository>,
    /// What the agents have done so far.
    pub progress: Progress,
}

/// The state of a schedule's runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The earliest time of the schedule that has no snapshot yet.
    pub due: u64,
    /// How many runs users have asked for, and how many of those have ended.
    pub requested: u64,
    /// The last request that a run has served.
    pub answered: u64,
    /// The run that is under way.
    pub run: Option<Run>,
    /// The snapshot that a run copies from. If that run is killed, the next one deletes it.
    pub temporary: Option<String>,
    /// The name of the newest complete snapshot at the present destination.
    pub last: Option<String>,
    /// Why the last run has failed.
    pub failure: Option<Failure>,
    /// Why expired backups were not removed.
    pub retention_failure: Option<Failure>,
    /// Whether retention has deleted backups, and has failed to prune their data.
    pub needs_prune: bool,
    /// Of the repository's present credentials.
    pub trial: Option<Trial>,
    /// The clusters whose backups this one continues.
    pub predecessors: Predecessors,
}

/// The clusters from which a project or a VM was restored, by their IDs, each with the time of its newest backup then.
pub(crate) type Predecessors = BTreeMap<String, u64>;

/// A host tries new credentials, because the user's computer may lack restic or the way to the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trial {
    /// No host has begun the trial.
    Wanted,
    /// A host is trying the repository.
    Running,
    /// The repository can be written.
    Passed,
    /// The repository cannot be used.
    Failed,
}

/// An agent's claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// Tells the run from the host's other ones.
    pub id: u32,
    /// The host that carries the run out.
    pub host: String,
    /// The number of the agent's process.
    pub agent: String,
    /// When the run began, in seconds since 1970.
    pub started: u64,
    /// [`Progress::requested`] at that time.
    pub request: u64,
    /// Whether another agent has begun it.
    pub is_resumed: bool,
    /// Whether the run ends after the [`Trial`], because no snapshot is due.
    pub is_only_trial: bool,
}

/// A run that has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// The host that has tried.
    pub host: String,
    /// When, in seconds since 1970.
    pub time: u64,
    /// The reason, for people.
    pub error: String,
    /// How many there were in a row.
    pub count: u32,
    /// Whether another process's lock was in the way.
    pub is_locked: bool,
}

/// The result of a run that has made its snapshot.
#[derive(Clone)]
pub struct Taken {
    /// The snapshot's name.
    pub name: String,
    /// Why expired backups were not removed.
    pub retention_error: Option<String>,
    /// See [`Failure`].
    pub is_locked: bool,
}

/// The schedules, by the keys of their owners.
pub type Rows = BTreeMap<String, Row>;

/// The schedules of all owners, by their `key`.
pub fn table(sessions: &Arc<Sessions>) -> Table<String, Row> {
    Table::open(sessions, "schedules")
}

pub(crate) fn key(owner: &Owner) -> String {
    match owner {
        Owner::Project(name) => format!("project/{name}"),
        Owner::Vm(name) => format!("vm/{name}"),
    }
}

/// Changes the row in which this run holds its claim, if it still does.
pub async fn change_claimed(sessions: &Arc<Sessions>, run: u32, change: impl Fn(&mut Row)) -> anyhow::Result<()> {
    table(sessions).change(|rows| rows.values_mut().filter(|row| row.is_claimed_by(run)).for_each(&change)).await
}

impl Run {
    /// Whether the run's agent is still there.
    pub fn is_alive(&self, view: &View) -> bool {
        let agent = view.hosts.get(&self.host).and_then(|host| host.record.as_ref());
        agent.is_some_and(|agent| agent.process.number == self.agent)
    }
}

impl Row {
    /// Where the repository is, if there is one.
    pub fn location(&self) -> Option<&str> {
        self.repository.as_ref().map(|repository| repository.location.as_str())
    }

    pub(crate) fn is_claimed_by(&self, run: u32) -> bool {
        self.progress.run.as_ref().is_some_and(|claim| claim.id == run)
    }

    /// When the first snapshot after `time` is due.
    pub fn next_after(&self, time: u64) -> u64 {
        self.schedule.zone.next(&self.schedule.timing, self.progress.due, time)
    }

    /// Whether the schedule needs a run, unless it has a live one.
    pub fn is_due(&self, now: u64) -> bool {
        self.progress.run.is_some() || self.progress.trial == Some(Trial::Wanted) || self.needs_snapshot(now)
    }

    /// Whether a snapshot is due or requested.
    pub fn needs_snapshot(&self, now: u64) -> bool {
        let Progress { due, requested, answered, run, failure, .. } = &self.progress;
        let retry = |failure: &Failure| {
            let backoff = (MIN_BACKOFF_S << failure.count.saturating_sub(1).min(16)).min(MAX_BACKOFF_S);
            (failure.time + backoff).min(self.next_after(failure.time))
        };
        // A host whose clock was far ahead must not end the schedule.
        let is_too_late =
            *due > self.next_after(now + MAX_GRACE_S) || failure.as_ref().is_some_and(|it| it.time > now + MAX_GRACE_S);
        let is_begun = run.as_ref().is_some_and(|run| !run.is_only_trial);
        is_begun || requested > answered || is_too_late || failure.as_ref().map_or(*due, retry) <= now
    }

    /// Whether a scheduled snapshot is missing.
    pub fn is_overdue(&self, now: u64) -> bool {
        let due = self.progress.due;
        now > self.next_after(due).clamp(due + MIN_GRACE_S, due + MAX_GRACE_S)
    }

    /// Begins a run, or takes over that of a lost agent.
    pub fn claim(&mut self, id: u32, host: &str, agent: &str, now: u64) {
        let is_only_trial = !self.needs_snapshot(now);
        let lost = self.progress.run.take().filter(|it| !it.is_only_trial);
        let (started, request) = lost.as_ref().map_or((now, self.progress.requested), |it| (it.started, it.request));
        let (host, agent, is_resumed) = (host.into(), agent.into(), lost.is_some());
        self.progress.run = Some(Run { id, host, agent, started, request, is_resumed, is_only_trial });
        self.advance_trial(Trial::Wanted, Trial::Running);
    }

    fn advance_trial(&mut self, from: Trial, to: Trial) {
        self.progress.trial = self.progress.trial.map(|trial| if trial == from { to } else { trial });
    }

    /// Credentials that were set during the run still need their own trial.
    pub(crate) fn pass_trial(&mut self) {
        self.advance_trial(Trial::Running, Trial::Passed);
        self.progress.run.take_if(|run| run.is_only_trial);
    }

    /// Records the result of the run that was under way.
    pub fn finish(&mut self, result: Result<Taken, String>, now: u64) {
        let Some(run) = self.progress.run.take() else { return };
        let failure = |before: Option<Failure>, error: String| {
            let count = before.map_or(1, |before| before.count.saturating_add(1));
            Failure { host: run.host.clone(), time: now, error, count, is_locked: false }
        };
        self.progress.answered = run.request;
        match result {
            Ok(Taken { name, retention_error, is_locked }) => {
                // A run at a user's request leaves the schedule as it is.
                let next = self.next_after(now.max(run.started));
                let progress = &mut self.progress;
                progress.due = if progress.due <= run.started { next } else { progress.due.min(next) };
                let before = progress.retention_failure.take();
                progress.retention_failure =
                    retention_error.map(|error| Failure { is_locked, ..failure(before, error) });
                (progress.last, progress.failure) = (Some(name), None);
            }
            Err(error) => {
                self.progress.failure = Some(failure(self.progress.failure.take(), error));
                self.advance_trial(Trial::Running, Trial::Failed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    fn daily(due: u64) -> Row {
        let (timing, zone) = ("00:00".parse().unwrap(), Zone::find(Some("UTC")).unwrap());
        let schedule = Schedule { timing, zone, keep: Keep::default(), volumes: BTreeSet::new() };
        Row {
            owner: Owner::Vm("db".into()),
            schedule,
            repository: None,
            progress: Progress { due, ..Progress::default() },
        }
    }

    fn run(row: &mut Row, now: u64, succeeds: bool) {
        assert!(row.is_due(now), "{now}");
        row.claim(1, "a", "1", now);
        let taken = Taken { name: "x".into(), retention_error: None, is_locked: false };
        row.finish(succeeds.then_some(taken).ok_or("no".into()), now);
    }

    #[test]
    fn missed_times_get_one_run_and_failures_are_retried_with_back_off() {
        let mut row = daily(DAY);
        assert!(!row.is_due(DAY - 1) && !row.is_overdue(DAY + MAX_GRACE_S) && row.is_overdue(5 * DAY));
        for (now, pause) in [(5 * DAY, 30), (5 * DAY + 30, 60)] {
            run(&mut row, now, false);
            assert!(!row.is_due(now + pause - 1));
        }
        run(&mut row, 5 * DAY + 90, true);
        assert_eq!((row.progress.due, &row.progress.failure), (6 * DAY, &None));
    }

    #[test]
    fn a_request_is_answered_only_by_a_run_that_has_begun_after_it() {
        let mut row = daily(DAY);
        row.claim(7, "lost", "0", DAY);
        row.progress.requested += 1;
        for answered in [0, 1] {
            run(&mut row, DAY + 9, true);
            assert_eq!((row.progress.answered, row.progress.due), (answered, 2 * DAY));
        }
        assert!(!row.is_due(DAY + 9));
    }

    #[test]
    fn new_credentials_get_one_trial_which_leaves_the_schedule_as_it_is() {
        let mut row = daily(DAY);
        row.progress.trial = Some(Trial::Wanted);
        for is_replaced in [true, false] {
            assert!(row.is_due(9) && !row.needs_snapshot(9));
            row.claim(1, "a", "1", 9);
            if is_replaced {
                row.progress.trial = Some(Trial::Wanted);
            }
            row.pass_trial();
        }
        assert_eq!(row.progress, Progress { due: DAY, trial: Some(Trial::Passed), ..Progress::default() });

        row.progress.trial = Some(Trial::Wanted);
        run(&mut row, 9, false);
        assert!(row.progress.trial == Some(Trial::Failed) && !row.is_due(10) && row.needs_snapshot(9 + MIN_BACKOFF_S));
    }

    #[test]
    fn a_clock_that_was_far_ahead_does_not_end_the_schedule() {
        for succeeds in [true, false] {
            let mut row = daily(DAY);
            run(&mut row, 900 * DAY, succeeds);
            run(&mut row, 2 * DAY, true);
            assert_eq!(row.progress.due, 3 * DAY);
        }
    }
}
