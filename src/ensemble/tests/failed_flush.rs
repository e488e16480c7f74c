//! Tests that a member starts from what its disk holds. After a failed flush, the page cache holds something else.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

#[path = "../../store/tests/failing_disk/mod.rs"]
mod failing_disk;

use std::fs::{self, File};
use std::io::Write;

use failing_disk::FailingDisk;
use lockstep_ensemble::server::{LOG_FILE, Storage};
use lockstep_ensemble::stored::{self, StoredError};

#[test]
fn a_log_that_only_the_cache_has_is_not_opened() {
    let Some(disk) = FailingDisk::of_this_test() else { return };
    let elsewhere = tempfile::tempdir().unwrap();
    drop(Storage::open(elsewhere.path()).unwrap());
    let log = fs::read(elsewhere.path().join(LOG_FILE)).unwrap();
    let with_lost_log = |name| {
        let directory = disk.path().join(name);
        let path = directory.join(LOG_FILE);
        fs::create_dir(&directory).and_then(|()| fs::write(&path, vec![0; log.len()])).unwrap();
        disk.fail(&path);
        let mut file = File::options().write(true).open(&path).unwrap();
        file.write_all(&log).unwrap();
        file.sync_data().unwrap_err();
        disk.heal();
        directory
    };
    assert!(Storage::open(&with_lost_log("started")).is_err());
    assert!(matches!(stored::read(&with_lost_log("read")), Err(StoredError::Damaged { .. })));
}
