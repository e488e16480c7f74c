//! Checks and stores the schedule that a user has written.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_compose::schedule::{ScheduleSettings, Timing};
use lockstep_hypervisor::disk::spec::Remote;
use lockstep_spec::VmSpec;
use tokio::time::{sleep, timeout};

use super::calendar::{self, Zone};
use super::record::{Failure, Predecessors, Progress, Row, Rows, Schedule, Trial, key, table};
use super::repository::Repository;
use crate::snapshots::Owner;

/// A volume has room for 256 snapshots, and updates and users need some.
const MAX_KEPT_IN_CLUSTER: u32 = 200;
/// How long a command waits for a host to try new credentials. The hosts may be busy with other backups.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a setting means that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omitted {
    /// The setting gets its default, as in a file.
    Default,
    /// The setting keeps its present value, as on a command line.
    Unchanged,
}

/// A schedule that was checked, and is not stored yet.
pub struct Change {
    /// Whose snapshots are scheduled.
    pub owner: Owner,
    /// The new schedule.
    pub schedule: Schedule,
    /// Where the backups go. `None`: the snapshots stay in the cluster.
    pub repository: Option<Repository>,
    pub(crate) predecessors: Predecessors,
}

impl Change {
    /// Completes and checks these settings.
    pub async fn prepare(
        sessions: &Arc<Sessions>,
        owner: Owner,
        settings: &ScheduleSettings,
        omitted: Omitted,
    ) -> anyhow::Result<Self> {
        let stored = table(sessions).read().await?.remove(&key(&owner));
        let kept = stored.as_ref().filter(|_| omitted == Omitted::Unchanged);
        let timing = settings.timing.clone().or_else(|| Some(kept?.schedule.timing.clone()));
        let timing = timing.with_context(|| format!("{owner} has no schedule yet: add --snapshots"))?;
        let keep = settings.keep.clone().or_else(|| Some(kept?.schedule.keep.clone())).unwrap_or_default();
        // An operator in another zone does not move the schedule.
        let zone = stored.as_ref().map(|row| row.schedule.zone.clone());
        let zone = zone.filter(|zone| settings.timezone.as_ref().is_none_or(|name| *name == zone.name));
        let zone = zone.map_or_else(|| Zone::find(settings.timezone.as_deref()), Ok)?;
        let (known, env_file) = (stored.as_ref().and_then(|row| row.repository.as_ref()), settings.env_file.as_deref());
        let repository = if settings.to.is_none() && env_file.is_none() {
            kept.and(known).cloned()
        } else {
            let location = settings.to.as_deref().or_else(|| kept?.location());
            Some(Repository::find(
                Some(location.context("--snapshots-env-file needs --snapshots-to")?),
                env_file,
                known,
            )?)
        };
        ensure!(
            repository.is_some() || keep.0.values().copied().map(u32::from).sum::<u32>() <= MAX_KEPT_IN_CLUSTER,
            "the cluster keeps at most {MAX_KEPT_IN_CLUSTER} scheduled snapshots of {owner}: keep fewer, or use a repository"
        );
        let schedule = Schedule { timing, zone, keep, volumes: BTreeSet::new() };
        Ok(Change { owner, schedule, repository, predecessors: Predecessors::new() })
    }

    fn row(&self, before: Option<Row>, now: u64) -> Row {
        let (owner, schedule, repository) = (self.owner.clone(), self.schedule.clone(), self.repository.clone());
        let first = match schedule.timing {
            Timing::At(_) => schedule.zone.next(&schedule.timing, now, now),
            Timing::Every(_) => now,
        };
        let (trial, predecessors) = (repository.as_ref().map(|_| Trial::Wanted), self.predecessors.clone());
        let progress = Progress { due: first, trial, predecessors, ..Progress::default() };
        let mut row = Row { owner, schedule, repository, progress };
        let Some(before) = before else { return row };
        row.progress = before.progress.clone();
        if before.location() != row.location() {
            let Progress { requested, answered, temporary, .. } = before.progress;
            row.progress = Progress { due: first, requested, answered, temporary, ..Progress::default() };
        } else if (&before.schedule.timing, &before.schedule.zone) != (&row.schedule.timing, &row.schedule.zone) {
            row.progress.due = first;
        } else if before.repository != row.repository && row.progress.failure.is_some() {
            row.progress.requested += 1;
        }
        if before.repository != row.repository {
            row.progress.trial = trial;
        }
        row
    }

    /// Whether the cluster has this very schedule already.
    pub async fn is_stored(&self, sessions: &Arc<Sessions>) -> anyhow::Result<bool> {
        let before = table(sessions).read().await?.remove(&key(&self.owner));
        Ok(before.clone().is_some_and(|stored| self.row(before, calendar::now()) == stored))
    }

    /// Stores it, and tells the user if it differs, and whether new credentials work.
    pub async fn store(&self, sessions: &Arc<Sessions>) -> anyhow::Result<()> {
        let (table, key, now) = (table(sessions), key(&self.owner), calendar::now());
        let before = table.read().await?.remove(&key);
        let row = self.row(before.clone(), now);
        if before.as_ref() == Some(&row) {
            return Ok(());
        }
        table.change(|rows: &mut Rows| _ = rows.insert(key.clone(), self.row(rows.get(&key).cloned(), now))).await?;
        note!("{}. The next is due at {}", row.describe(), calendar::shown(row.progress.due));
        if self.repository.is_some() && before.and_then(|before| before.repository) != self.repository {
            note!(
                "the cluster has stored the repository's credentials. Keep a copy elsewhere: no restore works without \
                 them"
            );
            let retry = format!("lockstep snapshots take {}", self.owner.name());
            match timeout(TRIAL_TIMEOUT, await_trial(sessions, &key)).await.unwrap_or(Ok(None))? {
                Some(Ok(())) => note!("a host has opened the repository with them"),
                Some(Err(Failure { host, error, .. })) => note!(
                    "warning: {} gets no backups, because {host} cannot use the repository ({error}). To retry: \
                     {retry}",
                    self.owner
                ),
                None => note!("warning: no host has tried them yet. To wait for a backup: {retry}"),
            }
        }
        Ok(())
    }
}

/// The result of a schedule's trial. There is none if the schedule was removed or replaced meanwhile.
async fn await_trial(sessions: &Arc<Sessions>, key: &str) -> anyhow::Result<Option<Result<(), Failure>>> {
    let mut version = None;
    loop {
        if let Some((number, mut rows)) = table(sessions).read_if_changed(version).await? {
            let progress = rows.remove(key).map(|row| row.progress).unwrap_or_default();
            match progress.trial {
                Some(Trial::Wanted | Trial::Running) => version = Some(number),
                Some(Trial::Passed) => return Ok(Some(Ok(()))),
                Some(Trial::Failed) => return Ok(progress.failure.map(Err)),
                None => return Ok(None),
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Row {
    /// The schedule in one line, for people.
    pub fn describe(&self) -> String {
        let Schedule { timing, zone, keep, .. } = &self.schedule;
        let ((word, value), place) =
            (timing.to_key(), self.repository.as_ref().map_or("the cluster".into(), Repository::shown));
        format!("{} gets snapshots {word} {value} ({}), of which {place} keeps {keep}", self.owner, zone.name)
    }
}

/// Whether this owner has a schedule.
pub async fn exists(sessions: &Arc<Sessions>, owner: &Owner) -> anyhow::Result<bool> {
    Ok(table(sessions).read().await?.contains_key(&key(owner)))
}

/// Removes a schedule with its credentials, if there is one. Its snapshots stay.
pub async fn remove(sessions: &Arc<Sessions>, owner: &Owner) -> anyhow::Result<()> {
    let (table, key) = (table(sessions), key(owner));
    if table.read().await?.contains_key(&key) {
        table.change(|rows| _ = rows.remove(&key)).await?;
        note!("{owner} gets no more scheduled snapshots");
    }
    Ok(())
}

/// Fails if a snapshot would lack a disk that this VM writes.
pub fn check_disk(vm: &str, spec: &VmSpec) -> anyhow::Result<()> {
    let is_covered =
        spec.disk_spec().is_none_or(|disk| disk.read_only || matches!(disk.remote, Some(Remote::Chain(_))));
    ensure!(is_covered, "snapshots need volumes, and the disk of `{vm}` is none (lockstep volume import)");
    Ok(())
}
