//! The snapshots of a volume: states that are kept. Records make and delete them, so all nodes have the same ones, of
//! the same moment.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::storage::{Change, Record, Version};

/// The most snapshots that users may make of a volume, and that machine logs may. The arbiter's catalogue lists them all.
pub const MAX_SNAPSHOTS: usize = 256;
/// The most bytes in the name of a volume or a snapshot.
pub const MAX_NAME: usize = 200;
/// Begins the names of the [snapshots for machine logs](crate::log_snapshots). No user's snapshot has a `/`.
pub(crate) const LOG_PREFIX: &str = "log/";

/// Whether this is the name of a snapshot for a machine log.
pub(crate) fn is_for_log(name: &str) -> bool {
    name.starts_with(LOG_PREFIX)
}

/// Whether this can be the name of a volume or a snapshot. `VOLUME@SNAPSHOT` names a snapshot.
pub fn is_name(name: &str) -> bool {
    let fits = |letter: char| !letter.is_control() && !letter.is_whitespace() && !['/', ',', '@'].contains(&letter);
    (1..=MAX_NAME).contains(&name.len()) && name.chars().all(fits)
}

/// A state of a volume that is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Snapshot {
    /// The record that has made it. It contains what all records before this one have changed, and nothing else.
    pub version: Version,
    /// The size of the volume, in blocks.
    pub blocks: u64,
}

/// The snapshots that the records up to some version have left, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Snapshots(pub BTreeMap<String, Snapshot>);

/// Why a snapshot cannot be made, read or deleted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum SnapshotError {
    /// The text cannot be a name.
    #[error(
        "`{0}` cannot be the name of a snapshot: it must have 1 to {MAX_NAME} visible characters, and no `/`, `,` or \
         `@`"
    )]
    Name(String),
    /// There is one of this name.
    #[error("there is a snapshot `{0}` already")]
    Exists(String),
    /// There are [`MAX_SNAPSHOTS`].
    #[error("the volume has {MAX_SNAPSHOTS} snapshots, and cannot have more: delete some first")]
    TooMany,
    /// There is none of this name.
    #[error("there is no snapshot `{0}`")]
    Missing(String),
    /// It was deleted while it was read.
    #[error("the snapshot was deleted")]
    Deleted,
}

impl Snapshots {
    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those that are for machine logs, or those that are not.
    pub(crate) fn of_kind(&self, are_for_logs: bool) -> impl Iterator<Item = (&String, &Snapshot)> {
        self.0.iter().filter(move |(name, _)| is_for_log(name) == are_for_logs)
    }

    /// Whether a record with this change may be the next one.
    pub fn check(&self, change: &Change) -> Result<(), SnapshotError> {
        match change {
            Change::Snapshot { name, .. } if !is_name(name) && !is_for_log(name) => {
                Err(SnapshotError::Name(name.clone()))
            }
            Change::Snapshot { name, .. } if self.0.contains_key(name) => Err(SnapshotError::Exists(name.clone())),
            Change::Snapshot { name, .. } if self.of_kind(is_for_log(name)).count() >= MAX_SNAPSHOTS => {
                Err(SnapshotError::TooMany)
            }
            Change::DeleteSnapshot { name } if !self.0.contains_key(name) => Err(SnapshotError::Missing(name.clone())),
            Change::Snapshot { .. }
            | Change::DeleteSnapshot { .. }
            | Change::Write { .. }
            | Change::Clear { .. }
            | Change::Claim => Ok(()),
        }
    }

    /// Takes note of the next record.
    pub fn on_record(&mut self, record: &Record) {
        match &record.change {
            Change::Snapshot { name, blocks } => {
                self.0.insert(name.clone(), Snapshot { version: record.version, blocks: *blocks });
            }
            Change::DeleteSnapshot { name } => drop(self.0.remove(name)),
            Change::Write { .. } | Change::Clear { .. } | Change::Claim => {}
        }
    }

    /// The snapshot that this record has made.
    pub fn find(&self, version: Version) -> Option<Snapshot> {
        self.0.values().copied().find(|snapshot| snapshot.version == version)
    }

    /// The oldest snapshot that was made after this record.
    pub fn after(&self, version: Version) -> Option<(&String, Snapshot)> {
        let later = self.0.iter().filter(|(_, snapshot)| snapshot.version > version);
        later.map(|(name, snapshot)| (name, *snapshot)).min_by_key(|(_, snapshot)| snapshot.version)
    }

    /// The snapshots that `other` has too, up to the first one that it lacks.
    pub fn common(&self, other: &Snapshots) -> Snapshots {
        let missing = self.0.iter().filter(|(name, snapshot)| other.0.get(*name) != Some(snapshot));
        let end = missing.map(|(_, snapshot)| snapshot.version).min();
        let is_before = |snapshot: &Snapshot| end.is_none_or(|end| snapshot.version < end);
        Snapshots(self.0.clone().into_iter().filter(|(_, snapshot)| is_before(snapshot)).collect())
    }
}
