//! Directories that a store must not use are refused by name, and stay as they are.

use std::fs;

use lockstep_store::blocks::error::StoreError;
use lockstep_store::blocks::store::Store;
use lockstep_store::chain::storage::{Command, Storage, View};

use crate::{give, open_volume, options, version, write};

#[test]
fn a_store_is_found_again() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path(), options()).unwrap();
    store.create_volume("a", 1 << 20, 0).unwrap();
    let volume = open_volume(&store, "a");
    give(&volume, [write(1, 4096, vec![1; 8192]), Command::Commit(version(1)), write(2, 0, vec![2; 5000])]);
    store.flush().unwrap();
    drop((volume, store));
    let store = Store::open(directory.path(), options()).unwrap();
    assert_eq!(store.volumes().unwrap(), [("a".into(), 1 << 20)]);
    let volume = open_volume(&store, "a");
    assert_eq!(volume.read(4000, 8292, View::Committed).unwrap(), [&[0; 96][..], &[1; 8192], &[0; 4]].concat());
    assert_eq!(volume.read(4000, 1100, View::Newest).unwrap(), [[2; 1000].as_slice(), &[1; 100]].concat());
    assert_eq!(volume.contents().unwrap().last, version(2));
}

#[test]
fn two_processes_do_not_share_a_store() {
    let directory = tempfile::tempdir().unwrap();
    let first = Store::open(directory.path(), options()).unwrap();
    assert!(matches!(Store::open(directory.path(), options()), Err(StoreError::InUse(_))));
    drop(first);
    Store::open(directory.path(), options()).unwrap();
}

#[test]
fn a_directory_of_something_else_is_not_touched() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("letter"), "dear all").unwrap();
    assert!(matches!(Store::open(directory.path(), options()), Err(StoreError::Foreign(_))));
    assert_eq!(directory.path().read_dir().unwrap().count(), 1);
}

#[test]
fn a_store_opens_beside_its_images_and_whatever_was_put_there_later() {
    let directory = tempfile::tempdir().unwrap();
    ["images", "lost+found"].iter().for_each(|name| fs::create_dir(directory.path().join(name)).unwrap());
    drop(Store::open(directory.path(), options()).unwrap());
    fs::create_dir(directory.path().join("other-images")).unwrap();
    Store::open(directory.path(), options()).unwrap();
}

#[test]
fn the_store_of_another_node_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    drop(Store::open(directory.path(), options()).unwrap());
    let other = lockstep_store::blocks::store::Options { node: 8, ..options() };
    assert!(matches!(Store::open(directory.path(), other), Err(StoreError::OtherNode { found: 7, wanted: 8 })));
}

#[test]
fn a_newer_format_and_a_damaged_header_are_refused_and_not_changed() {
    let directory = tempfile::tempdir().unwrap();
    drop(Store::open(directory.path(), options()).unwrap());
    let path = directory.path().join("blocks");
    let good = fs::read(&path).unwrap();
    let refused = |at: usize| {
        let mut changed = good.clone();
        changed[at] ^= 4;
        fs::write(&path, &changed).unwrap();
        let error = Store::open(directory.path(), options()).err();
        assert!(fs::read(&path).unwrap() == changed);
        error
    };
    assert!(matches!(refused(16), Some(StoreError::Newer { found: 5, known: 1 })));
    assert!(matches!(refused(3), Some(StoreError::Damaged(_))));
    assert!(matches!(refused(26), Some(StoreError::Damaged(_))));
    fs::write(&path, &good).unwrap();
    Store::open(directory.path(), options()).unwrap();
}

#[test]
fn a_lost_database_is_not_replaced_by_an_empty_one() {
    let directory = tempfile::tempdir().unwrap();
    drop(Store::open(directory.path(), options()).unwrap());
    fs::remove_file(directory.path().join("index.redb")).unwrap();
    assert!(matches!(Store::open(directory.path(), options()), Err(StoreError::Damaged(_))));
}

/// `redb` panics at some of these, and would not notice others.
#[test]
fn a_damaged_database_is_refused_or_has_every_block() {
    const ROWS: u64 = 200;
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path(), options()).unwrap();
    store.create_volume("a", ROWS << 18, 0).unwrap();
    let volume = open_volume(&store, "a");
    for row in 1..ROWS {
        give(&volume, [write(row, row << 18, vec![row as u8; 4096]), Command::Commit(version(row))]);
    }
    store.checkpoint().unwrap();
    drop((volume, store));
    let paths = ["blocks", "index.redb"].map(|name| directory.path().join(name));
    let [blocks, index] = paths.each_ref().map(|path| fs::read(path).unwrap());
    let used = (0..index.len()).step_by(4096).filter(|at| index[*at..][..4096] != [0; 4096]);
    let flipped = used.flat_map(|page| [page, page + 2, page + 1000]).map(|at| {
        let mut changed = index.clone();
        changed[at] ^= 0x55;
        changed
    });
    let cut = [0, 100, 4096, index.len() / 2, index.len() - 1].map(|length| index[..length].to_vec());
    let mut refused = 0;
    for changed in flipped.chain(cut) {
        paths.iter().zip([&blocks, &changed]).for_each(|(path, content)| fs::write(path, content).unwrap());
        let Ok(store) = Store::open(directory.path(), options()) else {
            refused += 1;
            continue;
        };
        let volume = open_volume(&store, "a");
        (1..ROWS).for_each(|row| assert_eq!(volume.read(row << 18, 1, View::Committed).unwrap()[0], row as u8));
    }
    assert!(refused > 10, "{refused}");
}
