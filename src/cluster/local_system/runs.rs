//! What remains of the VMs of `run -d`: a directory for each, with its record, its output and lockstep's messages.
//!
//! The file of the messages is locked while a process has it as its standard error. So a run whose end was never
//! recorded, as after a power failure, is still known to be over.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use lockstep_hypervisor::files::{self, create_private_directory};
use lockstep_machine::os::clock::wall_clock_ns;
use serde::{Deserialize, Serialize};

/// How many ended runs are kept.
const MAX_ENDED: usize = 32;
const MAX_RECORD_BYTES: u64 = 1 << 20;
const RECORD: &str = "run.json";

/// What is stored about a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The VM's name.
    pub name: String,
    /// The VM's console port.
    pub console: String,
    /// What it has booted.
    pub image: Option<String>,
    /// When it started, in nanoseconds since 1970 UTC.
    pub started_ns: u64,
    /// When it ended.
    pub ended_ns: Option<u64>,
    /// The status that `run` would have had in the foreground.
    pub exit_status: Option<u8>,
}

/// The directory of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunDirectory(PathBuf);

impl RunDirectory {
    /// Creates one in `parent`. The run lasts while the returned file, which is for its messages, is open.
    pub fn create(parent: &Path) -> anyhow::Result<(Self, File)> {
        create_private_directory(parent)?;
        let create = || {
            let mut builder = tempfile::Builder::new();
            let new = builder.prefix("lockstep-").permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
            let directory = RunDirectory(new.path().into());
            fs::create_dir(directory.output())?;
            let messages = File::create(directory.messages())?;
            messages.lock()?;
            std::io::Result::Ok((RunDirectory(new.keep()), messages))
        };
        create().with_context(|| format!("cannot write in {}", parent.display()))
    }

    /// The runs in `parent` that have started, the newest first.
    pub fn list(parent: &Path) -> Vec<(Self, Record)> {
        let directories = fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| RunDirectory(entry.path()));
        let mut all = Vec::from_iter(directories.filter_map(|it| it.read().map(|record| (it, record))));
        all.sort_by_key(|(_, record)| std::cmp::Reverse(record.started_ns));
        all
    }

    /// Removes the oldest ended runs in `parent`, and those with the name `replaced`.
    pub fn prune(parent: &Path, replaced: Option<&str>) -> anyhow::Result<()> {
        let ended = Self::list(parent).into_iter().filter(|(directory, _)| directory.has_ended());
        let (namesakes, mut others): (Vec<_>, Vec<_>) = ended.partition(|(_, it)| Some(it.name.as_str()) == replaced);
        // A service that has just crashed may have started before all others.
        others.sort_by_key(|(_, record)| std::cmp::Reverse(record.ended_ns.unwrap_or(record.started_ns)));
        namesakes.iter().chain(others.iter().skip(MAX_ENDED)).try_for_each(|(directory, _)| directory.remove())
    }

    /// The directory of the guest's output. The VM's process may write nowhere else in here.
    pub fn output(&self) -> PathBuf {
        self.0.join("output")
    }

    /// The file with lockstep's own messages.
    pub fn messages(&self) -> PathBuf {
        self.0.join("messages")
    }

    /// The run's record, if it has been written.
    pub fn read(&self) -> Option<Record> {
        serde_json::from_slice(&files::read(&self.0.join(RECORD), MAX_RECORD_BYTES).ok()?).ok()
    }

    /// Replaces the record.
    pub fn write(&self, record: &Record) -> anyhow::Result<()> {
        files::replace(&self.0.join(RECORD), |mut file| Ok(file.write_all(&serde_json::to_vec(record)?)?))
    }

    /// Records that the run has just ended.
    pub fn finish(&self, record: Record, exit_status: u8) -> anyhow::Result<()> {
        self.write(&Record { ended_ns: Some(wall_clock_ns()), exit_status: Some(exit_status), ..record })
    }

    /// Whether the run's process is gone.
    pub fn has_ended(&self) -> bool {
        let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        !File::open(self.messages()).is_ok_and(is_locked) || self.read().is_some_and(|it| it.ended_ns.is_some())
    }

    /// Removes it, unless another command just has.
    pub fn remove(&self) -> anyhow::Result<()> {
        match fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", self.0.display())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ended_runs_are_pruned() {
        let parent = tempfile::tempdir().unwrap();
        let add = |name: &str, ended_ns| {
            let (directory, messages) = RunDirectory::create(parent.path()).unwrap();
            directory.write(&Record { name: name.into(), ended_ns, ..Record::default() }).unwrap();
            (directory, messages)
        };
        let [running, namesake, oldest, cut_off] =
            [add("db", None), add("db", Some(9)), add("old", Some(1)), add("db", None)];
        cut_off.1.unlock().unwrap();
        (0..MAX_ENDED).for_each(|_| drop(add("job", Some(2))));
        RunDirectory::prune(parent.path(), Some("db")).unwrap();
        assert_eq!([running, namesake, oldest, cut_off].map(|it| it.0.read().is_some()), [true, false, false, false]);
        assert_eq!(RunDirectory::list(parent.path()).len(), MAX_ENDED + 1);
    }
}
