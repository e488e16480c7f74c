//! The last check of each repository. Schedules share it, so it is not in their rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::table::Table;
use serde::{Deserialize, Serialize};

use super::calendar::shown;
use super::record;

/// Less than a day, so that each run of a daily schedule has a check.
const INTERVAL_S: u64 = 20 * 3600;
const INTERVAL_AFTER_DAMAGE_S: u64 = 3600;
const MAX_SHARES: u32 = 32;
/// restic's packs have about 16 MiB.
const MIN_PACKS_IN_SHARE: usize = 8;

/// What is known of a repository's integrity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Check {
    /// In seconds since 1970.
    pub time: u64,
    /// How many checks have passed before it.
    pub number: u32,
    /// Into how many shares it has divided the data, of which it has read one. restic assigns a pack by the remainder
    /// of its ID, so with powers of two, any `MAX_SHARES` checks in a row read every pack.
    pub shares: u32,
    /// What it has found, or a prune after it.
    pub damage: Option<String>,
}

/// By the repositories' addresses.
pub(crate) type Checks = BTreeMap<String, Check>;

/// The checks of all repositories.
pub fn table(sessions: &Arc<Sessions>) -> Table<String, Check> {
    Table::open(sessions, "repository-checks")
}

/// Replaces a repository's check, and drops those of repositories that no schedule has any more.
pub async fn store(sessions: &Arc<Sessions>, location: &str, check: Option<&Check>) -> anyhow::Result<()> {
    let rows = record::table(sessions).read().await?;
    let replace = |checks: &mut Checks| {
        checks.retain(|it, _| it != location && rows.values().any(|row| row.location() == Some(it.as_str())));
        checks.extend(check.map(|check| (location.to_owned(), check.clone())));
    };
    table(sessions).change(replace).await
}

impl Check {
    /// The one that follows the `last`, in a repository with so many packs. A share with damage is read again.
    pub fn after(last: Option<&Check>, packs: usize, time: u64) -> Self {
        let shares = 1 << (packs / MIN_PACKS_IN_SHARE).clamp(1, MAX_SHARES as usize).ilog2();
        match last {
            Some(last) if last.damage.is_some() => Check { time, damage: None, ..*last },
            _ => Check { time, number: last.map_or(0, |it| it.number.wrapping_add(1)), shares, damage: None },
        }
    }

    /// The index of the share that it reads.
    pub(crate) fn share(&self) -> u32 {
        self.number % self.shares.max(1)
    }

    /// Whether another must follow now. A user who asks for a run may just have repaired the damage.
    pub fn is_outdated(&self, now: u64, is_requested: bool) -> bool {
        match self.damage {
            Some(_) => is_requested || now.abs_diff(self.time) >= INTERVAL_AFTER_DAMAGE_S,
            None => now.abs_diff(self.time) >= INTERVAL_S,
        }
    }

    /// The result of the last check, for people.
    pub fn describe(&self) -> String {
        let time = shown(self.time);
        match (&self.damage, self.shares) {
            (Some(damage), _) => format!("The repository has failed its check at {time}: {damage}"),
            (None, 1) => format!("The repository has passed its check at {time}, which read all its data"),
            (None, shares) => {
                format!("The repository has passed its check at {time}, which read 1/{shares} of its data")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_in_a_row_read_every_pack_while_the_repository_changes_its_size() {
        let (mut last, mut unread) = (None, Vec::from_iter(0..256));
        for packs in [100_000, 300, 130, 5_000, 70].into_iter().cycle().take(MAX_SHARES as usize) {
            let check = Check::after(last.as_ref(), packs, 0);
            assert!(check.shares > 1);
            unread.retain(|id| id % check.shares != check.share());
            last = Some(check);
        }
        assert_eq!(unread, [0; 0]);
        assert_eq!(Check::after(last.as_ref(), 15, 0).shares, 1);
    }

    #[test]
    fn a_failed_check_is_repeated_sooner_and_with_its_share() {
        let passed = Check { time: 9, number: 5, shares: 4, damage: None };
        assert!(!passed.is_outdated(9 + INTERVAL_S - 1, true) && passed.is_outdated(9 + INTERVAL_S, false));
        let failed = Check { damage: Some("a pack is missing".into()), ..passed };
        assert!(failed.is_outdated(9, true) && !failed.is_outdated(9, false));
        assert!(failed.is_outdated(9 + INTERVAL_AFTER_DAMAGE_S, false));
        assert_eq!(Check::after(Some(&failed), 100_000, 9), passed);
    }
}
