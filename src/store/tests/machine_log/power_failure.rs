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

const SEGMENT: u64 = 2000;

/// A log, and what is known about its files.
struct Node {
    directory: PathBuf,
    files: LogFiles,
    state: NodeState,
    batches: Vec<Batch>,
    /// Entries below this number are stable.
    stable: u64,
    /// Bytes of the last segment that are stable.
    stable_bytes: u64,
    /// Files that were removed, and may return.
    removed: BTreeMap<PathBuf, Vec<u8>>,
}

fn segments(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    paths.filter(is_segment).map(|path| (path.clone(), fs::read(&path).unwrap())).collect()
}

impl Node {
    fn new(directory: &Path) -> Node {
        let files = LogFiles::open(directory, SEGMENT).unwrap();
        let mut node = Node {
            directory: directory.to_owned(),
            state: files.state().clone(),
            files,
            batches: vec![],
            stable: 0,
            stable_bytes: 0,
            removed: BTreeMap::new(),
        };
        node.change(1, 0, 0);
        node
    }

    fn last_segment(&self) -> (PathBuf, u64) {
        let (path, bytes) = segments(&self.directory).pop_last().unwrap();
        (path, bytes.len() as u64)
    }

    fn append(&mut self, random: &mut Random) {
        let (first, count) = (self.state.log.end, random.range(1, 5) as u32);
        let bytes: Vec<u8> = (0..random.range(0, 300)).map(|_| random.next_u64() as u8).collect();
        let batch = Batch { first, count, bytes: bytes.into() };
        let before = self.last_segment().0;
        self.files.write(&Record::Entries(batch.clone())).unwrap();
        let (segment, length) = self.last_segment();
        if segment != before {
            // Everything before the new segment is stable, and so is its state.
            (self.stable, self.stable_bytes) = (first, length - 40 - batch.bytes.len() as u64);
        }
        self.state.log.end = batch.end();
        self.batches.push(batch);
    }

    fn flush(&mut self) {
        self.files.flush().unwrap();
        (self.stable, self.stable_bytes) = (self.state.log.end, self.last_segment().1);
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
        (self.stable, self.stable_bytes) = (end, self.last_segment().1);
    }

    fn fail(&mut self, random: &mut Random) {
        let (path, length) = self.last_segment();
        let mut bytes = fs::read(&path).unwrap();
        bytes.truncate(random.range(self.stable_bytes, length + 1) as usize);
        let unstable = &mut bytes[self.stable_bytes as usize..];
        if !unstable.is_empty() && random.one_in(2) {
            // This part was never written.
            let from = random.range(0, unstable.len() as u64) as usize;
            let to = random.range(from as u64, unstable.len() as u64) as usize + 1;
            unstable[from..to].fill(0);
        }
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
        (self.stable, self.stable_bytes) = (end, self.last_segment().1);
    }

    fn check(&mut self) {
        assert_eq!(*self.files.state(), self.state);
        let Extent { start, end, .. } = self.state.log;
        let expected: Vec<_> = self.batches.iter().filter(|batch| batch.end() > start).cloned().collect();
        assert_eq!(self.files.read(start, end, usize::MAX).unwrap(), expected);
    }
}

#[test]
fn nothing_stable_is_lost_and_nothing_removed_returns() {
    // The failures are simulated, so the files may as well be in memory.
    let memory = Path::new("/dev/shm");
    let base = if memory.exists() { memory.to_owned() } else { std::env::temp_dir() };
    for seed in 0..150 {
        println!("seed {seed}");
        let (directory, mut random) = (tempfile::tempdir_in(&base).unwrap(), Random::new(mix(seed)));
        let mut node = Node::new(&directory.path().join("log"));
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
    }
}
