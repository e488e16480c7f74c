//! A full disk refuses writes, in time and by name. Everything else goes on, and space that is given back is used
//! again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use lockstep_store::blocks::error::StoreError;
use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{Change, Command, Event, Record, Storage, View};

use crate::disk::Disk;
use crate::{give, open_volume, options, version, write};

#[test]
fn a_full_disk_refuses_writes_and_a_clear_makes_room() {
    let disk = Disk::new(16 << 20);
    let store = disk.open(&options()).unwrap();
    store.create_volume("a", 64 << 20, 0).unwrap();
    // 1: full, 2: it was full.
    let state = Arc::new(AtomicU64::new(0));
    let seen = state.clone();
    let volume = store
        .volume("a", move |event| {
            if let Event::Full(is_full) = event {
                seen.store(if is_full { 1 } else { 2 }, SeqCst);
            }
        })
        .unwrap();
    let mut number = 0;
    let mut fill = |after_warning: &mut u64| loop {
        number += 1;
        let is_warned = state.load(SeqCst) == 1;
        match volume.give(write(number, (number - 1) * 65536 % (64 << 20), vec![number as u8; 65536])) {
            Ok(()) => *after_warning += u64::from(is_warned),
            Err(StoreError::Full) => break number,
            Err(error) => panic!("{error:?}"),
        }
        give(&volume, [Command::Commit(version(number)), Command::Sync { upto: version(number) }]);
    };
    let mut after_warning = 0;
    let failed = fill(&mut after_warning);
    assert!(failed > 50, "{failed}");
    assert!(after_warning >= 3, "{after_warning} records still fitted after the warning");
    assert!(disk.used() <= 16 << 20);
    let other = store.create_volume("b", 4096, 0);
    other.expect("the store's own records have a reserve");
    assert_eq!(volume.read(0, 1, View::Committed).unwrap()[..], [1]);
    let clear = Change::Clear { at: 0, length: 4 << 20, may_free: true };
    let record = Record { version: version(failed), client: 1, request: failed, generation: 0, change: clear };
    give(&volume, [Command::Append(record), Command::Commit(version(failed)), Command::Sync { upto: version(failed) }]);
    store.checkpoint().unwrap();
    assert_eq!((state.load(SeqCst), store.is_full().unwrap()), (2, false));
    let again = fill(&mut 0);
    assert!(again > failed + 40, "{failed} {again}");
    store.delete_volume("a").unwrap();
    store.checkpoint().unwrap();
    assert!(!store.is_full().unwrap());
    let volume = open_volume(&store, "b");
    give(&volume, [write(1, 0, vec![7; 4096])]);
}

#[test]
fn a_disk_that_others_fill_stops_writes_before_the_stores_own_records_lack_space() {
    let disk = Disk::new(1 << 40);
    let options = Options { reserve_bytes: 512 << 10, ..options() };
    let store = disk.open(&options).unwrap();
    store.create_volume("a", 1 << 40, 0).unwrap();
    let volume = open_volume(&store, "a");
    let mut number = 0;
    let mut append = |change| {
        number += 1;
        let record = Record { version: version(number), client: 1, request: number, generation: 0, change };
        give(&volume, [Command::Append(record), Command::Commit(version(number))]);
        number
    };
    // Each block makes the database larger by a row, and frees its slot again.
    let mut fill = |rows: std::ops::Range<u64>| {
        for row in rows {
            append(Change::Write { at: row * 64 * 4096, data: vec![row as u8; 4096].into() });
            append(Change::Clear { at: row * 64 * 4096, length: 4096, may_free: true });
            if row % 100 == 99 {
                store.checkpoint().unwrap();
                if store.is_full().unwrap() {
                    return Some(row);
                }
            }
        }
        None
    };
    assert_eq!(fill(0..1000), None);
    disk.fill();
    let last = fill(1000..1_000_000).expect("the store is full before its database is");
    println!("full after {last} rows");
    // What is on its way still fits, and so does a clear of everything.
    fill(last + 1..last + 101);
    append(Change::Clear { at: 0, length: 1 << 40, may_free: true });
    let number = append(Change::Claim);
    store.checkpoint().unwrap();
    drop(volume);
    drop(store);
    let store = disk.open(&options).unwrap();
    assert!(store.is_full().unwrap());
    assert_eq!(open_volume(&store, "a").contents().unwrap().last, version(number));
}

#[test]
fn blocks_of_zeros_take_no_room_and_replace_what_was_there() {
    const BYTES: usize = 65536;
    let store = Disk::new(16 << 20).open(&options()).unwrap();
    store.create_volume("a", 64 << 20, 0).unwrap();
    let volume = open_volume(&store, "a");
    let put = |number, at, data| {
        let upto = version(number);
        give(&volume, [write(number, at, data), Command::Commit(upto), Command::Sync { upto }]);
    };
    put(1, 0, vec![7; BYTES]);
    let mut sparse = vec![0; BYTES];
    sparse[3 * 4096 + 5] = 1;
    put(2, 0, sparse.clone());
    // Four times as much as the disk holds.
    (1..1024).for_each(|piece| put(2 + piece, piece * BYTES as u64, vec![0; BYTES]));
    assert!(volume.read(0, BYTES as _, View::Committed).unwrap() == sparse);
}

#[test]
fn space_that_was_given_back_and_that_others_have_taken_is_not_counted_on() {
    let disk = Disk::new(32 << 20);
    let store = disk.open(&options()).unwrap();
    let fill = |store: &Arc<Store>, name, pieces| {
        store.create_volume(name, 64 << 20, 0).unwrap();
        let volume = open_volume(store, name);
        let fits = |number: &u64| match volume.give(write(*number, number << 16, vec![7; 65536])) {
            Ok(()) => volume.give(Command::Commit(version(*number))).is_ok(),
            Err(StoreError::Full) => false,
            Err(error) => panic!("{error:?}"),
        };
        (1..=pieces).take_while(fits).count()
    };
    assert_eq!(fill(&store, "a", 200), 200);
    let before = disk.used();
    store.delete_volume("a").unwrap();
    store.checkpoint().unwrap();
    store.look_for_room(0).unwrap();
    assert!(disk.used() < before - (10 << 20));
    disk.fill();
    assert!(fill(&store, "b", 200) < 20 && store.is_full().unwrap());
    store.flush().unwrap();
    drop(store);
    let store = disk.open(&options()).unwrap();
    assert!(fill(&store, "c", 200) < 20 && store.is_full().unwrap());
}
