//! Reads and writes the database of a member that does not run.

use redb::{Database, ReadableDatabase, ReadableTable, TableError};

use super::{COMMITTED, FACTS, LOG, MEMBER, POSITIONS, PURGED, START, StoreError, VOTE, database, fact, read_entry};
use crate::log::entry::to_bincode;
use crate::member::MemberId;
use crate::raft::progress::Positions;
use crate::raft::{Entry, LogId, Vote};

/// Reads everything that a member would read, and passes the entries on in order. Returns the last purged entry.
pub(crate) fn read(db: &Database, mut take: impl FnMut(Entry)) -> Result<Option<LogId>, StoreError> {
    let reading = db.begin_read().map_err(database)?;
    let facts = match reading.open_table(FACTS) {
        // The member has never started.
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        facts => facts.map_err(database)?,
    };
    fact::<MemberId>(&facts, MEMBER)?;
    fact::<u64>(&facts, START)?;
    fact::<Vote>(&facts, VOTE)?;
    fact::<LogId>(&facts, COMMITTED)?;
    fact::<Positions>(&facts, POSITIONS)?;
    for item in reading.open_table(LOG).map_err(database)?.iter().map_err(database)? {
        take(read_entry(item.map_err(database)?.1.value())?);
    }
    fact(&facts, PURGED)
}

/// Gives a new database to the member that has created the entry `last`, and has a snapshot up to it.
pub(crate) fn begin_after(db: &Database, last: LogId) -> Result<(), StoreError> {
    let (term, member) = (last.leader_id.term, last.leader_id.node_id);
    let writing = db.begin_write().map_err(database)?;
    writing.open_table(LOG).map_err(database)?;
    let values =
        [(MEMBER, to_bincode(&member)), (VOTE, to_bincode(&Vote::new(term, member))), (PURGED, to_bincode(&last))];
    for (name, value) in values {
        writing.open_table(FACTS).map_err(database)?.insert(name, &value[..]).map_err(database)?;
    }
    writing.commit().map_err(database)
}
