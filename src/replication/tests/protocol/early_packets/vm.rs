//! The models of a machine log, and of the pair that writes it.

use std::collections::VecDeque;

use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_replication::dependencies::Dependencies;

/// A packet. No other packet or output has its `id`, also in no other history.
#[derive(Clone, Copy, Debug)]
pub struct Packet {
    pub id: u64,
    /// The sender's log.
    pub log: u64,
    /// The receiving VM.
    pub to: usize,
    /// Of an early one: its position and its recipient.
    pub stamp: Option<(LogPosition, WriterId)>,
}

#[derive(Clone, Copy, Debug)]
pub enum Entry {
    Sent(Packet),
    Received(Packet),
    /// An answer to a client, or a write of a volume.
    Output(u64),
    /// It is in the log, but a restore has cut it off.
    Skipped,
}

impl Entry {
    pub fn dependency(&self) -> Option<LogPosition> {
        if let Entry::Received(packet) = self { packet.stamp.map(|(position, _)| position) } else { None }
    }

    /// What leaves because of it.
    pub fn id(&self) -> Option<u64> {
        match *self {
            Entry::Sent(Packet { id, .. }) | Entry::Output(id) => Some(id),
            Entry::Received(_) | Entry::Skipped => None,
        }
    }
}

/// What the storage nodes have.
#[derive(Debug, Default)]
pub struct Log {
    pub number: u64,
    /// The generation of its writer.
    pub generation: u64,
    /// Those beyond `durable` are on too few nodes, and a recovery may find them or not.
    pub entries: Vec<Entry>,
    pub durable: usize,
    /// A restore cannot go back behind this entry.
    pub snapshot: usize,
}

impl Log {
    pub fn writer(&self) -> WriterId {
        WriterId { log: self.number, generation: self.generation }
    }

    /// The next generation has found so many entries.
    pub fn recover(&mut self, end: usize) {
        self.entries.truncate(end);
        (self.generation, self.durable) = (self.generation + 1, end);
    }
}

/// A primary, and perhaps its backup.
#[derive(Debug)]
pub struct Pair {
    pub vm: usize,
    pub writer: WriterId,
    pub history: Vec<Entry>,
    /// The entries that the backup has.
    pub acked: Option<usize>,
    /// Those that the primary knows to be durable.
    pub durable: usize,
    pub dependencies: Dependencies,
    /// The entries whose outputs wait at the gate.
    pub held: VecDeque<usize>,
    /// A restore has replayed the entries below this number, and is not live yet.
    pub replayed: Option<usize>,
}

impl Pair {
    /// The host that has just begun or recovered `log`.
    pub fn new(vm: usize, log: &Log) -> Self {
        Pair {
            vm,
            writer: log.writer(),
            history: log.entries.clone(),
            acked: None,
            durable: log.durable,
            dependencies: Dependencies::default(),
            held: VecDeque::new(),
            replayed: None,
        }
    }

    pub fn safe(&self) -> usize {
        self.dependencies.resolved_below().min(self.durable as u64) as usize
    }

    pub fn append(&mut self, entry: Entry) {
        self.held.extend(entry.id().map(|_| self.history.len()));
        self.depend(self.history.len(), entry);
        self.history.push(entry);
    }

    pub fn depend(&mut self, number: usize, entry: Entry) {
        entry.dependency().into_iter().for_each(|position| self.dependencies.add(number as u64, position));
    }

    /// A host that goes live repeats the outputs from this entry on, and none of them early.
    pub fn repeat_from(&mut self, first: usize) {
        for (number, entry) in self.history.iter_mut().enumerate().skip(first) {
            if let Entry::Sent(packet) = entry {
                packet.stamp = None;
            }
            self.held.extend(entry.id().map(|_| number));
        }
    }
}
