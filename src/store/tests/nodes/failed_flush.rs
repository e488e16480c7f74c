//! Tests that files are opened as the disk has them. After a failed flush, the page cache shows what the disk lacks.

use std::fs::{self, File};
use std::path::Path;

use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{Change, Command, Record, Storage, Version, View};
use lockstep_store::machine_log::files::{FilesError, LogFiles};
use lockstep_store::machine_log::{Batch, node};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::failing_disk::FailingDisk;

/// Does what the kernel may do at any time.
fn evict(path: &Path) {
    posix_fadvise(File::open(path).unwrap(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
}

#[test]
fn a_store_keeps_no_write_that_only_the_cache_has() {
    const BYTES: usize = 64 << 10;
    let Some(disk) = FailingDisk::of_this_test() else { return };
    let (directory, options) = (disk.path().join("node"), Options { threads: false, ..Options::default() });
    let store = Store::open(&directory, options.clone()).unwrap();
    store.create_volume("a", 1 << 20, 0).unwrap();
    let volume = store.volume("a", |_| ()).unwrap();
    let write = |number: u64| {
        let (version, data) = (Version { epoch: 1, number }, vec![number as u8; BYTES].into());
        let change = Change::Write { at: 0, data };
        volume.give(Command::Append(Record { version, client: 1, request: number, generation: 0, change })).unwrap();
        volume.give(Command::Commit(version)).unwrap();
        store.flush()
    };
    write(1).unwrap();
    disk.fail(&directory.join("blocks"));
    write(2).unwrap_err();
    drop((volume, store));
    disk.heal();

    let store = Store::open(&directory, options).unwrap();
    evict(&directory.join("blocks"));
    let read = store.volume("a", |_| ()).unwrap().read(0, BYTES as u32, View::Committed);
    assert!(read.unwrap() == vec![1; BYTES]);
}

#[test]
fn a_log_keeps_no_entry_that_only_the_cache_has() {
    let Some(disk) = FailingDisk::of_this_test() else { return };
    let directory = disk.path().join("log");
    let (segment, open) = (directory.join("0000000000000001.log"), || LogFiles::open(&directory, 1 << 20));
    let batch = |first, bytes| Batch { first, count: 1, bytes: vec![7; bytes].into() };
    let mut files = open().unwrap();
    files.write(&node::Record::Entries(batch(0, 100))).and_then(|()| files.flush()).unwrap();
    disk.fail(&segment);
    files.write(&node::Record::Entries(batch(1, 20_000))).unwrap();
    files.flush().unwrap_err();
    disk.heal();
    assert!(matches!(open(), Err(FilesError::Left(_))));

    // A disk that fails may not take the mark either.
    fs::remove_file(directory.join("left")).unwrap();
    let mut files = open().unwrap();
    evict(&segment);
    assert_eq!(files.state().log.end, 1);
    assert_eq!(files.read(0, u64::MAX, 1 << 20).unwrap(), [batch(0, 100)]);
}
