//! The store: makes operations durable, and gives and takes back slots.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc;
use std::sync::{
    Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak,
};
use std::thread;

use bytes::{Bytes, BytesMut};
use lockstep_os::maxima::maximum;
use xxhash_rust::xxh3::xxh3_64;

use super::error::{StoreError, io};
use super::index::{Checkpoint, Index, encode};
use super::journal::Journal;
use super::medium::Medium;
use super::repair::{Copies, DamagedBlock};
use super::rows::Entry;
use super::shrink::{SetAside, is_worth_giving_back};
use super::slots::Slots;
use super::space::{Listener, Room, reserve};
use super::state::State;
use super::volume::Operation;
use crate::chain::storage::{BLOCK_BYTES, View};

const BLOCK: usize = BLOCK_BYTES as usize;
/// A checkpoint begins when this many rows of the map have changed.
const MAX_ROWS: usize = 32 << 10;
/// It also begins after this many blocks of the journal, unless one runs. Then a database's commits soon overwrite the
/// same blocks and slots, and such a flush takes less than half the time of one to fresh space.
const EARLY_BLOCKS: u64 = 256;

/// The settings of a store.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node that the store belongs to.
    pub node: u32,
    /// A random number, which a new store keeps.
    pub identity: u64,
    /// The most bytes that the file of blocks may have.
    pub max_bytes: u64,
    /// The file of blocks grows by this many bytes.
    pub growth_bytes: u64,
    /// The store is full when fewer bytes are free. So the records that are on their way still fit: all that can arrive
    /// until the head of each chain knows that this node is full.
    pub headroom_bytes: u64,
    /// Space of the disk that is kept for a checkpoint, which writes changed pages of the database to other places.
    pub reserve_bytes: u64,
    /// The size of the journal of a new store.
    pub journal_bytes: u64,
    /// The most memory that the database uses as a cache.
    pub cache_bytes: usize,
    /// Data is flushed when this many bytes are not yet stable.
    pub unflushed_bytes: u64,
    /// Whether flushes and checkpoints run in threads of their own. Simulations do without: a flush ends before the
    /// call that needs it, and a checkpoint runs as late as possible.
    pub threads: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            node: 0,
            identity: 0,
            max_bytes: u64::MAX,
            growth_bytes: 64 << 20,
            headroom_bytes: 64 << 20,
            reserve_bytes: MAX_ROWS as u64 * 4096,
            journal_bytes: maximum(32 << 20, 1 << 20),
            cache_bytes: 64 << 20,
            unflushed_bytes: 64 << 20,
            threads: true,
        }
    }
}

/// What changes with each operation.
pub(super) struct Inner {
    pub state: State,
    pub slots: Slots,
    pub aside: SetAside,
    /// The operations since the last batch.
    pub batch: Vec<u8>,
    /// The number of batches that were made.
    batches: u64,
    /// Bytes of data since the last batch.
    pub unflushed: u64,
    /// Slots that were taken since the last checkpoint began.
    pub taken: u64,
    /// Whether the file of blocks may be able to grow.
    pub can_grow: bool,
    /// The bytes by which it may grow. Machine logs need the rest of the disk.
    pub growth_left: u64,
    /// Whether the disk had the space that the database may need until the next checkpoint.
    pub has_reserve: bool,
    pub is_full: bool,
    has_failed: bool,
}

struct Writer {
    journal: Journal,
    /// The batches up to this one are stable.
    stable: u64,
    /// Waits for the end of the last checkpoint.
    checkpoint: Option<Box<dyn FnOnce() -> Result<(), StoreError> + Send>>,
}

struct Turns {
    /// It is there while nobody uses it.
    writer: Option<Writer>,
    /// The batches up to this one are stable.
    stable: u64,
}

/// The use of the writer, for one batch.
struct Turn<'a> {
    store: &'a Store,
    /// It is there until the turn ends.
    writer: Option<Writer>,
}

impl Turn<'_> {
    fn writer(&mut self) -> Result<&mut Writer, StoreError> {
        self.writer.as_mut().ok_or(StoreError::Failed)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut turns = lock(&self.store.turns);
        turns.writer = self.writer.take();
        turns.stable = turns.writer.as_ref().map_or(turns.stable, |writer| writer.stable);
        self.store.turn_ended.notify_all();
    }
}

type Done = Box<dyn FnOnce() + Send>;

/// The blocks of many volumes on one disk.
pub struct Store {
    pub(super) options: Options,
    pub(super) blocks: Arc<dyn Medium>,
    pub(super) index_file: Arc<dyn Medium>,
    index: Index,
    inner: RwLock<Inner>,
    /// Whoever has the writer flushes for everybody who waits for it.
    turns: Mutex<Turns>,
    turn_ended: Condvar,
    flusher: Mutex<Option<mpsc::Sender<Done>>>,
    /// They are told when the store is full, and when it has room again.
    pub(super) listeners: Mutex<Vec<Weak<Listener>>>,
    pub(super) room: Mutex<Room>,
    /// See [`Store::spare_bytes`].
    pub(super) spare_bytes: AtomicU64,
    /// See [`Store::is_exhausted`].
    pub(super) is_exhausted: AtomicBool,
    /// See [`Store::expect`].
    pub(super) expected_bytes: AtomicU64,
    /// See [`Store::reserve_for_promises`].
    pub(super) promised_bytes: AtomicU64,
    /// Where damaged blocks are repaired from.
    pub(super) copies: OnceLock<Box<Copies>>,
    max_batch: usize,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Store {
    /// Puts a store together whose journal has been read.
    pub(super) fn assemble(
        (blocks, index_file): (Arc<dyn Medium>, Arc<dyn Medium>),
        index: Index,
        (state, slots): (State, Slots),
        journal: Journal,
        options: Options,
    ) -> Arc<Self> {
        let max_batch = (state.about.half_blocks * BLOCK_BYTES / 8) as usize;
        let batch = Journal::empty_batch();
        let inner = Inner {
            state,
            slots,
            aside: SetAside::default(),
            batch,
            batches: 0,
            unflushed: 0,
            taken: 0,
            growth_left: u64::MAX,
            can_grow: true,
            has_reserve: true,
            is_full: false,
            has_failed: false,
        };
        Arc::new(Store {
            options,
            blocks,
            index_file,
            index,
            inner: RwLock::new(inner),
            turns: Mutex::new(Turns { writer: Some(Writer { journal, stable: 0, checkpoint: None }), stable: 0 }),
            turn_ended: Condvar::new(),
            flusher: Mutex::new(None),
            listeners: Mutex::new(Vec::new()),
            room: Mutex::default(),
            spare_bytes: AtomicU64::new(0),
            is_exhausted: AtomicBool::new(false),
            expected_bytes: AtomicU64::new(0),
            promised_bytes: AtomicU64::new(0),
            copies: OnceLock::new(),
            max_batch,
        })
    }

    pub(super) fn reading(&self) -> Result<RwLockReadGuard<'_, Inner>, StoreError> {
        let inner = self.inner.read().unwrap_or_else(PoisonError::into_inner);
        if inner.has_failed { Err(StoreError::Failed) } else { Ok(inner) }
    }

    pub(super) fn changing(&self) -> Result<RwLockWriteGuard<'_, Inner>, StoreError> {
        let inner = self.inner.write().unwrap_or_else(PoisonError::into_inner);
        if inner.has_failed { Err(StoreError::Failed) } else { Ok(inner) }
    }

    /// Ends the use of the store after an error that leaves open what is on the disk.
    fn fail(&self, error: StoreError) -> StoreError {
        tracing::error!(error = &error as &dyn std::error::Error, "the store has failed");
        self.inner.write().unwrap_or_else(PoisonError::into_inner).has_failed = true;
        error
    }

    /// Carries out an operation that `check` allows. It is stable after the next flush.
    pub(super) fn perform(
        self: &Arc<Self>,
        operation: Operation,
        check: impl Fn(&State) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let bytes = encode(&operation);
        if bytes.len() > self.max_batch {
            return Err(StoreError::TooLarge(bytes.len()));
        }
        loop {
            let mut inner = self.changing()?;
            check(&inner.state)?;
            let fits = inner.batch.len() + bytes.len() <= self.max_batch || !inner.has_operations();
            if fits && inner.state.map.recent.rows.len() < 8 * MAX_ROWS {
                inner.batch.extend_from_slice(&bytes);
                let applied = inner.state.apply(operation);
                drop(inner);
                return applied.map_err(|error| self.fail(error));
            }
            drop(inner);
            if fits { self.checkpoint()? } else { self.flush()? }
        }
    }

    /// The most blocks that one operation may store.
    pub(super) fn max_blocks(&self) -> u64 {
        (self.max_batch / 64) as u64
    }

    /// Makes everything that was done before this call stable. Calls that wait at the same time share one flush.
    pub fn flush(self: &Arc<Self>) -> Result<(), StoreError> {
        let batch = {
            let inner = self.reading()?;
            let batch = inner.batches + u64::from(inner.has_operations());
            (!inner.wants_checkpoint(self.headroom())).then_some(batch)
        };
        self.take_turn(batch).map_or(Ok(()), |mut turn| self.write_batch(turn.writer()?, false))
    }

    /// A number that grows with each flush that ends. This never waits for the disk.
    pub(crate) fn flushes(&self) -> u64 {
        lock(&self.turns).stable
    }

    /// Waits for the writer. `None`: meanwhile somebody else has made this batch stable.
    fn take_turn(&self, batch: Option<u64>) -> Option<Turn<'_>> {
        let mut turns = lock(&self.turns);
        loop {
            if batch.is_some_and(|batch| turns.stable >= batch) {
                return None;
            }
            if let Some(writer) = turns.writer.take() {
                return Some(Turn { store: self, writer: Some(writer) });
            }
            turns = self.turn_ended.wait(turns).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Writes a checkpoint, and waits for its end.
    pub fn checkpoint(self: &Arc<Self>) -> Result<(), StoreError> {
        let Some(mut turn) = self.take_turn(None) else { return Ok(()) };
        self.write_batch(turn.writer()?, true)?;
        self.end_checkpoint(turn.writer()?)
    }

    /// Waits for the end of the checkpoint that runs, if one does. The next one can only begin after that.
    fn end_checkpoint(&self, writer: &mut Writer) -> Result<(), StoreError> {
        if let Some(end) = writer.checkpoint.take() {
            end().map_err(|error| self.fail(error))?;
        }
        self.reading().map(drop)
    }

    fn write_batch(self: &Arc<Self>, writer: &mut Writer, wants_checkpoint: bool) -> Result<(), StoreError> {
        let begins_checkpoint = wants_checkpoint
            || writer.journal.room() < 3 * self.max_batch as u64
            || self.reading()?.wants_checkpoint(self.headroom())
            || (writer.journal.used() >= EARLY_BLOCKS && self.reading()?.state.map.frozen.is_none());
        if begins_checkpoint {
            self.end_checkpoint(writer)?;
        }
        let (number, batch, checkpoint) = {
            let mut inner = self.changing()?;
            inner.batches += 1;
            inner.unflushed = 0;
            inner.taken *= u64::from(!begins_checkpoint);
            let batch = inner.has_operations().then(|| std::mem::replace(&mut inner.batch, Journal::empty_batch()));
            (inner.batches, batch, begins_checkpoint.then(|| inner.state.freeze()))
        };
        let written = batch.map_or(Ok(()), |batch| writer.journal.append(batch));
        let synced = written.and_then(|()| self.blocks.sync_data());
        synced.map_err(|source| self.fail(StoreError::Io { what: "flush the blocks", source }))?;
        writer.stable = number;
        if let Some(mut checkpoint) = checkpoint {
            checkpoint.about.journal = writer.journal.switch();
            writer.checkpoint = Some(if self.options.threads {
                let store = self.clone();
                let work = move || store.write_checkpoint(checkpoint);
                let thread = thread::Builder::new().name("checkpoint".into()).spawn(work);
                let thread = thread.map_err(io("start a thread")).map_err(|error| self.fail(error))?;
                Box::new(move || thread.join().map_err(|_| StoreError::Failed))
            } else {
                let store = Arc::downgrade(self);
                Box::new(move || {
                    store.upgrade().inspect(|store| store.write_checkpoint(checkpoint));
                    Ok(())
                })
            });
        }
        Ok(())
    }

    fn write_checkpoint(self: &Arc<Self>, checkpoint: Checkpoint) {
        let (cleans, discarded) = (!checkpoint.about.cleaning.is_empty(), checkpoint.layer.discarded);
        let news = self.index.write(checkpoint).and_then(|done| {
            let has_reserve = reserve(&*self.index_file, 1, &self.options)?;
            let mut inner = self.changing()?;
            inner.has_reserve = has_reserve;
            for slot in inner.state.thaw(done) {
                inner.slots.release(slot);
            }
            // The slots that writes free are soon needed again, unlike those of deleted volumes and snapshots.
            if cleans {
                self.set_surplus_aside(&mut inner);
            } else {
                self.set_discarded_aside(&mut inner, discarded);
            }
            // Somebody else may have given back space of the disk.
            inner.can_grow = true;
            self.grow_if_low(&mut inner, 0)?;
            let news = self.judge_space(&mut inner);
            let is_clean = inner.state.about.cleaning.is_empty();
            drop(inner);
            if !is_clean && self.options.threads {
                // The next flush goes on with the cleaning.
                self.flush_then(Box::new(|| ()))?;
            }
            Ok(news)
        });
        match news {
            Ok(news) => self.tell(news),
            Err(error) => drop(self.fail(error)),
        }
    }

    /// Flushes soon, and then calls `done`. After a failure it is never called.
    pub(super) fn flush_then(self: &Arc<Self>, done: Done) -> Result<(), StoreError> {
        if !self.options.threads {
            self.flush()?;
            done();
            return Ok(());
        }
        let mut flusher = lock(&self.flusher);
        if flusher.is_none() {
            let (sender, inbox) = mpsc::channel::<Done>();
            let store = Arc::downgrade(self);
            let work = move || {
                while let Ok(first) = inbox.recv() {
                    let waiting: Vec<Done> = std::iter::once(first).chain(inbox.try_iter()).collect();
                    let Some(store) = store.upgrade() else { return };
                    // The error is in the log, and later calls fail.
                    if store.flush().is_ok() {
                        waiting.into_iter().for_each(|done| done());
                    }
                }
            };
            thread::Builder::new().name("flush".into()).spawn(work).map_err(io("start a thread"))?;
            *flusher = Some(sender);
        }
        if let Some(sender) = &*flusher {
            sender.send(done).map_err(|_| StoreError::Failed)?;
        }
        Ok(())
    }

    /// Reads adjacent blocks, checks them, and repairs them if another node has them.
    pub(super) fn read_blocks(
        &self,
        number: u64,
        blocks: Range<u64>,
        view: View,
    ) -> Result<(Vec<Option<Entry>>, Bytes), StoreError> {
        let mut repaired = None;
        loop {
            let entries = self.reading()?.state.entries(number, blocks.clone(), view)?;
            if let Ok(data) = self.read_entries(&entries) {
                return Ok((entries, data));
            }
            let damaged = {
                // A slot may have got new content since its entry was read. While the lock is held, that cannot happen.
                let inner = self.reading()?;
                let entries = inner.state.entries(number, blocks.clone(), view)?;
                match self.read_entries(&entries) {
                    Ok(data) => return Ok((entries, data)),
                    Err((at, entry)) => {
                        let volume = inner.state.volume(number)?.name.clone();
                        DamagedBlock { volume, block: blocks.start + at as u64, version: entry.version }
                    }
                }
            };
            if repaired.as_ref() == Some(&damaged) || !self.repair(&damaged)? {
                return Err(StoreError::Corrupt(damaged));
            }
            repaired = Some(damaged);
        }
    }

    /// Reads the contents of entries. `Err`: the position of one whose content is wrong.
    pub(super) fn read_entries(&self, entries: &[Option<Entry>]) -> Result<Bytes, (usize, Entry)> {
        Self::read_entries_with(entries, |at, out| self.blocks.read(at, out))
    }

    /// The same with this way to read the file of blocks.
    pub(super) fn read_entries_with(
        entries: &[Option<Entry>],
        read: impl Fn(u64, &mut [u8]) -> std::io::Result<()>,
    ) -> Result<Bytes, (usize, Entry)> {
        let mut data = BytesMut::zeroed(entries.len() * BLOCK);
        let slot = |entry: &Option<Entry>| entry.map_or(0, |entry| entry.slot);
        let mut at = 0;
        for run in entries.chunk_by(|a, b| slot(a) != 0 && slot(b) == slot(a) + 1) {
            let part = &mut data[at * BLOCK..][..run.len() * BLOCK];
            if slot(&run[0]) != 0 && read(slot(&run[0]) * BLOCK_BYTES, part).is_err() {
                // A sector may be unreadable. The checksums show which blocks are affected.
                for (block, entry) in part.as_chunks_mut::<BLOCK>().0.iter_mut().zip(run) {
                    let _ = read(slot(entry) * BLOCK_BYTES, block);
                }
            }
            for (block, entry) in part.as_chunks::<BLOCK>().0.iter().zip(run) {
                if let Some(entry) = entry.filter(|entry| entry.slot != 0 && entry.checksum != xxh3_64(block)) {
                    return Err((at, entry));
                }
                at += 1;
            }
        }
        Ok(data.freeze())
    }
}

impl Inner {
    fn has_operations(&self) -> bool {
        self.batch.len() > Journal::empty_batch().len()
    }

    /// Whether a checkpoint is worth its work before the journal is full.
    pub fn wants_checkpoint(&self, headroom: u64) -> bool {
        let rows = self.state.map.recent.rows.len();
        // One is running. Waiting for it is worse than a long list of changes, up to a point.
        if self.state.map.frozen.is_some() {
            return rows > 4 * MAX_ROWS;
        }
        let is_low = !self.can_grow && self.slots.free() < 2 * headroom;
        rows > MAX_ROWS
            || !self.state.about.cleaning.is_empty()
            || is_worth_giving_back(self.state.map.recent.discarded, headroom)
            || (is_low && self.taken > headroom / 4)
            || (self.is_full && !self.state.map.recent.is_empty())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // A checkpoint's thread holds the store, so none runs now.
        *lock(&self.flusher) = None;
    }
}
