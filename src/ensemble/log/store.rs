//! Stores the log on this member's disk, with the crate `redb`.
//!
//! One database file holds the log's entries, the vote and the member's identity. The newest entries also stay
//! in memory, for followers that are up to date.

pub(crate) mod offline;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, ErrorSubject, ErrorVerb, OptionalSend, RaftLogId, RaftLogReader, StorageIOError};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::database::{Guarded, Medium};
use super::entry::{self, CodecError};
use crate::disk::Health;
use crate::member::MemberId;
use crate::raft::progress::Positions;
use crate::raft::{Entry, LogId, StorageError, Types, Vote};

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");

const MEMBER: &str = "member";
const START: &str = "start";
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const COMMITTED: &str = "committed";
const POSITIONS: &str = "positions";

/// The newest committed entry is stored with the next entries, but only this often: it costs the disk another page.
const COMMITTED_PAUSE: Duration = Duration::from_secs(1);

/// The most bytes of entries that are cached in memory: as many as the largest frame between members has.
const CACHE_BYTES: usize = 8 << 20;
/// The most bytes of entries that are read at a time, for a member that is behind.
const READ_BYTES: usize = 4 << 20;

/// An error of the log's database.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The database failed.
    #[error("the log's database")]
    Database(#[from] redb::Error),
    /// A value in the database is invalid.
    #[error("{what} in the log's database cannot be read")]
    Content {
        /// The kind of value.
        what: &'static str,
        /// The error.
        #[source]
        source: CodecError,
    },
    /// The database belongs to another member.
    #[error("the database is that of member {found}, not of {wanted}")]
    OtherMember {
        /// The member that it belongs to.
        found: u32,
        /// The member that it should belong to.
        wanted: u32,
    },
    /// The writer thread has ended.
    #[error("the log's thread has ended")]
    Thread,
}

/// Converts the various errors of redb.
fn database(error: impl Into<redb::Error>) -> StoreError {
    StoreError::Database(error.into())
}

/// A write operation.
enum Write {
    Entry(u64, Bytes),
    Fact(&'static str, Vec<u8>),
    RemoveFrom(u64),
    RemoveUpTo(u64),
}

/// Commits the operations of the member's `start`. Repeating that changes nothing.
fn carry_out(db: &Database, start: u64, writes: &[Write]) -> Result<(), StoreError> {
    let transaction = db.begin_write().map_err(database)?;
    {
        let mut log = transaction.open_table(LOG).map_err(database)?;
        let mut facts = transaction.open_table(FACTS).map_err(database)?;
        // The file is not locked while it is closed after an error.
        if fact(&facts, START)? != Some(start) {
            return Err(database(redb::Error::Io(std::io::Error::other("another process has changed it"))));
        }
        for write in writes {
            match write {
                Write::Entry(index, bytes) => drop(log.insert(index, &bytes[..]).map_err(database)?),
                Write::Fact(name, bytes) => drop(facts.insert(name, &bytes[..]).map_err(database)?),
                Write::RemoveFrom(index) => log.retain_in::<u64, _>(*index.., |_, _| false).map_err(database)?,
                Write::RemoveUpTo(index) => log.retain_in::<u64, _>(..=*index, |_, _| false).map_err(database)?,
            }
        }
    }
    transaction.commit().map_err(database)
}

/// Data about the log that is kept in memory.
#[derive(Debug, Default)]
struct Known {
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    /// The newest entry that is known to be committed, and when one was last stored.
    committed: Option<LogId>,
    committed_stored_at: Option<Instant>,
    /// How far the members are, and whether that has changed since it was stored.
    positions: Positions,
    has_new_positions: bool,
    /// The newest entries, without gaps up to the last.
    newest: BTreeMap<u64, Entry>,
    bytes: usize,
    since_snapshot: u64,
}

fn bytes_of(entry: &Entry) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(batch) => batch.0.len() + 64,
        openraft::EntryPayload::Blank | openraft::EntryPayload::Membership(_) => 64,
    }
}

impl Known {
    fn append(&mut self, mut entry: Entry) {
        // A batch is a part of a larger buffer, all of which would stay in memory with it.
        if let openraft::EntryPayload::Normal(batch) = &mut entry.payload {
            batch.0 = Bytes::copy_from_slice(&batch.0);
        }
        self.last = Some(entry.log_id);
        self.bytes += bytes_of(&entry);
        self.since_snapshot += bytes_of(&entry) as u64;
        self.newest.insert(entry.log_id.index, entry);
        while self.bytes > CACHE_BYTES && self.newest.len() > 1 {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        if let Some((_, entry)) = self.newest.pop_first() {
            self.bytes -= bytes_of(&entry);
        }
    }
}

/// The identity of this member, and the number of its current start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Number and incarnation.
    pub member: MemberId,
    /// The number of this start. It is higher than all earlier ones.
    pub start: u64,
}

/// This member's log.
#[derive(Clone)]
pub(crate) struct LogStore {
    db: Arc<Guarded>,
    known: Arc<Mutex<Known>>,
    start: u64,
}

impl LogStore {
    /// Opens the log in `db`, which must belong to member `id`. A new database gets `incarnation`.
    /// The log outlasts errors of its `medium`. The number of this start is at least `min_start`.
    pub(crate) fn open(
        medium: Option<Arc<dyn Medium>>,
        db: Database,
        id: u32,
        (incarnation, min_start): (u64, u64),
        threaded: bool,
    ) -> Result<(Self, Identity), StoreError> {
        let setup = db.begin_write().map_err(database)?;
        let identity = {
            let mut facts = setup.open_table(FACTS).map_err(database)?;
            setup.open_table(LOG).map_err(database)?;
            let member = fact(&facts, MEMBER)?.unwrap_or(MemberId { id, incarnation });
            if member.id != id {
                return Err(StoreError::OtherMember { found: member.id, wanted: id });
            }
            let start = min_start.max(fact::<u64>(&facts, START)?.unwrap_or(0) + 1);
            facts.insert(MEMBER, &entry::to_bincode(&member)[..]).map_err(database)?;
            facts.insert(START, &entry::to_bincode(&start)[..]).map_err(database)?;
            Identity { member, start }
        };
        setup.commit().map_err(database)?;

        let reading = db.begin_read().map_err(database)?;
        let facts = reading.open_table(FACTS).map_err(database)?;
        let log = reading.open_table(LOG).map_err(database)?;
        let mut known = Known { vote: fact(&facts, VOTE)?, purged: fact(&facts, PURGED)?, ..Known::default() };
        (known.last, known.committed) = (known.purged, fact(&facts, COMMITTED)?);
        known.positions = fact(&facts, POSITIONS)?.unwrap_or_default();
        // A leader must be elected anew. If its disk is an earlier image, it would give old numbers to new entries.
        known.vote.iter_mut().for_each(|vote| vote.committed &= vote.leader_id.node_id != identity.member);
        if let Some((_, bytes)) = log.last().map_err(database)? {
            known.last = Some(read_entry(bytes.value())?.log_id);
        }
        drop((facts, log, reading));
        let db = Guarded::new(db, medium, threaded).map_err(redb::Error::Io)?;
        Ok((LogStore { db, known: Arc::new(Mutex::new(known)), start: identity.start }, identity))
    }

    /// The health of the log's disk.
    pub(crate) fn health(&self) -> Arc<Health> {
        self.db.health.clone()
    }

    /// Writes, and waits until the data is durable.
    async fn write(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        let start = self.start;
        self.db.persist(move |db| carry_out(db, start, &writes)).await
    }

    /// The newest entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.known().committed
    }

    /// This entry is committed.
    pub(crate) fn note_committed(&self, log_id: Option<LogId>) {
        let mut known = self.known();
        known.committed = known.committed.max(log_id);
    }

    /// The index of the last entry; 0: there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.known().last.map_or(0, |last| last.index)
    }

    /// How far the members are known to be.
    pub(crate) fn positions(&self) -> Positions {
        self.known().positions.clone()
    }

    /// They are stored with the next entries, so that they cost no flush.
    pub(crate) fn set_positions(&self, positions: Positions) {
        let mut known = self.known();
        (known.positions, known.has_new_positions) = (positions, true);
    }

    /// The entry with this index. `None`: the log does not have it, or cannot be read.
    pub(crate) async fn id_at(&self, index: u64) -> Option<LogId> {
        Some(self.entries(index, index + 1, usize::MAX).await.ok()?.first()?.log_id)
    }

    /// Bytes of the entries that were appended since the last snapshot began.
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.known().since_snapshot
    }

    /// Records that a snapshot begins.
    pub fn begin_snapshot(&self) {
        self.known().since_snapshot = 0;
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The entries from `first` up to, but not including, `end`; fewer if they exceed `max_bytes`. Entries that are not
    /// in memory are read from disk.
    async fn entries(&self, first: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>, StoreError> {
        if first >= end {
            return Ok(Vec::new());
        }
        {
            let known = self.known();
            if known.newest.first_key_value().is_some_and(|(index, _)| *index <= first) {
                return at_most(max_bytes, known.newest.range(first..end).map(|(_, entry)| Ok(entry.clone())));
            }
        }
        let read = move |db: &Database| {
            let reading = db.begin_read().map_err(database)?;
            let log = reading.open_table(LOG).map_err(database)?;
            let items = log.range(first..end).map_err(database)?;
            at_most(max_bytes, items.map(|item| read_entry(item.map_err(database)?.1.value())))
        };
        self.db.read(read).await
    }
}

/// The first of `entries`, and as many more as fit into `max_bytes`.
fn at_most(
    max_bytes: usize,
    entries: impl Iterator<Item = Result<Entry, StoreError>>,
) -> Result<Vec<Entry>, StoreError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for entry in entries {
        let entry = entry?;
        bytes += bytes_of(&entry);
        if bytes > max_bytes && !found.is_empty() {
            break;
        }
        found.push(entry);
    }
    Ok(found)
}

fn fact<T: DeserializeOwned>(
    facts: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &'static str,
) -> Result<Option<T>, StoreError> {
    let Some(bytes) = facts.get(name).map_err(database)? else { return Ok(None) };
    let read = entry::from_bincode(bytes.value());
    read.map(Some).map_err(|source| StoreError::Content { what: name, source })
}

fn read_entry(bytes: &[u8]) -> Result<Entry, StoreError> {
    entry::read(&Bytes::copy_from_slice(bytes)).map_err(|source| StoreError::Content { what: "an entry", source })
}

fn failed(
    subject: ErrorSubject<MemberId>,
    verb: ErrorVerb,
    error: &(impl std::error::Error + 'static),
) -> StorageError {
    StorageIOError::new(subject, verb, AnyError::new(error)).into()
}

/// Converts a range to its first index and the index after its last.
fn bounds(range: impl RangeBounds<u64>) -> (u64, u64) {
    let first = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (first, end)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let (first, end) = bounds(range);
        self.entries(first, end, usize::MAX).await.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Read, &error))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.entries(start, end, READ_BYTES).await.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Read, &error))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let known = self.known();
        Ok(LogState { last_purged_log_id: known.purged, last_log_id: known.last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let written = self.write(vec![Write::Fact(VOTE, entry::to_bincode(vote))]).await;
        written.map_err(|error| failed(ErrorSubject::Vote, ErrorVerb::Write, &error))?;
        self.known().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.known().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.note_committed(committed);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut writes = Vec::new();
        {
            let mut known = self.known();
            let mut bytes = BytesMut::new();
            for entry in entries {
                entry::write(&entry, &mut bytes);
                writes.push(Write::Entry(entry.log_id.index, bytes.split().freeze()));
                known.append(entry);
            }
            let is_due = known.committed_stored_at.is_none_or(|at| at.elapsed() >= COMMITTED_PAUSE);
            if let Some(committed) = known.committed.filter(|_| is_due) {
                writes.push(Write::Fact(COMMITTED, entry::to_bincode(&committed)));
                known.committed_stored_at = Some(Instant::now());
            }
            if std::mem::take(&mut known.has_new_positions) {
                writes.push(Write::Fact(POSITIONS, entry::to_bincode(&known.positions)));
            }
        }
        callback.log_io_completed(self.write(writes).await.map_err(std::io::Error::other));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let written = self.write(vec![Write::RemoveFrom(log_id.index)]).await;
        written.map_err(|error| failed(ErrorSubject::Log(log_id), ErrorVerb::Delete, &error))?;
        let before = self.entries(log_id.index.saturating_sub(1), log_id.index, usize::MAX).await;
        let before = before.map_err(|error| failed(ErrorSubject::Logs, ErrorVerb::Read, &error))?;
        let mut known = self.known();
        let gone = known.newest.split_off(&log_id.index);
        known.bytes -= gone.values().map(bytes_of).sum::<usize>();
        known.last = before.last().map(|entry| *entry.get_log_id()).or(known.purged);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // The purged entries are contained in a durable snapshot.
        let writes = vec![Write::Fact(PURGED, entry::to_bincode(&log_id)), Write::RemoveUpTo(log_id.index)];
        let written = self.write(writes).await;
        written.map_err(|error| failed(ErrorSubject::Log(log_id), ErrorVerb::Delete, &error))?;
        let mut known = self.known();
        while known.newest.first_key_value().is_some_and(|(index, _)| *index <= log_id.index) {
            known.drop_first();
        }
        known.purged = Some(log_id);
        known.last = known.last.max(Some(log_id));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::log::proposal::Batch;

    #[test]
    fn a_cached_entry_does_not_keep_the_buffer_in_which_it_arrived() {
        let (mut known, buffer) = (Known::default(), Bytes::from(vec![0; 64 << 10]));
        let log_id = LogId::new(CommittedLeaderId::new(1, MemberId { id: 1, incarnation: 1 }), 1);
        known.append(Entry { log_id, payload: EntryPayload::Normal(Batch(buffer.slice(..100))) });
        assert!(buffer.is_unique());
    }
}
