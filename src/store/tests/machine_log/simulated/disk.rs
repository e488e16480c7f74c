//! A storage node with its disk. What was not flushed may be lost when it fails.

use lockstep_kernels::random::Random;
use lockstep_store::machine_log::node::{Node, NodeState, Record};
use lockstep_store::machine_log::{Batch, Token};

use super::InjectedBug;

/// The records of a node's log, in the order in which they were written.
#[derive(Default)]
pub struct Disk {
    pub records: Vec<Record>,
    /// This many survive a power failure.
    pub stable: usize,
    /// A flush has failed, and the records from this one on are only in the cache, whatever later flushes say.
    pub cached_from: Option<usize>,
    /// The entries of the log.
    batches: Vec<Batch>,
    /// The batch that begins with this entry cannot be read.
    damaged: Option<u64>,
}

impl Disk {
    pub fn write(&mut self, record: Record) {
        self.apply(&record, InjectedBug::Nothing);
        self.records.push(record);
    }

    fn apply(&mut self, record: &Record, plant: InjectedBug) {
        match record {
            Record::State(state) if plant != InjectedBug::BringBack => {
                self.batches.retain(|batch| batch.end() <= state.log.end && batch.end() > state.log.start);
            }
            Record::State(_) => {}
            Record::Entries(batch) => self.batches.push(batch.clone()),
        }
    }

    /// The disk after a power failure that only the first `kept` records survive. Returns the node's state.
    pub fn fail(&mut self, kept: usize, plant: InjectedBug) -> NodeState {
        self.records.truncate(kept);
        self.stable = kept;
        self.batches.clear();
        let (mut state, mut begun) = (NodeState::default(), Token::default());
        for record in std::mem::take(&mut self.records) {
            let end = state.log.end;
            state.apply(&record);
            if plant == InjectedBug::BringBack {
                state.log.end = end.max(state.log.end);
            }
            if state.generation == state.fence.generation {
                begun = state.fence;
            }
            self.apply(&record, plant);
            self.records.push(record);
        }
        if plant == InjectedBug::ForgetFence {
            state.fence = begun;
        }
        state
    }

    /// The damaged entry, if it is still in the log.
    pub fn damaged(&self) -> Option<u64> {
        self.damaged.filter(|damaged| self.batches.iter().any(|batch| batch.first == *damaged))
    }

    /// Damages a batch of entries below `end`, and returns its first entry.
    pub fn damage(&mut self, end: u64, random: &mut Random) -> Option<u64> {
        let durable = self.batches.partition_point(|batch| batch.end() <= end);
        let which = random.range(0, durable as u64 + 1) as usize;
        self.damaged = self.batches[..durable].get(which).map(|batch| batch.first);
        self.damaged
    }

    pub fn repair(&mut self, repaired: &Batch) {
        if self.damaged.take_if(|damaged| *damaged == repaired.first).is_some() {
            assert!(self.batches.contains(repaired), "it was repaired with something else");
        }
    }

    pub fn read(&self, first: u64, below: u64, bytes: usize) -> Vec<Batch> {
        let (mut next, mut left, mut found) = (first, bytes, vec![]);
        let is_readable = |batch: &&Batch| batch.end() <= below && Some(batch.first) != self.damaged;
        for batch in self.batches.iter().filter(is_readable) {
            if (batch.first..batch.end()).contains(&next) && (found.is_empty() || batch.bytes.len() <= left) {
                next = batch.end();
                left = left.saturating_sub(batch.bytes.len());
                found.push(batch.clone());
            }
        }
        found
    }
}

/// A node's machine.
pub struct Machine {
    pub node: Node,
    pub disk: Disk,
    /// Its newest snapshot is that of the machine before this entry.
    pub snapshot: Option<u64>,
    pub is_up: bool,
    /// Grows with each start. Events of an earlier life are dropped.
    pub life: u64,
    /// How many records the disk held at the start.
    pub before: usize,
    pub is_flushing: bool,
    /// Its next flush fails.
    pub is_failing: bool,
    /// A flush has failed, so it never answers again.
    pub is_left: bool,
    /// How long a flush takes, ns.
    pub flush_ns: u64,
    /// It handles nothing before this time.
    pub paused_until: u64,
    /// There is no space for entries before this time.
    pub full_until: u64,
}

impl Machine {
    pub fn new(flush_ns: u64) -> Self {
        Machine {
            node: Node::new(NodeState::default()),
            disk: Disk::default(),
            snapshot: None,
            is_up: true,
            life: 0,
            before: 0,
            is_flushing: false,
            is_failing: false,
            is_left: false,
            flush_ns,
            paused_until: 0,
            full_until: 0,
        }
    }
}
