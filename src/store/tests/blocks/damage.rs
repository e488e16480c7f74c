//! A flipped bit or an unreadable sector is found by every read and by a scrub, named, and repaired with the content
//! that another node has.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::blocks::error::StoreError;
use lockstep_store::blocks::repair::{DamagedBlock, Place};
use lockstep_store::blocks::store::Store;
use lockstep_store::chain::snapshots::Snapshot;
use lockstep_store::chain::storage::{Change, Command, Record, Storage, Uncommitted, View};

use crate::disk::Disk;
use crate::{give, open_volume, options, version, write};

/// Something that finds damage, and its name.
type Finder<'a> = (&'a str, &'a dyn Fn() -> Result<(), StoreError>);

/// A node with ten blocks in a snapshot, and a newer, uncommitted block.
fn node() -> (Disk, Arc<Store>, StoredVolume) {
    let disk = Disk::new(1 << 40);
    let store = disk.open(&options()).unwrap();
    store.create_volume("a", 1 << 20, 0).unwrap();
    let volume = open_volume(&store, "a");
    give(&volume, [write(1, 8192, content()), Command::Commit(version(1))]);
    let snapshot = Snapshot { version: version(1), blocks: 256 };
    give(&volume, [Command::Keep { name: "before".into(), snapshot }, write(2, 0, vec![99; 4096])]);
    (disk, store, volume)
}

fn content() -> Vec<u8> {
    (0..10).flat_map(|block| vec![block + 1; 4096]).collect()
}

/// The number of blocks, of repaired ones, and the damaged ones.
fn scrub(store: &Store) -> (u64, u64, Vec<DamagedBlock>) {
    let (mut place, mut result) = (Some(Place::default()), (0, 0, Vec::new()));
    while let Some(from) = place {
        let step = store.scrub(from, 1).unwrap();
        place = step.next;
        result = (result.0 + step.blocks, result.1 + step.repaired, [result.2, step.damaged].concat());
    }
    result
}

#[test]
fn damage_is_named_and_repaired_by_whatever_finds_it_first() {
    let (disk, store, volume) = node();
    let (_, other, _) = node();
    let (is_reachable, was_asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (reachable, asked) = (is_reachable.clone(), was_asked.clone());
    store.repair_from(move |damaged| {
        asked.store(true, SeqCst);
        reachable.load(SeqCst).then(|| other.read_version(damaged).unwrap()).flatten()
    });
    for (bit, is_readable) in [(512, true), (777, true), (32767, true), (4096, false)] {
        assert_eq!(scrub(&store), (11, 0, vec![]));
        let damaged = DamagedBlock { volume: "a".into(), block: 5, version: version(1) };
        let finders: [Finder<'_>; 5] = [
            ("a read", &|| volume.read(0, 1 << 20, View::Committed).map(drop)),
            ("a read of a snapshot", &|| volume.read(5 * 4096, 1, View::Snapshot(version(1))).map(drop)),
            ("a copy to another node", &|| volume.differing(0, &[version(0); 20], View::Newest).map(drop)),
            ("a write to a part of the block", &|| {
                let change = Change::Write { at: 5 * 4096 + 7, data: vec![0; 9].into() };
                let number = volume.contents()?.last.number + 1;
                let record = Record { version: version(number), client: 1, request: number, generation: 0, change };
                volume.give(Command::Append(record))?;
                // The next round begins as this one.
                volume.give(Command::Enter { since: 1, uncommitted: Uncommitted::Forget })?;
                volume.give(write(2, 0, vec![99; 4096]))
            }),
            ("a scrub", &|| match scrub(&store) {
                (11, 1, none) if none.is_empty() => Ok(()),
                (11, 0, mut found) => Err(StoreError::Corrupt(found.pop().unwrap())),
                other => panic!("{other:?}"),
            }),
        ];
        for (name, find) in finders {
            disk.damage(&[4; 64], bit, is_readable);
            is_reachable.store(false, SeqCst);
            for _ in 0..2 {
                let error = find().expect_err(name);
                assert!(matches!(&error, StoreError::Corrupt(found) if *found == damaged), "{name}: {error}");
            }
            assert_eq!(store.read_version(&damaged).unwrap(), None, "others do not get it");
            assert_eq!(volume.read(6 * 4096, 4096, View::Newest).unwrap()[..], [5; 4096], "others can be read");
            is_reachable.store(true, SeqCst);
            find().expect(name);
            was_asked.store(false, SeqCst);
            assert_eq!(volume.read(8192, 40960, View::Committed).unwrap(), content());
            assert_eq!(volume.read(8192, 40960, View::Snapshot(version(1))).unwrap(), content());
            assert!(!was_asked.load(SeqCst), "it is good on the disk again");
        }
    }
    disk.damage(&[99; 64], 5000, true);
    assert_eq!(volume.read(0, 4096, View::Newest).unwrap()[..], [99; 4096], "a block that is not committed");
}

#[test]
fn a_wrong_copy_repairs_nothing() {
    let (disk, store, volume) = node();
    store.repair_from(|_| Some(vec![3; 4096].into()));
    disk.damage(&[4; 64], 1000, true);
    assert!(matches!(volume.read(0, 1 << 20, View::Committed), Err(StoreError::Corrupt(_))));
}

#[test]
fn another_node_gets_exactly_the_blocks_that_differ() {
    let disk = Disk::new(1 << 40);
    let store = disk.open(&options()).unwrap();
    for name in ["a", "b"] {
        store.create_volume(name, 1 << 20, 0).unwrap();
    }
    let (ours, theirs) = (open_volume(&store, "a"), open_volume(&store, "b"));
    let same = [write(1, 0, vec![1; 40960]), Command::Commit(version(1))];
    give(&ours, same.clone());
    give(&theirs, same);
    let change = Change::Clear { at: 4096, length: 8192, may_free: true };
    let record = Record { version: version(3), client: 1, request: 3, generation: 0, change };
    give(&ours, [write(2, 20000, vec![2; 10]), Command::Append(record)]);
    let blocks = ours.differing(0, &theirs.versions(0..256).unwrap(), View::Newest).unwrap();
    assert_eq!(
        blocks.iter().map(|block| (block.number, block.data.is_some())).collect::<Vec<_>>(),
        [(1, false), (2, false), (4, true)]
    );
    give(&theirs, [Command::Install(blocks)]);
    assert_eq!(theirs.versions(0..256).unwrap(), ours.versions(0..256).unwrap());
    assert_eq!(theirs.read(0, 1 << 20, View::Committed).unwrap(), ours.read(0, 1 << 20, View::Newest).unwrap());
}
