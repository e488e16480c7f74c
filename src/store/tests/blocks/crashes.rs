//! Power failures at any change of the disk. The store then contains a prefix of what was done, with everything that
//! was flushed.
//!
//! `LOCKSTEP_SEED=n` repeats one run. `LOCKSTEP_SEEDS=n` sets the number of runs, from that seed on.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_kernels::random::Random;
use lockstep_store::blocks::error::StoreError;
use lockstep_store::blocks::store::Store;
use lockstep_store::chain::clients::Clients;
use lockstep_store::chain::snapshots::Snapshot;
use lockstep_store::chain::storage::{self, BLOCK_BYTES, Change, Command, Record, Storage, Uncommitted, Version, View};
use seeds::seeds;

use crate::disk::Disk;
use crate::model::{self, Seen, Volume, see};
use crate::options;

const NAMES: [&str; 3] = ["a", "b", "c"];

type Volumes = BTreeMap<&'static str, Volume>;

struct Run {
    random: Random,
    disk: Disk,
    store: Arc<Store>,
    /// The states since the last flush. A crash may leave any of them.
    history: Vec<Volumes>,
    /// Makes written numbers unique.
    written: u32,
    crashes: u64,
    full: u64,
}

fn everything(store: &Arc<Store>) -> BTreeMap<String, Seen> {
    let names = store.volumes().unwrap().into_iter().map(|(name, _)| name);
    names.map(|name| (name.clone(), see(&crate::open_volume(store, &name)))).collect()
}

fn expected(volumes: &Volumes) -> BTreeMap<String, Seen> {
    volumes.iter().map(|(name, volume)| (name.to_string(), volume.seen())).collect()
}

impl Run {
    fn new(seed: u64, space: u64) -> Self {
        let disk = Disk::new(space);
        let store = disk.open(&options()).unwrap();
        let history = vec![Volumes::new()];
        Run { random: Random::new(seed), disk, store, history, written: 0, crashes: 0, full: 0 }
    }

    fn now(&self) -> &Volumes {
        self.history.last().unwrap()
    }

    /// The size of a volume, in blocks.
    fn next_size(&mut self) -> u64 {
        let most = if self.random.one_in(3) { 250 } else { 30 };
        1 + self.random.below(most)
    }

    fn next_record(&mut self, volume: &Volume) -> Record {
        let size = volume.size() as u64 * 8;
        let from = self.random.below(size);
        let most = if self.random.one_in(4) { size - from } else { (size - from).min(24) };
        let length = (1 + self.random.below(most)) * 512;
        // Half of the requests have whole blocks.
        let (at, length) = match self.random.one_in(2) {
            true => (from / 8 * BLOCK_BYTES, length.next_multiple_of(BLOCK_BYTES).min((size - from / 8 * 8) * 512)),
            false => (from * 512, length),
        };
        let name = format!("s{}", self.random.below(4));
        let change = match self.random.below(10) {
            0 => Change::Claim,
            8 => Change::Snapshot { name, blocks: volume.size() as u64 },
            9 => Change::DeleteSnapshot { name },
            1 | 2 => Change::Clear { at, length, may_free: true },
            _ => {
                let numbers = (0..length / 512).map(|_| {
                    self.written += 1;
                    // Runs of zeros, some of which cover whole blocks.
                    if self.written % 100 < 20 { 0 } else { self.written }
                });
                Change::Write { at, data: numbers.map(model::sector).collect::<Vec<_>>().concat().into() }
            }
        };
        let last = volume.last();
        let version = Version { epoch: last.epoch.max(volume.since), number: last.number + 1 + self.random.below(2) };
        let client = self.random.below(5);
        Record { version, client, request: u64::from(self.written), generation: self.random.below(4), change }
    }

    /// Makes blocks as another node would send them.
    fn copied_blocks(&mut self, volume: &mut Volume) -> Vec<storage::Block> {
        let first = self.random.below(volume.size() as u64) as usize;
        let count = 1 + self.random.below(10) as usize;
        let mut blocks = Vec::new();
        for (number, newest) in volume.newest().into_iter().enumerate().skip(first).take(count) {
            let (version, block) = match self.random.below(3) {
                // The same version means the same content.
                0 => newest,
                1 => (Version::ZERO, model::Block::default()),
                _ => {
                    self.written += 1;
                    // No record has this epoch.
                    let epoch = 2 * self.random.below(volume.since + 2) + 1_000_001;
                    (Version { epoch, number: u64::from(self.written) }, [self.written; 8])
                }
            };
            volume.install(number, version, block);
            let data = (block != model::Block::default()).then(|| model::bytes(&block));
            blocks.push(storage::Block { number: number as u64, version, data });
        }
        blocks
    }

    /// One random operation. Returns the state after it, and whether it is stable.
    fn operate(&mut self) -> (Volumes, Result<bool, StoreError>) {
        let mut next = self.now().clone();
        let name = NAMES[self.random.below(NAMES.len() as u64) as usize];
        let Some(volume) = next.get_mut(name) else {
            let size = self.next_size();
            next.insert(name, Volume::new(size as usize));
            return (next, self.store.create_volume(name, size * BLOCK_BYTES, 0).map(|()| true));
        };
        let stored = match self.store.volume(name, |_| ()) {
            Ok(stored) => stored,
            Err(error) => return (next, Err(error)),
        };
        let result = match self.random.below(100) {
            0..50 => {
                let record = self.next_record(volume);
                volume.append(record.clone());
                stored.give(Command::Append(record)).map(|()| false)
            }
            50..65 => {
                let versions = volume.uncommitted();
                let upto = versions.get(self.random.below(versions.len() as u64 + 1) as usize);
                let upto = upto.copied().unwrap_or(volume.last());
                volume.commit(upto);
                stored.give(Command::Commit(upto)).map(|()| false)
            }
            65..80 => stored.give(Command::Sync { upto: volume.last() }).map(|()| true),
            80..83 => {
                let uncommitted = if self.random.one_in(2) { Uncommitted::Commit } else { Uncommitted::Forget };
                match uncommitted {
                    Uncommitted::Commit => volume.commit(volume.last()),
                    Uncommitted::Forget => volume.forget(),
                }
                volume.since += 1;
                stored.give(Command::Enter { since: volume.since, uncommitted }).map(|()| true)
            }
            83..85 => {
                let last = Version { epoch: volume.since, number: self.random.below(100) };
                let clients = Clients::default();
                volume.begin(last, clients.clone());
                let began =
                    stored.snapshots().and_then(|snapshots| stored.give(Command::Begin { last, clients, snapshots }));
                began.map(|()| false)
            }
            85..90 => {
                let blocks = self.copied_blocks(volume);
                stored.give(Command::Install(blocks)).map(|()| false)
            }
            90..93 => {
                // As after the copy of a snapshot.
                let name = format!("s{}", self.random.below(4));
                volume.keep(name.clone(), volume.size());
                self.written += 1;
                let version = Version { epoch: 1_000_000_000, number: u64::from(self.written) };
                let snapshot = Snapshot { version, blocks: volume.size() as u64 };
                stored.give(Command::Keep { name, snapshot }).map(|()| false)
            }
            93..95 => {
                let size = self.next_size() as usize;
                if size < volume.size() && !volume.uncommitted().is_empty() {
                    assert!(stored.resize(size as u64 * BLOCK_BYTES).is_err());
                    return (next, Ok(false));
                }
                volume.resize(size);
                stored.resize(size as u64 * BLOCK_BYTES).map(|()| true)
            }
            95 => {
                next.remove(name);
                self.store.delete_volume(name).map(|()| true)
            }
            96 => self.store.checkpoint().and_then(|()| self.store.look_for_room(0)).map(|()| true),
            _ => {
                let size = (volume.size() as u64 * BLOCK_BYTES) as u32;
                let read = stored.read(0, size, View::Newest);
                let expected: Vec<Bytes> = volume.newest().iter().map(|(_, block)| model::bytes(block)).collect();
                read.map(|read| {
                    assert!(read == expected.concat(), "a read before a crash");
                    false
                })
            }
        };
        (next, result)
    }

    fn restart(&mut self) {
        self.crashes += 1;
        loop {
            self.disk.restart(&mut self.random);
            // The power may fail again while the store starts.
            if self.random.one_in(3) {
                self.disk.fail_after(1 + self.random.below(30));
            }
            match self.disk.open(&options()) {
                Ok(store) => {
                    self.store = store;
                    break;
                }
                Err(error) => assert!(self.disk.has_failed(), "a store that cannot be opened: {error:?}"),
            }
        }
        self.disk.fail_after(u64::MAX);
        let found = everything(&self.store);
        let state = self.history.iter().rposition(|volumes| expected(volumes) == found);
        let Some(state) = state else {
            panic!("no state since the last flush is what was found: {:#?}", self.store.volumes());
        };
        let mut state = self.history.swap_remove(state);
        // Two states can look the same although in one of them a record without effect is committed. So commit all.
        for (name, volume) in &mut state {
            volume.since += 1;
            volume.commit(volume.last());
            let command = Command::Enter { since: volume.since, uncommitted: Uncommitted::Commit };
            self.store.volume(name, |_| ()).unwrap().give(command).unwrap();
        }
        self.history = vec![state];
    }

    fn go_on(&mut self, operations: u64) {
        for _ in 0..operations {
            let (next, result) = self.operate();
            match result {
                Ok(is_stable) => {
                    if is_stable {
                        self.history.clear();
                    }
                    self.history.push(next);
                }
                Err(_) if self.disk.has_failed() => {
                    self.history.push(next);
                    self.restart();
                }
                Err(StoreError::Full) => self.full += 1,
                Err(error) => panic!("an error without a reason: {error:?}"),
            }
        }
        // The power may have failed in the checkpoint that the last operation began after its flush.
        if self.disk.has_failed() {
            self.restart();
        }
        let (found, expected) = (everything(&self.store), expected(self.now()));
        for (name, seen) in &expected {
            assert!(found.get(name) == Some(seen), "volume {name} without a crash: {found:?}\nexpected: {expected:?}");
        }
        assert_eq!(found.len(), expected.len());
    }
}

#[test]
fn a_crash_at_any_change_leaves_a_prefix_with_everything_that_was_flushed() {
    let seeds = seeds!(24);
    let (mut crashes, mut full) = (0, 0);
    for seed in seeds {
        println!("seed {seed}");
        // In every fourth run the disk is too small for what is written.
        let mut run = Run::new(seed, if seed % 4 == 3 { 7 << 20 } else { 1 << 40 });
        for _ in 0..30 {
            let most = if run.random.one_in(2) { 20 } else { 100 };
            let changes = 1 + run.random.below(most);
            run.disk.fail_after(changes);
            run.go_on(30);
            run.disk.fail_after(u64::MAX);
        }
        (crashes, full) = (crashes + run.crashes, full + run.full);
    }
    println!("{} runs, {crashes} power failures, {full} writes refused by a full disk", seeds.count());
}
