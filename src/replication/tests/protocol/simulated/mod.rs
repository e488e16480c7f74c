//! The simulator's deterministic guest, and the checks of its outputs. An output is released when it may leave its
//! host, and written when it leaves.

mod faults;
mod guests;
mod hosts;
mod process;
pub mod removal;
mod roles;
mod surroundings;
pub mod world;

use std::collections::BTreeMap;

use lockstep_kernels::random::mix;

/// An entry of the simulated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A random event.
    Event(u64),
    /// An output. Its content depends on all entries before it.
    Output(u64),
    /// The state of a preempted guest: one of its two pages, which is also the digest of the other.
    Preemption(u64),
}

impl Entry {
    pub const BYTES: usize = 9;

    pub fn encode(self, bytes: &mut Vec<u8>) {
        let (kind, value) = match self {
            Entry::Event(value) => (0, value),
            Entry::Output(value) => (1, value),
            Entry::Preemption(value) => (2, value),
        };
        bytes.push(kind);
        bytes.extend_from_slice(&value.to_le_bytes());
    }

    pub fn decode(bytes: &[u8]) -> Entry {
        let value = u64::from_le_bytes(bytes[1..].try_into().unwrap());
        [Entry::Event, Entry::Output, Entry::Preemption][usize::from(bytes[0])](value)
    }
}

/// A guest whose behaviour depends only on its entries and its pages.
#[derive(Clone, Debug, Default)]
pub struct Guest {
    pub passed: u64,
    hash: u64,
    /// Every execution keeps them equal.
    pub pages: [u64; 2],
    /// The entry number and content of each output, by position.
    pub outputs: Vec<(u64, u64)>,
}

impl Guest {
    pub fn event(&mut self, value: u64) -> Entry {
        self.hash = mix(self.hash ^ value);
        self.passed += 1;
        Entry::Event(value)
    }

    pub fn output(&mut self) -> Entry {
        let content = self.next_output();
        self.outputs.push((self.passed, content));
        self.hash = mix(content);
        self.passed += 1;
        Entry::Output(content)
    }

    fn next_output(&self) -> u64 {
        mix(self.hash ^ self.passed ^ self.pages[0])
    }

    pub fn preempt(&mut self) -> Entry {
        self.passed += 1;
        Entry::Preemption(self.pages[0])
    }

    /// False: it diverges, and stays before the entry. `merges`: it loads a preemption without comparing.
    pub fn replay(&mut self, entry: Entry, merges: bool) -> bool {
        match entry {
            Entry::Event(value) => self.event(value),
            Entry::Output(content) if content == self.next_output() => self.output(),
            Entry::Preemption(page) if merges || page == self.pages[1] => {
                self.pages[0] = page;
                self.preempt()
            }
            Entry::Output(_) | Entry::Preemption(_) => return false,
        };
        true
    }
}

/// One of the two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// It starts as the primary.
    A,
    /// It starts as the backup.
    B,
}

impl std::ops::Not for Side {
    type Output = Side;

    fn not(self) -> Side {
        match self {
            Side::A => Side::B,
            Side::B => Side::A,
        }
    }
}

/// A violation of the protocol's guarantees.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Broken {
    /// Both hosts are live.
    TwoLive,
    /// An output was written that the backup did not have, although the backup might have been the survivor.
    ReleasedUnheld,
    /// An output was written again with another content.
    Contradicted,
    /// An output was written before an earlier one.
    OutOfOrder,
    /// The survivor's history lacks a written output.
    Lost,
    /// The guest that goes on differs from its machine log.
    LogForked,
    /// A guest has pages of two executions.
    Merged,
    /// A guest has ended before its backup had reproduced its outputs.
    EndedUnverified,
    /// A host wrote an output after it had given up its peer and before it had won.
    ReleasedWhileAsking,
    /// A host wrote an output after it had been stopped for longer than the timeout.
    ReleasedAfterSleep,
    /// The primary wrote an output after its backup had gone live because of its silence.
    LeftAfterTheSurvivor,
    /// The survivor did not repeat an output that the primary had not written.
    Missing,
    /// A backup sent a message after it had given up its primary.
    SentAfterSuspicion,
    /// A message of an older generation had another effect than closing the connection.
    HeardAnOlderGeneration,
    /// A replica of a removed VM won a generation.
    RemovedVmWins,
    /// A host gave up the other one in a run without faults.
    Needless,
    /// The guest did not continue after the end of the faults.
    NoProgress(String),
}

/// The outputs that have left the hosts.
#[derive(Debug, Default)]
pub struct Checker {
    /// The content of each written output, by position. `None`: dropped, because the network did not accept it.
    seen: Vec<Option<u64>>,
    /// Outputs below this position may be missing: the network did not accept them within a timeout, and then a backup
    /// without them joined.
    pub given_up: usize,
    pub broken: BTreeMap<Broken, u64>,
}

impl Checker {
    pub fn broke(&mut self, what: Broken, now: u64) {
        self.broken.entry(what).or_insert(now);
    }

    pub fn expect(&mut self, promise: bool, otherwise: Broken, now: u64) {
        if !promise {
            self.broke(otherwise, now);
        }
    }

    /// A host writes the output at `position`.
    pub fn on_release(&mut self, now: u64, position: usize, content: u64) {
        let gap = self.seen.len()..position;
        if !gap.is_empty() && position <= self.given_up {
            self.seen.resize(position, None);
        }
        if position == self.seen.len() {
            return self.seen.push(Some(content));
        }
        match self.seen.get_mut(position) {
            Some(before) => {
                let before = *before.get_or_insert(content);
                self.expect(before == content, Broken::Contradicted, now);
            }
            None => self.broke(Broken::OutOfOrder, now),
        }
    }

    /// A host continues with a guest that has made these outputs (entry number, content).
    pub fn on_survivor(&mut self, now: u64, outputs: &[(u64, u64)]) {
        let held =
            outputs.iter().zip(&self.seen).filter(|((_, held), seen)| seen.is_none_or(|seen| seen == *held)).count();
        self.expect(held == self.seen.len(), Broken::Lost, now);
    }

    pub fn outputs_seen(&self) -> usize {
        self.seen.len()
    }
}
