//! Gives new content its place on the disk, and says in time when no more fits.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::error::{StoreError, io};
use super::medium::{Medium, had_space};
use super::slots::{Blocks, Run, Slot};
use super::store::{Inner, Options, Store, lock};
use crate::chain::storage::{BLOCK_BYTES, Event};

/// Gets the events of a volume.
pub type Listener = dyn Fn(Event) + Send + Sync;

/// For which writes a store has free slots. They are allocated, so no other process can take their space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Room {
    /// Only a few slots for records in flight are left, or that is not known.
    #[default]
    Doubtful,
    /// For those to which room was promised, even if the store is full.
    ForPromised,
    /// For so many that it can promise room.
    Plenty,
}

/// Bytes that count as written until this is dropped.
pub(crate) struct Expected<'a>(&'a Store, u64);

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.0.expected_bytes.fetch_sub(self.1, SeqCst);
    }
}

/// Allocates space for a database that has grown to `times` its present size, and for its next changes. `false`: the
/// disk does not have it.
pub fn reserve(index_file: &dyn Medium, times: u64, options: &Options) -> Result<bool, StoreError> {
    let length = index_file.len().map_err(io("find the size of the database"))?;
    had_space(index_file.allocate(times * length + options.reserve_bytes)).map_err(io("reserve space for the database"))
}

impl Store {
    /// Writes blocks of a volume to free slots, from block `first` on. Returns the slots with the checksums.
    pub(super) fn store(
        self: &Arc<Self>,
        volume: u64,
        first: u64,
        data: &[u8],
    ) -> Result<Vec<(Slot, u64)>, StoreError> {
        let blocks = data.as_chunks::<{ BLOCK_BYTES as usize }>().0;
        let runs = self.take(Blocks { volume, first, count: blocks.len() as u64 })?;
        let mut stored = Vec::with_capacity(blocks.len());
        for run in &runs {
            let part = &blocks[stored.len()..][..run.count as usize];
            if let Err(source) = self.blocks.write(run.first * BLOCK_BYTES, part.as_flattened()) {
                // The slots stay unused until the next start.
                return Err(StoreError::Io { what: "write blocks", source });
            }
            stored.extend(part.iter().zip(run.first..).map(|(block, slot)| (slot, xxh3_64(block))));
        }
        let before = {
            let mut inner = self.changing()?;
            inner.unflushed += data.len() as u64;
            inner.unflushed - data.len() as u64
        };
        // A flush in time keeps the disk busy. If it does not keep up, the writer waits.
        let (unflushed, quarter) = (before + data.len() as u64, self.options.unflushed_bytes / 4);
        if unflushed >= self.options.unflushed_bytes {
            self.flush()?;
        } else if unflushed / quarter > before / quarter {
            self.flush_then(Box::new(|| ()))?;
        }
        Ok(stored)
    }

    /// Takes free slots.
    fn take(self: &Arc<Self>, blocks: Blocks) -> Result<Vec<Run>, StoreError> {
        let count = blocks.count;
        let attempt = || {
            let mut inner = self.changing()?;
            self.grow_if_low(&mut inner, count)?;
            let runs = inner.slots.take(blocks);
            inner.taken += count;
            let news = self.judge_space(&mut inner);
            drop(inner);
            self.tell(news);
            Ok::<_, StoreError>(runs)
        };
        if let Some(runs) = attempt()? {
            return Ok(runs);
        }
        // A checkpoint frees the slots of old versions.
        self.checkpoint()?;
        attempt()?.ok_or(StoreError::Full)
    }

    /// The free slots of a store that has just become full: for the records in flight, and for the promised writes.
    pub(super) fn headroom(&self) -> u64 {
        let half = self.options.headroom_bytes / 2;
        (half + half.max(self.promised_bytes.load(SeqCst))) / BLOCK_BYTES
    }

    /// From now on, the headroom has room for so many bytes of promised writes.
    pub(crate) fn reserve_for_promises(&self, bytes: u64) -> Result<(), StoreError> {
        if self.promised_bytes.swap(bytes, SeqCst) == bytes {
            return Ok(());
        }
        let mut inner = self.changing()?;
        self.grow_if_low(&mut inner, 0)?;
        let news = self.judge_space(&mut inner);
        drop(inner);
        self.tell(news);
        Ok(())
    }

    /// Announces writes that the head of a chain has accepted, so that they can no longer be refused.
    pub(crate) fn expect(&self, bytes: u64) -> Expected<'_> {
        self.expected_bytes.fetch_add(bytes, SeqCst);
        Expected(self, bytes)
    }

    fn expected_slots(&self) -> u64 {
        self.expected_bytes.load(SeqCst) / BLOCK_BYTES
    }

    /// Fills the holes of the file of blocks, or makes it longer, if less than twice the headroom would be left after
    /// taking `count` slots, and if the disk has the space and keeps its reserve.
    pub(super) fn grow_if_low(&self, inner: &mut Inner, count: u64) -> Result<(), StoreError> {
        let wanted = count + self.expected_slots() + 2 * self.headroom();
        inner.can_grow = inner.can_grow && self.refill(inner, wanted)?;
        if !inner.can_grow || inner.slots.free() >= wanted {
            return Ok(());
        }
        let old = inner.slots.len() * BLOCK_BYTES;
        let more = self.options.growth_bytes.max(wanted * BLOCK_BYTES);
        let new = (old + more).min(self.options.max_bytes) / (64 * BLOCK_BYTES) * (64 * BLOCK_BYTES);
        if new <= old || new - old > inner.growth_left {
            inner.can_grow = false;
            return Ok(());
        }
        // Allocating the whole file would visit all its extents, while the store is locked.
        let grow = || had_space(self.blocks.allocate_range(old, new - old).and_then(|()| self.blocks.set_len(new)));
        // The database can double before its reserve gets short. More blocks do not make it grow that much.
        if reserve(&*self.index_file, 2, &self.options)? && grow().map_err(io("extend the file of blocks"))? {
            inner.slots.grow(new / BLOCK_BYTES);
            inner.growth_left -= new - old;
        } else {
            inner.can_grow = false;
            // This gives back what was allocated behind the end.
            self.blocks.set_len(old).map_err(io("shorten the file of blocks"))?;
        }
        Ok(())
    }

    /// The bytes by which the file of blocks grows, at least.
    fn step_bytes(&self) -> u64 {
        self.options.growth_bytes.max(2 * self.headroom() * BLOCK_BYTES)
    }

    /// The file of blocks may grow by so many bytes from now on.
    pub(crate) fn limit_growth(&self, bytes: u64) -> Result<(), StoreError> {
        self.changing()?.growth_left = bytes;
        Ok(())
    }

    /// Notices room that others have made on the disk, which has `free_bytes` now. A full store gets no writes, so it
    /// does not find out by itself. Also gives back the space of deleted and discarded data.
    pub fn look_for_room(self: &Arc<Self>, free_bytes: u64) -> Result<(), StoreError> {
        self.give_back()?;
        let (is_short, may_free_slots) = {
            let inner = self.reading()?;
            let has_discards = inner.state.map.recent.discarded > 0;
            let may_free_slots = (inner.is_full || has_discards) && inner.wants_checkpoint(self.headroom());
            (!inner.can_grow || !inner.has_reserve, may_free_slots)
        };
        if may_free_slots {
            self.flush_then(Box::new(|| ()))?;
        }
        // An attempt that fails takes all free space for a moment, and the writes of other processes fail then.
        if !is_short || free_bytes <= self.step_bytes() {
            return Ok(());
        }
        let mut inner = self.changing()?;
        inner.has_reserve = reserve(&*self.index_file, 1, &self.options)?;
        inner.can_grow = true;
        self.grow_if_low(&mut inner, 0)?;
        let news = self.judge_space(&mut inner);
        drop(inner);
        self.tell(news);
        Ok(())
    }

    /// Whether the store, on a disk with `free_bytes`, has clearly more room than any store that is full. A full one
    /// may have almost its headroom, on a disk with almost enough for a step of growth.
    pub(crate) fn has_spare_room(&self, free_bytes: u64) -> Result<bool, StoreError> {
        let inner = self.reading()?;
        let room = free_bytes.saturating_add(inner.slots.free() * BLOCK_BYTES);
        Ok(!inner.is_full && room >= 2 * self.headroom() * BLOCK_BYTES + self.step_bytes())
    }

    pub(super) fn tell(&self, news: Option<bool>) {
        if let Some(is_full) = news {
            tracing::warn!(is_full, "the space of the store");
            let listeners = lock(&self.listeners);
            // Another thread may have told later news already.
            let is_full = self.is_full().unwrap_or(is_full);
            listeners.iter().filter_map(Weak::upgrade).for_each(|listener| listener(Event::Full(is_full)));
        }
    }

    /// Tells a listener when the store is full, and when it has room again. It is told at once if the store is full.
    pub(super) fn listen(&self, listener: &Arc<Listener>) -> Result<(), StoreError> {
        let mut listeners = lock(&self.listeners);
        listeners.retain(|listener| listener.strong_count() > 0);
        listeners.push(Arc::downgrade(listener));
        if self.reading()?.is_full {
            listener(Event::Full(true));
        }
        Ok(())
    }

    /// Whether the store has no room for more records. An error means that it can do nothing any more, and that no
    /// events come: the process should end.
    pub fn is_full(&self) -> Result<bool, StoreError> {
        Ok(self.reading()?.is_full)
    }

    /// The room after the last write. This never waits for the disk.
    pub(crate) fn room(&self) -> Room {
        *lock(&self.room)
    }

    /// The free bytes above the headroom after the last write. This never waits for the disk.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(SeqCst)
    }

    /// Whether the headroom is used up, too. A write without a slot would end the node.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(SeqCst)
    }

    /// Decides whether the store is full. `Some`: that has changed.
    pub(super) fn judge_space(&self, inner: &mut Inner) -> Option<bool> {
        let (free, headroom) = (inner.slots.free().saturating_sub(self.expected_slots()), self.headroom());
        let is_low = free < if inner.is_full { 2 * headroom } else { headroom };
        let is_full = is_low || !inner.has_reserve;
        let in_flight = self.options.headroom_bytes / 2 / BLOCK_BYTES;
        self.spare_bytes.store(free.saturating_sub(headroom) * BLOCK_BYTES, SeqCst);
        // The records that were in flight may take most of their part.
        let last_slots = in_flight / 4;
        self.is_exhausted.store(inner.slots.free() < last_slots, SeqCst);
        *lock(&self.room) = match free {
            _ if !is_full && free >= headroom + in_flight => Room::Plenty,
            _ if free >= last_slots => Room::ForPromised,
            _ => Room::Doubtful,
        };
        (std::mem::replace(&mut inner.is_full, is_full) != is_full).then_some(is_full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 64 << 10;

    fn small_store() -> (tempfile::TempDir, Arc<Store>) {
        let directory = tempfile::tempdir().unwrap();
        let sizes =
            Options { max_bytes: 16 << 20, headroom_bytes: 1 << 20, journal_bytes: 1 << 20, ..Options::default() };
        let store = Store::open(directory.path(), Options { reserve_bytes: 1 << 20, ..sizes }).unwrap();
        (directory, store)
    }

    #[test]
    fn expected_writes_leave_the_headroom_free() {
        let (_directory, store) = small_store();
        let write = || drop(store.store(1, 0, &[7; PIECE]).unwrap());
        let expected = store.expect(40 * PIECE as u64);
        while !store.is_full().unwrap() {
            write();
        }
        drop(expected);
        (0..40).for_each(|_| write());
        assert_eq!(store.room(), Room::ForPromised);
        // No write fails before that is announced.
        while !store.is_exhausted() {
            write();
        }
    }

    #[test]
    fn late_news_do_not_make_a_store_seem_full() {
        let (_directory, store) = small_store();
        let (events, told) = std::sync::mpsc::channel();
        let listener: Arc<Listener> = Arc::new(move |event| events.send(event).unwrap());
        store.listen(&listener).unwrap();
        store.tell(Some(true));
        assert_eq!(told.try_iter().last(), Some(Event::Full(false)));
    }

    #[test]
    fn a_full_store_has_room_for_all_that_it_has_promised() {
        let (_directory, store) = small_store();
        store.reserve_for_promises(3 << 20).unwrap();
        assert_eq!(store.room(), Room::Plenty);
        let write = || drop(store.store(1, 0, &[7; PIECE]).unwrap());
        while !store.is_full().unwrap() {
            write();
        }
        // Half of the records that may be in flight.
        for _ in 0..(256 << 10) / PIECE {
            write();
        }
        for _ in 0..(3 << 20) / PIECE {
            assert_eq!(store.room(), Room::ForPromised);
            write();
        }
    }
}
