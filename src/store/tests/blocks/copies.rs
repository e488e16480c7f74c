//! Tests that the steps of a copy follow the data of a volume, and not its size.

use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::chain::message::Message;
use lockstep_store::chain::pieces;
use lockstep_store::chain::storage::{BLOCK_BYTES, Command, Storage, View};
use lockstep_store::chain::window::Window;

use super::disk::Disk;
use super::{give, open_volume, options, version, write};

/// Copies a volume as its nodes do, and returns the number of steps.
pub fn copy(from: &StoredVolume, to: &StoredVolume) -> u64 {
    let (size, mut next, mut steps) = (to.size().unwrap() / BLOCK_BYTES, 0, 0);
    let mut window = Window::default();
    while next < size {
        let versions = to.versions(next..size.min(next + 256)).unwrap();
        let fetch = pieces::fetch(None, next, versions, |first| to.unwritten(first, View::Newest));
        let Ok(Message::Fetch { snapshot, first, versions }) = fetch else { panic!("{fetch:?}") };
        let differing = |first, versions: &[_]| from.differing(first, versions, View::Newest);
        let count = versions.len() as u64;
        // Each round trip takes a millisecond.
        let window = window.on_fetch(steps * 1_000_000, first..first + count);
        let unwritten = |first| from.unwritten(first, View::Newest);
        let piece = pieces::piece(window, snapshot, first, versions, differing, unwritten);
        let Ok(Message::Piece { count, blocks, .. }) = piece else { panic!("{piece:?}") };
        assert!(blocks.iter().filter(|block| block.data.is_some()).count() <= window);
        give(to, [Command::Install(blocks)]);
        (next, steps) = (next + count, steps + 1);
    }
    assert_eq!(next, size);
    steps
}

#[test]
fn a_copy_skips_what_neither_side_has_written() {
    const BLOCKS: u64 = 1 << 18;
    let disk = Disk::new(1 << 40);
    let store = disk.open(&options()).unwrap();
    let [source, returning, new] = ["source", "returning", "new"].map(|name| {
        store.create_volume(name, BLOCKS * BLOCK_BYTES, 0).unwrap();
        open_volume(&store, name)
    });
    let block = |number, block: u64| write(number, block * BLOCK_BYTES, vec![number as u8; 4096]);
    // The first is in the database, the next two are in memory, and the last two are not committed.
    let written = [100_000, 255, 5_000, 70_001, BLOCKS - 1];
    give(&source, [block(1, written[0]), Command::Commit(version(1))]);
    store.checkpoint().unwrap();
    give(&source, (2..).zip(&written[1..]).map(|(number, at)| block(number, *at)));
    give(&source, [Command::Commit(version(3))]);
    // Only the returning node has this one, from a history that was abandoned.
    let abandoned = 200_000;
    give(&returning, [block(9, abandoned), Command::Commit(version(9))]);

    assert_eq!(copy(&source, &returning), 7);
    assert_eq!(copy(&source, &new), 6);
    for at in written.into_iter().chain([abandoned]) {
        let state = |volume: &StoredVolume| {
            (volume.versions(at..at + 1).unwrap(), volume.read(at * BLOCK_BYTES, 4096, View::Newest).unwrap())
        };
        assert!(state(&returning) == state(&source) && state(&new) == state(&source), "block {at}");
    }
}
