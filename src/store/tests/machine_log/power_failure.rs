//! Tests a node's files with power failures at random moments: what was stable is there, and what was cut off or
//! removed does not return.
//!
//! A disk may have written any part of what was not flushed, and in any order. A removed file may be there again.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lockstep_kernels::random::{Random, mix};
use lockstep_store::machine_log::files::LogFiles;
use lockstep_store::machine_log::history::Generations;
use lockstep_store::machine_log::message::Extent;
use lockstep_store::machine_log::node::{NodeState, Record};
use lockstep_store::machine_log::{Batch, Token};
use seeds::seeds;

const SEGMENT: u64 = 2000;
const HEADER: u64 = 40;

/// A log, and what is known about its files.
struct Node {
    directory: PathBuf,
    files: LogFiles,
    state: NodeState,
    batches: Vec<Batch>,
    /// Entries below this number are stable.
    stable: u64,
    /// Bytes of the last segment's records, and those of them that are stable. Zeros may follow them in the file.
    bytes: u64,
    stable_bytes: u64,
    /// Failures that have torn records which were written over zeros.
    torn: u64,
    /// A record of another log. What a guest reads or receives is in its log, and may be such a file.
    foreign: Vec<u8>,
    /// Files that were removed, and may return.
    removed: BTreeMap<PathBuf, Vec<u8>>,
}

fn segments(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    paths.filter(is_segment).map(|path| (path.clone(), fs::read(&path).unwrap())).collect()
}

impl Node {
    fn new(directory: &Path, foreign: Vec<u8>) -> Node {
        let files = LogFiles::open(directory, SEGMENT).unwrap();
        let mut node = Node {
            directory: directory.to_owned(),
            state: files.state().clone(),
            files,
            batches: vec![],
            stable: 0,
            bytes: 0,
            stable_bytes: 0,
            torn: 0,
            foreign,
            removed: BTreeMap::new(),
        };
        node.change(1, 0, 0);
        node
    }

    fn last_segment(&self) -> (PathBuf, Vec<u8>) {
        segments(&self.directory).pop_last().unwrap()
    }

    /// A segment has begun. Everything before it is stable, and so is its state.
    fn note_new_segment(&mut self) {
        let state = u32::from_le_bytes(self.last_segment().1[8..12].try_into().unwrap());
        self.bytes = HEADER + u64::from(state);
        self.note_stable();
    }

    fn note_stable(&mut self) {
        (self.stable, self.stable_bytes) = (self.state.log.end, self.bytes);
    }

    fn append(&mut self, random: &mut Random) {
        let (first, count) = (self.state.log.end, random.range(1, 5) as u32);
        let mut bytes: Vec<u8> = (0..random.range(0, 300)).map(|_| random.next_u64() as u8).collect();
        if random.one_in(8) {
            bytes.extend(&self.foreign);
        }
        let batch = Batch { first, count, bytes: bytes.into() };
        let before = self.last_segment().0;
        self.files.write(&Record::Entries(batch.clone())).unwrap();
        if self.last_segment().0 != before {
            self.note_new_segment();
        }
        self.bytes += HEADER + batch.bytes.len() as u64;
        self.state.log.end = batch.end();
        self.batches.push(batch);
    }

    fn flush(&mut self) {
        self.files.flush().unwrap();
        self.note_stable();
    }

    /// A new beginning of the log, or of a generation that cuts it off.
    fn change(&mut self, generation: u64, start: u64, end: u64) {
        let history = Generations::default().continued(0, 0, 1).continued(start, end, generation);
        let log = Extent { start, end, history };
        self.state = NodeState { fence: Token { epoch: generation, generation }, generation, log };
        self.batches.retain(|batch| batch.end() <= end);
        self.removed = segments(&self.directory);
        self.files.write(&Record::State(self.state.clone())).unwrap();
        let left = segments(&self.directory);
        self.removed.retain(|path, _| !left.contains_key(path));
        self.note_new_segment();
    }

    fn fail(&mut self, random: &mut Random) {
        let (path, mut bytes) = self.last_segment();
        let (written, has_zeros) = (bytes.clone(), bytes.len() as u64 > self.bytes);
        for _ in 0..if self.bytes > self.stable_bytes { random.range(0, 4) } else { 0 } {
            // This part was never written.
            let from = random.range(self.stable_bytes, self.bytes);
            bytes[from as usize..=random.range(from, self.bytes) as usize].fill(0);
        }
        if random.one_in(3) {
            bytes.truncate(random.range(self.stable_bytes, bytes.len() as u64 + 1) as usize);
        }
        self.torn += u64::from(has_zeros && bytes.len() == written.len() && bytes != written);
        fs::write(&path, bytes).unwrap();
        for (path, bytes) in std::mem::take(&mut self.removed) {
            if random.one_in(2) {
                fs::write(path, bytes).unwrap();
            }
        }
        if random.one_in(3) {
            fs::write(self.directory.join("9999999999999999.new"), b"half a segm").unwrap();
        }
        self.files = LogFiles::open(&self.directory, SEGMENT).unwrap();
        let end = self.files.state().log.end;
        assert!((self.stable..=self.state.log.end).contains(&end), "{end} is not in {}..", self.stable);
        self.state.log.end = end;
        self.batches.retain(|batch| batch.end() <= end);
        // Opening a log removes what follows its records.
        self.bytes = self.last_segment().1.len() as u64;
        self.note_stable();
    }

    fn check(&mut self) {
        assert_eq!(*self.files.state(), self.state);
        let Extent { start, end, .. } = self.state.log;
        let expected: Vec<_> = self.batches.iter().filter(|batch| batch.end() > start).cloned().collect();
        assert_eq!(self.files.read(start, end, usize::MAX).unwrap(), expected);
    }
}

/// The last record of a log that is longer than any segment here.
fn foreign_record(directory: &Path) -> Vec<u8> {
    let mut files = LogFiles::open(directory, 1 << 20).unwrap();
    for (first, bytes) in [(0, 2 * SEGMENT as usize), (1, 0)] {
        files.write(&Record::Entries(Batch { first, count: 1, bytes: vec![1; bytes].into() })).unwrap();
        files.flush().unwrap();
    }
    drop(LogFiles::open(directory, 1 << 20).unwrap());
    let (_, mut bytes) = segments(directory).pop_last().unwrap();
    bytes.split_off(bytes.len() - HEADER as usize)
}

#[test]
fn nothing_stable_is_lost_and_nothing_removed_returns() {
    // The failures are simulated, so the files may as well be in memory.
    let memory = Path::new("/dev/shm");
    let base = if memory.exists() { memory.to_owned() } else { std::env::temp_dir() };
    let (foreign, mut torn) = (foreign_record(tempfile::tempdir_in(&base).unwrap().path()), 0);
    let seeds = seeds!(150);
    for seed in seeds {
        println!("seed {seed}");
        let (directory, mut random) = (tempfile::tempdir_in(&base).unwrap(), Random::new(mix(seed)));
        let mut node = Node::new(&directory.path().join("log"), foreign.clone());
        for generation in 2..60 {
            match random.range(0, 16) {
                0..=7 => node.append(&mut random),
                8..=10 => node.flush(),
                11 => {
                    // At the end of a batch, since nobody divides one.
                    let start = node.state.log.start;
                    let ends = node.batches.iter().map(Batch::end).filter(|end| *end >= start);
                    let ends: Vec<u64> = ends.chain([node.state.log.end]).collect();
                    node.change(generation, start, ends[random.range(0, ends.len() as u64) as usize]);
                }
                12 => {
                    let Extent { start, end, .. } = node.state.log;
                    node.change(generation, random.range(start, end + 1), end);
                }
                _ => {
                    node.fail(&mut random);
                    node.check();
                }
            }
        }
        node.check();
        if seeds.is_fixed(seed) {
            torn += node.torn;
        }
    }
    assert!(torn > 150 || !seeds.has_statistics(), "only {torn} failures have torn a record");
}
