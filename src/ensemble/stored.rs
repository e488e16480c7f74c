//! The directory of a member that does not run: reads its tree, makes a new one, and puts damaged files aside.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use openraft::CommittedLeaderId;
use redb::Database;

use crate::log::database::{CACHE_BYTES, drop_cache};
use crate::log::store::{Identity, StoreError, offline};
use crate::member::{Address, MemberId};
use crate::raft::machine::{self, Meta, SnapshotFileError, SnapshotStore};
use crate::raft::{Entry, LogId, Membership};
use crate::replica::{Replica, State};
use crate::server::LOG_FILE;
use crate::tree::Tree;
use crate::tree::snapshot::SnapshotError;

/// Why a member's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoredError {
    /// A file is not as the member wrote it.
    #[error("{} is damaged ({reason})", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A file may be intact, but the disk fails, another process has it, or a later release wrote it.
    #[error("cannot use {}", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// The error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

fn damaged(path: &Path, reason: impl ToString) -> StoredError {
    StoredError::Damaged { path: path.into(), reason: reason.to_string() }
}

fn unusable(path: &Path, source: impl std::error::Error + Send + Sync + 'static) -> StoredError {
    StoredError::Unusable { path: path.into(), source: source.into() }
}

/// Runs an operation on a log that may be damaged.
fn use_log<T>(path: &Path, operation: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoredError> {
    // redb trusts some fields before it has checked them.
    let result = catch_unwind(AssertUnwindSafe(operation)).map_err(|_| damaged(path, "its database is invalid"))?;
    result.map_err(|error| match error {
        StoreError::Database(redb::Error::Corrupted(reason)) => damaged(path, reason),
        StoreError::Database(redb::Error::Io(error))
            if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
        {
            damaged(path, error)
        }
        // No release has written an older format of the database.
        StoreError::Database(error @ redb::Error::UpgradeRequired(_)) => damaged(path, error),
        StoreError::Content { .. } => damaged(path, error),
        error => unusable(path, error),
    })
}

fn snapshot_error(path: &Path, error: SnapshotFileError) -> StoredError {
    match error {
        SnapshotFileError::File { .. } | SnapshotFileError::State(SnapshotError::Version(_)) => unusable(path, error),
        SnapshotFileError::Magic
        | SnapshotFileError::Check
        | SnapshotFileError::Head(_)
        | SnapshotFileError::State(_) => damaged(path, error),
    }
}

/// Checks a member's files, and returns its tree without sessions. `None`: no member has run there.
///
/// All entries of the log are applied. The last ones may not be committed, but the member cannot tell which.
pub fn read(directory: &Path) -> Result<Option<Tree>, StoredError> {
    let (log, snapshot) = (directory.join(LOG_FILE), SnapshotStore::path(directory));
    // The log comes first, because its lock shows a member that runs.
    let open = || Database::builder().set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true).open(&log);
    let db = match fs::metadata(&log) {
        Ok(file) if file.len() == 0 => return Err(damaged(&log, "it is empty")),
        Ok(_) => {
            drop_cache(&log).map_err(|error| unusable(&log, error))?;
            use_log(&log, || Ok(open().map_err(redb::Error::from)?))?
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(unusable(&log, error)),
        Err(_) if snapshot.exists() => return Err(damaged(&log, "it is missing")),
        Err(_) => return Ok(None),
    };
    let restored = machine::restore(&SnapshotStore::Directory(directory.into()));
    let (tree, applied, membership) = restored.map_err(|error| snapshot_error(&snapshot, error))?;
    let replica = Replica::new(Identity { member: MemberId::default(), start: 0 }, State { tree, applied, membership });
    let index = |log_id: Option<LogId>| log_id.map(|log_id| log_id.index);
    let apply = |entry: Entry| {
        if Some(entry.log_id.index) > index(applied) {
            replica.apply([entry]);
        }
    };
    let purged = use_log(&log, || offline::read(&db, apply))?;
    if index(purged) > index(applied) {
        return Err(damaged(&snapshot, "it is missing, or older than the log"));
    }
    let mut tree = replica.state().tree.clone();
    tree.detach();
    Ok(Some(tree))
}

/// Creates an empty log, unless there is one. It gets its name last, so a log without contents is a damaged one.
pub(crate) fn create_log(directory: &Path) -> io::Result<()> {
    let (log, new) = (directory.join(LOG_FILE), directory.join("log.new"));
    if log.try_exists()? {
        return Ok(());
    }
    // A second process must not replace the log of the first.
    let directory = File::open(directory)?;
    directory.lock()?;
    if !log.try_exists()? {
        // This empties what an interrupted attempt has left.
        File::create(&new)?;
        // The caller tells a full disk by the kind of the error.
        drop(Database::create(&new).map_err(|error| match redb::Error::from(error) {
            redb::Error::Io(error) => error,
            error => io::Error::other(error),
        })?);
        fs::rename(&new, &log)?;
    }
    directory.sync_all()
}

/// Fills an empty directory for `member`, as the only one of a new group that has this tree.
pub fn create(directory: &Path, member: MemberId, address: Address, tree: &Tree) -> Result<(), StoredError> {
    let last = LogId::new(CommittedLeaderId::new(1, member), 1);
    let members = openraft::Membership::new(vec![BTreeSet::from([member])], BTreeMap::from([(member, address)]));
    let meta = Meta {
        last_log_id: Some(last),
        last_membership: Membership::new(Some(last), members),
        snapshot_id: format!("{member}-{}", last.index),
    };
    let saved = SnapshotStore::Directory(directory.into()).save(machine::seal(&meta, &tree.encode()));
    saved.map_err(|error| unusable(&SnapshotStore::path(directory), error))?;
    let log = directory.join(LOG_FILE);
    create_log(directory).map_err(|error| unusable(&log, error))?;
    let db = Database::open(&log).map_err(|error| unusable(&log, error))?;
    offline::begin_after(&db, last).map_err(|error| unusable(&log, error))
}

/// A member with this file has changes that its group has lost.
const DIVERGED: &str = "diverged";

/// Notes that the member has changes which its group has lost. The group would overwrite them sooner or later.
pub fn note_divergence(directory: &Path) -> Result<(), StoredError> {
    let path = directory.join(DIVERGED);
    File::create(&path).and_then(|_| File::open(directory)?.sync_all()).map_err(|error| unusable(&path, error))
}

/// Whether that was noted, and the member's files were not [put aside](put_aside) since.
pub fn has_diverged(directory: &Path) -> bool {
    directory.join(DIVERGED).exists()
}

/// Moves a member's files into a new directory in its own, and returns that. The member is then one whose disk was
/// lost. So its group must have [a majority without it](crate::raft::group::has_majority_without).
pub fn put_aside(directory: &Path) -> Result<PathBuf, StoredError> {
    let mut names = (1..).map(|number| directory.join(format!("damaged-{number}")));
    let aside = names.find(|name| !name.exists()).expect("there are fewer directories than numbers");
    let put = || {
        fs::create_dir(&aside)?;
        for file in [SnapshotStore::path(directory), directory.join(LOG_FILE), directory.join(DIVERGED)] {
            if file.try_exists()? {
                fs::rename(&file, aside.join(file.file_name().unwrap_or_default()))?;
            }
        }
        File::open(&aside)?.sync_all()?;
        File::open(directory)?.sync_all()
    };
    put().map_err(|error| unusable(&aside, error))?;
    Ok(aside)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with a tree of one node.
    fn created() -> (tempfile::TempDir, Tree) {
        let (directory, mut tree) = (tempfile::tempdir().unwrap(), Tree::default());
        tree.put("/a/b", "old".into());
        tree.put("/a/b", "data".into());
        create(directory.path(), MemberId { id: 4, incarnation: 1 }, Address::default(), &tree).unwrap();
        (directory, tree)
    }

    #[test]
    fn a_new_directory_has_its_tree() {
        let (directory, mut tree) = created();
        tree.detach();
        assert_eq!(read(directory.path()).unwrap().as_ref(), Some(&tree));
        assert_eq!(tree.contents().find(|(path, _)| *path == "/a/b"), Some(("/a/b", &b"data"[..])));
        put_aside(directory.path()).unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
    }

    #[test]
    fn damage_is_named_or_has_no_effect() {
        let (directory, _) = created();
        let intact = read(directory.path()).unwrap();
        for file in [directory.path().join(LOG_FILE), SnapshotStore::path(directory.path())] {
            let is_named = || match read(directory.path()) {
                Err(StoredError::Damaged { path, .. }) => path == file,
                other => {
                    assert_eq!(other.unwrap(), intact);
                    false
                }
            };
            let whole = fs::read(&file).unwrap();
            for length in [0, 1, 100, whole.len() / 2] {
                fs::write(&file, &whole[..length]).unwrap();
                assert!(is_named(), "{length} bytes of {}", file.display());
            }
            let used = (0..whole.len()).filter(|at| whole[*at] != 0);
            for at in used.step_by(11).take(60) {
                let mut changed = whole.clone();
                changed[at] ^= 0xff;
                fs::write(&file, changed).unwrap();
                is_named();
            }
            fs::remove_file(&file).unwrap();
            assert!(is_named(), "{} is missing", file.display());
            fs::write(&file, whole).unwrap();
        }
    }
}
