//! Many threads use one store: readers never see half a write, although slots get new content all the time.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc;
use std::thread;

use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{Command, Event, Storage, View};

use crate::{give, open_volume, options, version, write};

#[test]
fn readers_see_whole_blocks_while_slots_get_new_content() {
    let directory = tempfile::tempdir().unwrap();
    // Little space, so that slots are used again soon.
    let options = Options { threads: true, max_bytes: 4 << 20, ..options() };
    let store = Store::open(directory.path(), options.clone()).unwrap();
    let ends = AtomicBool::new(false);
    thread::scope(|scope| {
        let writers: Vec<_> = ["a", "b"]
            .map(|name| {
                store.create_volume(name, 16 * 4096, 0).unwrap();
                let (events, inbox) = mpsc::channel();
                let volume = store.volume(name, move |event| events.send(event).unwrap_or_default()).unwrap();
                scope.spawn(move || {
                    for number in 1..=1500 {
                        let upto = version(number);
                        let block = number % 16;
                        let data = vec![number as u8; 4096];
                        give(
                            &volume,
                            [write(number, block * 4096, data), Command::Commit(upto), Command::Sync { upto }],
                        );
                        while inbox.recv().unwrap() != (Event::Synced { upto }) {}
                    }
                })
            })
            .into();
        for name in ["a", "b", "a"] {
            let (volume, ends) = (open_volume(&store, name), &ends);
            scope.spawn(move || {
                while !ends.load(SeqCst) {
                    let data = volume.read(0, 16 * 4096, View::Committed).unwrap();
                    assert!(data.chunks(4096).all(|block| block == [block[0]; 4096]));
                }
            });
        }
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        ends.store(true, SeqCst);
    });
    store.checkpoint().unwrap();
    for (name, _) in store.volumes().unwrap() {
        let data = open_volume(&store, &name).read(0, 16 * 4096, View::Committed).unwrap();
        let last =
            (1485..=1500u64).map(|number| (number % 16, number as u8)).collect::<std::collections::BTreeMap<_, _>>();
        assert!(data.chunks(4096).zip(last.values()).all(|(block, number)| block == [*number; 4096]));
    }
}
