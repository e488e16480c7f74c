//! Decides which backups in a repository have expired, and deletes them.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};

use super::layout::{self, Backup, Label, Listing};
use crate::schedules::Repository;
use crate::schedules::checks::Check;
use crate::schedules::record::Schedule;

/// The retention after one backup.
#[derive(Clone)]
pub(super) struct Retention {
    pub newest: Label,
    pub schedule: Schedule,
    /// The repository's last check.
    pub check: Check,
    /// The names of the backups that are being read.
    pub pinned: BTreeSet<String>,
    /// Whether backups were deleted, and their data not pruned yet. Only then is the server known to permit deletions.
    pub needs_prune: bool,
}

/// Whether a backup is the last with a volume that was then deleted or replaced. `all` are sorted, the oldest first.
pub(super) fn is_last_of_volume(all: &[Backup], label: &Label) -> bool {
    let mut series = all.iter().filter(|it| it.is_complete() && it.label.is_in_series_of(label)).map(|it| &it.label);
    let Some(next) = series.find(|it| *it == label).and_then(|_| series.next()) else { return false };
    match (&label.volumes, &next.volumes) {
        (Some(before), Some(after)) => !before.is_subset(after),
        (None, None) => false,
        // Backups of release 0.7 lack them, so they may differ.
        (None, Some(_)) | (Some(_), None) => true,
    }
}

impl Retention {
    fn expired<'a>(&self, all: &'a [Backup]) -> Vec<&'a Backup> {
        let Retention { newest, schedule, pinned, .. } = self;
        // A later one may be that of a host that has taken this run over.
        let own = all.iter().filter(|it| it.label.is_in_series_of(newest));
        let own = own.filter(|it| it.label.time < newest.time || it.label == *newest);
        let (complete, mut expired): (Vec<&Backup>, Vec<&Backup>) = own.partition(|backup| backup.is_complete());
        let times = Vec::from_iter(complete.iter().map(|backup| backup.label.time));
        expired.extend(schedule.zone.expired(&schedule.keep, &times).into_iter().map(|index| complete[index]));
        expired.retain(|it| !pinned.contains(&it.label.name) && !is_last_of_volume(all, &it.label));
        expired
    }

    /// Deletes the expired backups of the newest one's owner and cluster, and updates `needs_prune`. It blocks.
    pub fn apply(&mut self, repository: &Repository, listing: Listing) -> anyhow::Result<()> {
        // The older backups may be the only whole ones.
        ensure!(self.check.damage.is_none(), "the repository has failed its check");
        // A backup whose manifest is unreadable would seem incomplete.
        if let Some(error) = listing.unreadable {
            bail!(error);
        }
        let expired = self.expired(&listing.backups);
        if !expired.is_empty() {
            layout::check_others_are_whole(repository, &expired)?;
            layout::forget(repository, &expired)?;
            self.needs_prune = true;
        }
        if self.needs_prune {
            layout::prune(repository)?;
            self.needs_prune = false;
        }
        Ok(())
    }
}
