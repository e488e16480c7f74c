//! Tests that no work of a store grows faster than its data: counts each at one size, and at ten times that.
//!
//! `LOCKSTEP_GIB=n` sets the larger size. Every block has an entry, so the map is that of so much data. But 63 blocks
//! of each 64 are zeros, which take no slot: 30 GiB need about 2 GB in `TMPDIR`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use bytes::Bytes;
use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::blocks::medium::{DiskFile, Medium};
use lockstep_store::blocks::repair::Place;
use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{BLOCK_BYTES, Block, Change, Command, Storage, View};
use redb::StorageBackend;
use tempfile::TempDir;

use crate::copies::copy;
use crate::{commit, give, open_volume, options, version};

const ROW: u64 = 64;
const ROW_BYTES: u64 = ROW * BLOCK_BYTES;
const COUNTS: [&str; 4] = ["bytes read", "bytes written", "bytes allocated or punched", "steps"];

/// A file that neither flushes nor allocates, but counts the bytes whose space it is asked to change.
#[derive(Debug)]
struct CountingFile(DiskFile, Arc<AtomicU64>);

impl StorageBackend for CountingFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}

impl Medium for CountingFile {
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.allocate_range(0, length)
    }

    fn allocate_range(&self, _at: u64, length: u64) -> io::Result<()> {
        self.1.fetch_add(length, SeqCst);
        Ok(())
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.1.fetch_add(length, SeqCst);
        self.0.punch(at, length)
    }

    fn forget(&self, _at: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Even the smaller map is several times as large as the cache.
fn settings() -> Options {
    Options { max_bytes: u64::MAX, cache_bytes: 256 << 10, journal_bytes: 1 << 20, ..options() }
}

/// How a work may grow with the data.
#[derive(Clone, Copy)]
enum Growth {
    Constant,
    Linear,
}

#[derive(Default)]
struct Meter {
    allocated: Arc<AtomicU64>,
    costs: Vec<(&'static str, Growth, [u64; 4])>,
}

impl Meter {
    fn open(&self, directory: &TempDir) -> Arc<Store> {
        let file = |name, count| Arc::new(CountingFile(DiskFile::open(&directory.path().join(name)).unwrap(), count));
        Store::open_on(file("blocks", self.allocated.clone()), file("index.redb", Arc::default()), settings()).unwrap()
    }

    fn create(&self, rows: u64) -> (TempDir, Arc<Store>, StoredVolume) {
        let directory = tempfile::tempdir().unwrap();
        let store = self.open(&directory);
        store.create_volume("a", rows * ROW_BYTES, 0).unwrap();
        let volume = open_volume(&store, "a");
        (directory, store, volume)
    }

    /// The stores have no threads, so Linux counts all their I/O for this one.
    fn counts(&self) -> [u64; 3] {
        let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap();
        [field("rchar: "), field("wchar: "), self.allocated.load(SeqCst)]
    }

    /// `work` returns the number of its steps.
    fn measure(&mut self, name: &'static str, growth: Growth, work: impl FnOnce() -> u64) {
        let (before, steps, after) = (self.counts(), work(), self.counts());
        self.costs.push((name, growth, [after[0] - before[0], after[1] - before[1], after[2] - before[2], steps]));
    }
}

/// Makes checkpoints until `rows` rows must have been cleaned, and gives the space back. Returns their number.
fn settle(store: &Arc<Store>, rows: u64) -> u64 {
    let checkpoints = 1 + rows / (16 << 10);
    for _ in 0..checkpoints {
        store.checkpoint().unwrap();
        store.look_for_room(0).unwrap();
    }
    checkpoints
}

/// The blocks that a scrub finds, and its steps, which are as long as a node's.
fn scrub(store: &Store) -> (u64, u64) {
    let (mut place, mut blocks, mut steps) = (Some(Place::default()), 0, 0);
    while let Some(from) = place {
        let step = store.scrub(from, 16).unwrap();
        assert_eq!(step.damaged, []);
        (place, blocks, steps) = (step.next, blocks + step.blocks, steps + 1);
    }
    (blocks, steps)
}

/// The life of a volume.
fn costs(rows: u64) -> Vec<(&'static str, Growth, [u64; 4])> {
    let (mut meter, data) = (Meter::default(), Bytes::from(vec![7; BLOCK_BYTES as usize]));
    let (directory, store, volume) = meter.create(rows);
    meter.measure("fill", Growth::Linear, || {
        let block = |number| Block { number, version: version(1), data: (number % ROW == 0).then(|| data.clone()) };
        give(&volume, (0..rows).map(|row| Command::Install((row * ROW..(row + 1) * ROW).map(block).collect())));
        settle(&store, 0)
    });
    drop((volume, store));
    meter.measure("open", Growth::Linear, || {
        Store::open(directory.path(), settings()).unwrap();
        1
    });
    let store = meter.open(&directory);
    let volume = open_volume(&store, "a");
    meter.measure("scrub", Growth::Linear, || {
        let (blocks, steps) = scrub(&store);
        assert_eq!(blocks, rows);
        steps
    });
    {
        let (_directory, other, target) = meter.create(rows);
        for name in ["resync of a new node", "resync of a current node"] {
            meter.measure(name, Growth::Linear, || copy(&volume, &target) + settle(&other, 0));
        }
        assert_eq!(target.read((rows - 1) * ROW_BYTES, BLOCK_BYTES as u32, View::Newest).unwrap(), data);
    }
    let changes = [
        ("write", Growth::Constant, Change::Write { at: 0, data }, 0),
        ("snapshot", Growth::Constant, Change::Snapshot { name: "s".into(), blocks: rows * ROW }, 0),
        ("discard", Growth::Linear, Change::Clear { at: 0, length: rows / 2 * ROW_BYTES, may_free: true }, 0),
        ("snapshot's deletion and compaction", Growth::Linear, Change::DeleteSnapshot { name: "s".into() }, 2 * rows),
    ];
    for (number, (name, growth, change, cleaned_rows)) in (2..).zip(changes) {
        meter.measure(name, growth, || {
            commit(&volume, number, change);
            settle(&store, cleaned_rows)
        });
    }
    assert_eq!(scrub(&store).0, rows - rows / 2);
    meter.measure("volume's deletion and compaction", Growth::Linear, || {
        store.delete_volume("a").unwrap();
        settle(&store, rows)
    });
    meter.costs
}

#[test]
fn no_work_grows_faster_than_the_data() {
    let gib: u64 = std::env::var("LOCKSTEP_GIB").map_or(1, |text| text.parse().expect("LOCKSTEP_GIB is a number"));
    assert!(gib > 0, "LOCKSTEP_GIB is at least 1");
    let (rows, mut excesses) = ((gib << 30) / ROW_BYTES, Vec::new());
    for ((name, growth, small), (_, _, large)) in costs(rows / 10).into_iter().zip(costs(rows)) {
        // The larger B-tree is deeper, and less of it is cached.
        let factor = match growth {
            Growth::Constant => 3,
            Growth::Linear => 20,
        };
        for (what, (small, large)) in COUNTS.into_iter().zip(small.into_iter().zip(large)) {
            let line = format!("{name}: {small} and {large} {what}");
            println!("{line}");
            // Whether the cache has a page, or the file must grow just now, is chance.
            let slack = if what == "steps" { 0 } else { 1 << 20 };
            excesses.extend((large > factor * small + slack).then_some(line));
        }
    }
    assert!(excesses.is_empty(), "at a tenth of {gib} GiB, and at {gib} GiB: {excesses:#?}");
}
