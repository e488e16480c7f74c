//! Bounds the files in an agent's directory that have no budget: the messages of its processes, and what killed
//! replicas and removed VMs have left. Each `compose run` is such a VM.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use lockstep_arbiter::names::{escape, unescape};
use lockstep_cluster::files::{Directory, own_directory};
use lockstep_cluster::local_system::background_io::Background;
use lockstep_os::maxima::maximum;

use super::process_table::unless_missing;

const INTERVAL: Duration = Duration::from_secs(60);
/// A longer `NAME.log` is rotated to `NAME.log.1`.
const MAX_LOG_BYTES: u64 = 4 << 20;
/// So many removed VMs keep their files, for whoever looks into a failure.
const KEPT_VMS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Housekeeping {
    last: Option<Instant>,
    work: Background<Vec<String>>,
}

impl Housekeeping {
    /// Does the work if it is due, and returns the VMs whose files are gone. `existing` names all VMs, if they are known.
    pub fn run(&mut self, directory: &Path, existing: Option<BTreeSet<String>>) -> Vec<String> {
        if !self.work.is_busy()
            && self.last.get_or_insert_with(Instant::now).elapsed() < maximum(INTERVAL, INTERVAL / 60)
        {
            return Vec::new();
        }
        self.last = Some(Instant::now());
        let directory = directory.to_owned();
        let result = self.work.run(move || {
            existing.iter().flatten().for_each(|vm| delete_unsent_snapshot(&directory, vm));
            rotate_logs(&directory)?;
            existing.map_or(Ok(Vec::new()), |existing| delete_removed(&directory, &existing))
        });
        if let Some(Err(error)) = &result {
            tracing::warn!(error = error as &dyn std::error::Error, "old files of the agent are not deleted");
        }
        result.and_then(Result::ok).unwrap_or_default()
    }
}

/// The unsent snapshot of a killed primary is as large as its guest, and this host may never run the VM again.
fn delete_unsent_snapshot(directory: &Path, vm: &str) {
    lockstep_image::scratch::delete_leftovers(&own_directory(directory, vm), ".lockstep-snapshot-");
}

/// Like logrotate's `copytruncate`, because the writers are confined and cannot open another file.
fn rotate_logs(directory: &Path) -> io::Result<()> {
    let max_bytes = maximum(MAX_LOG_BYTES, 4 << 10);
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let is_log = path.extension().is_some_and(|extension| extension == "log");
        if is_log && path.symlink_metadata()?.len() > max_bytes {
            let mut log = File::options().read(true).write(true).open(&path)?;
            let (mode, older) = (log.metadata()?.mode(), path.with_extension("log.1"));
            let mut older = File::options().create(true).write(true).truncate(true).mode(mode).open(older)?;
            log.seek(SeekFrom::End(-(max_bytes as i64)))?;
            io::copy(&mut (&log).take(2 * max_bytes), &mut older)?;
            log.set_len(0)?;
        }
    }
    Ok(())
}

fn delete_removed(directory: &Path, existing: &BTreeSet<String>) -> io::Result<Vec<String>> {
    // Recordings have a budget of their own.
    let has_recordings = |vm: &str| {
        Directory::Recordings(vm.into()).path(directory).read_dir().is_ok_and(|mut files| files.next().is_some())
    };
    let mut last_used = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some((name, "side" | "id")) = entry.file_name().to_str().and_then(|name| name.rsplit_once('.'))
            && let vm = unescape(name)
            && !existing.contains(&vm)
            && !has_recordings(&vm)
        {
            let modified = entry.metadata()?.modified()?;
            last_used.entry(vm).and_modify(|time| *time = modified.max(*time)).or_insert(modified);
        }
    }
    let mut oldest = Vec::from_iter(last_used.keys().cloned());
    oldest.sort_by_key(|vm| last_used[vm]);
    oldest.truncate(oldest.len().saturating_sub(KEPT_VMS));
    for vm in &oldest {
        fs::remove_dir_all(own_directory(directory, vm)).or_else(unless_missing)?;
        for extension in ["log.1", "log", "side", "id"] {
            fs::remove_file(directory.join(format!("{}.{extension}", escape(vm)))).or_else(unless_missing)?;
        }
    }
    Ok(oldest)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn the_snapshot_of_a_killed_primary_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let own = own_directory(directory.path(), "vm");
        fs::create_dir(&own).unwrap();
        let files = [".lockstep-snapshot-x", "outcome"].map(|name| own.join(name));
        files.iter().for_each(|file| fs::write(file, "data").unwrap());
        delete_unsent_snapshot(directory.path(), "vm");
        assert_eq!(files.map(|file| file.exists()), [false, true]);
    }

    #[test]
    fn a_long_log_is_rotated_under_its_writer() {
        let directory = tempfile::tempdir().unwrap();
        let [path, older] = ["vm.log", "vm.log.1"].map(|name| directory.path().join(name));
        let mut log = File::options().create(true).append(true).mode(0o600).open(&path).unwrap();
        log.set_len(3 * MAX_LOG_BYTES).unwrap();
        for line in ["before\n", "after\n"] {
            log.write_all(line.as_bytes()).unwrap();
            rotate_logs(directory.path()).unwrap();
        }
        assert_eq!(fs::read_to_string(path).unwrap(), "after\n");
        assert!(fs::read(&older).unwrap().ends_with(b"before\n"));
        assert_eq!(older.metadata().map(|it| (it.len(), it.mode() & 0o777)).unwrap(), (MAX_LOG_BYTES, 0o600));
    }

    #[test]
    fn only_the_oldest_removed_vms_without_recordings_lose_their_files() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let recordings = |vm: &str| Directory::Recordings(vm.into()).path(directory);
        for number in 0..KEPT_VMS as u64 + 4 {
            let vm = format!("run.{number}");
            fs::create_dir_all(recordings(&vm)).unwrap();
            for extension in ["log", "side", "id"] {
                let file = File::create(directory.join(format!("{}.{extension}", escape(&vm)))).unwrap();
                file.set_modified(UNIX_EPOCH + Duration::from_secs(number)).unwrap();
            }
        }
        fs::write(recordings("run.1").join("crash.log"), "").unwrap();
        assert_eq!(delete_removed(directory, &["run.0".into()].into()).unwrap(), ["run.2", "run.3"]);
        assert_eq!(directory.read_dir().unwrap().count(), 4 * (KEPT_VMS + 2));
    }
}
