//! A host that has won a generation: it recovers the log, reads it, and then appends to it.

use lockstep_store::machine_log::Batch;
use lockstep_store::machine_log::reader::Reader;
use lockstep_store::machine_log::recovery::Recovery;
use lockstep_store::machine_log::writer::Writer;

pub enum Role {
    Recovering(Recovery),
    /// The reader gets what the recovery has found. When it is done, the host goes live.
    Writing(Box<Writer>, Reader),
    Stopped,
}

pub struct Host {
    pub role: Role,
    /// It handles nothing before this time.
    pub paused_until: u64,
    /// The content of each entry that it has.
    pub log: Vec<u64>,
    /// Where the recovered log ends.
    pub base: u64,
    /// Entries that the writer says are durable.
    pub durable: u64,
    /// Entries that this host has released.
    pub released: u64,
    pub is_stalled: bool,
    /// It has taken a snapshot before this entry, and has not stored it yet.
    pub taken: Option<u64>,
}

impl Host {
    pub fn is_live(&self) -> bool {
        matches!(&self.role, Role::Writing(_, reader) if reader.is_done())
    }

    pub fn append(&mut self, content: impl Iterator<Item = u64>) -> Batch {
        let first = self.log.len() as u64;
        self.log.extend(content);
        let new = &self.log[first as usize..];
        let bytes: Vec<u8> = new.iter().flat_map(|entry| entry.to_le_bytes()).collect();
        Batch { first, count: new.len() as u32, bytes: bytes.into() }
    }

    /// Adds what was read. The first batch may begin earlier.
    pub fn load(&mut self, batch: &Batch) {
        let known = (self.log.len() as u64 - batch.first) as usize;
        self.log.extend(entries(batch).skip(known));
    }
}

/// The content of each entry.
pub fn entries(batch: &Batch) -> impl Iterator<Item = u64> {
    batch.bytes.chunks_exact(8).map(|entry| u64::from_le_bytes(entry.try_into().unwrap()))
}
