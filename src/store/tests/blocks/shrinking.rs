//! The file system gets the space of deleted and discarded data back, and the store takes it again before it writes
//! there.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use lockstep_store::blocks::store::Store;
use lockstep_store::chain::storage::{Change, Command, Storage, View};

use crate::copies::copy;
use crate::{commit, give, open_volume, options, version, write};

const MIB: u64 = 1 << 20;

/// Makes a volume whose MiBs each have their own content.
fn fill(store: &Arc<Store>, name: &str, mibs: u64) {
    store.create_volume(name, mibs * MIB, 0).unwrap();
    let volume = open_volume(store, name);
    for number in 1..=mibs {
        let data = vec![name.as_bytes()[0] + number as u8; MIB as usize];
        give(&volume, [write(number, (number - 1) * MIB, data), Command::Commit(version(number))]);
    }
    store.checkpoint().unwrap();
}

fn check(store: &Arc<Store>, name: &str, mibs: u64) {
    let volume = open_volume(store, name);
    for number in 1..=mibs {
        let data = volume.read((number - 1) * MIB, MIB as u32, View::Committed).unwrap();
        assert!(data == vec![name.as_bytes()[0] + number as u8; MIB as usize], "MiB {number} of {name}");
    }
}

/// The MiBs that the file of blocks takes, and its length.
fn size(directory: &Path) -> (u64, u64) {
    let file = directory.join("blocks").metadata().unwrap();
    (file.blocks() * 512 / MIB, file.len())
}

#[test]
fn a_deleted_volume_gives_its_space_back() {
    for restarts_first in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let open = || Store::open(directory.path(), options()).unwrap();
        let mut store = open();
        [("a", 2), ("b", 24), ("c", 2)].into_iter().for_each(|(name, mibs)| fill(&store, name, mibs));
        let (_, length) = size(directory.path());
        store.delete_volume("b").unwrap();
        store.checkpoint().unwrap();
        if restarts_first {
            drop(store);
            store = open();
        }
        store.look_for_room(0).unwrap();
        assert!(matches!(size(directory.path()), (4..=6, _)), "{:?}", size(directory.path()));

        drop(store);
        let store = open();
        store.look_for_room(0).unwrap();
        assert!(matches!(size(directory.path()), (4..=6, _)), "a start takes nothing back");
        fill(&store, "d", 20);
        assert_eq!(size(directory.path()).1, length, "the holes are used first");
        [("a", 2), ("c", 2), ("d", 20)].into_iter().for_each(|(name, mibs)| check(&store, name, mibs));
    }
}

#[test]
fn discarded_blocks_give_their_space_back_also_on_a_node_that_was_away() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let stores = directories.each_ref().map(|directory| Store::open(directory.path(), options()).unwrap());
    fill(&stores[0], "a", 24);
    stores[1].create_volume("a", 24 * MIB, 0).unwrap();
    let [present, away] = stores.each_ref().map(|store| open_volume(store, "a"));
    assert_eq!(copy(&present, &away), 28, "a round trip for each MiB, once the window is open");
    check(&stores[1], "a", 24);

    commit(&present, 25, Change::Clear { at: 2 * MIB, length: 22 * MIB, may_free: true });
    assert_eq!(copy(&present, &away), 24);
    for (store, directory) in stores.iter().zip(&directories) {
        store.checkpoint().unwrap();
        store.look_for_room(0).unwrap();
        assert!(matches!(size(directory.path()), (2..=4, _)), "{:?}", size(directory.path()));
        check(store, "a", 2);
    }
}
