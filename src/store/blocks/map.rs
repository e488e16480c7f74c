//! Where the committed content of every block is: the changes since the last checkpoint in memory, and the rest in the
//! database.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use redb::ReadOnlyTable;

use super::error::{StoreError, index};
use super::rows::{Entry, Found, Row, bits};
use super::slots::Slot;

/// Volume, row number (block / 64), generation.
pub type Key = (u64, u64, u32);

/// Changes of the map.
#[derive(Debug, Default)]
pub struct Layer {
    /// The rows. They have entries only for changed blocks.
    pub rows: BTreeMap<Key, Row>,
    /// Slots that a checkpoint of this layer frees.
    pub displaced: Vec<Slot>,
    /// The number of blocks that had a slot, and were cleared.
    pub discarded: u64,
}

impl Layer {
    /// Whether a checkpoint of this layer changes nothing.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.displaced.is_empty()
    }
}

/// The map of all volumes.
pub struct Map {
    /// The changes since the last checkpoint began.
    pub recent: Layer,
    /// The changes that a checkpoint is writing to the database.
    pub frozen: Option<Arc<Layer>>,
    /// The database as the last checkpoint left it.
    pub stored: ReadOnlyTable<Key, &'static [u8]>,
}

fn generations(volume: u64, row: u64, newest: u32) -> RangeInclusive<Key> {
    (volume, row, 0)..=(volume, row, newest)
}

/// Reads a row of the database.
pub fn decode(bytes: &[u8]) -> Result<Row, StoreError> {
    Row::decode(bytes).ok_or(StoreError::Damaged("a row of the map"))
}

impl Map {
    /// Finds the newest entries of `blocks`, as bits, up to a generation. Blocks that were never written have none.
    pub fn find(&self, volume: u64, row: u64, generation: u32, blocks: u64) -> Result<Found, StoreError> {
        let mut found = Found::search(blocks);
        let range = generations(volume, row, generation);
        for layer in [Some(&self.recent), self.frozen.as_deref()].into_iter().flatten() {
            for (_, row) in layer.rows.range(range.clone()).rev() {
                if found.take_from(row) {
                    return Ok(found);
                }
            }
        }
        for item in self.stored.range(range).map_err(index)?.rev() {
            if found.take_from(&decode(item.map_err(index)?.1.value())?) {
                break;
            }
        }
        Ok(found)
    }

    /// All entries of a row, also those that only snapshots see.
    pub fn all(&self, volume: u64, row: u64) -> Result<Vec<(u64, Entry)>, StoreError> {
        let range = generations(volume, row, u32::MAX);
        let mut rows = BTreeMap::new();
        for item in self.stored.range(range.clone()).map_err(index)? {
            let (key, bytes) = item.map_err(index)?;
            rows.insert(key.value(), decode(bytes.value())?);
        }
        for layer in [self.frozen.as_deref(), Some(&self.recent)].into_iter().flatten() {
            for (key, changes) in layer.rows.range(range.clone()) {
                merge(rows.entry(*key).or_default(), changes, &mut Vec::new());
            }
        }
        let blocks =
            |row: &Row| bits(row.present()).filter_map(|block| Some((block, row.get(block)?))).collect::<Vec<_>>();
        Ok(rows.values().flat_map(blocks).collect())
    }

    /// The numbers of the rows in a range that have entries.
    pub fn rows(&self, volume: u64, rows: Range<u64>) -> Result<BTreeSet<u64>, StoreError> {
        let range = (volume, rows.start, 0)..(volume, rows.end, 0);
        let mut found = BTreeSet::new();
        for layer in [Some(&self.recent), self.frozen.as_deref()].into_iter().flatten() {
            found.extend(layer.rows.range(range.clone()).map(|((_, row, _), _)| *row));
        }
        for item in self.stored.range(range).map_err(index)? {
            found.insert(item.map_err(index)?.0.value().1);
        }
        Ok(found)
    }

    /// The number of the first row from `row` on that has entries, in any generation.
    pub fn next_row(&self, volume: u64, row: u64) -> Result<Option<u64>, StoreError> {
        let range = (volume, row, 0)..=(volume, u64::MAX, u32::MAX);
        let stored = self.stored.range(range.clone()).map_err(index)?.next().transpose().map_err(index)?;
        let layers = [Some(&self.recent), self.frozen.as_deref()].into_iter().flatten();
        let changed = layers.filter_map(|layer| layer.rows.range(range.clone()).next()).map(|((_, row, _), _)| *row);
        Ok(changed.chain(stored.map(|(key, _)| key.value().1)).min())
    }

    /// Changes the entries of a row.
    pub fn put(&mut self, volume: u64, number: u64, generation: u32, changes: &Row) {
        let row = self.recent.rows.entry((volume, number, generation)).or_default();
        merge(row, changes, &mut self.recent.displaced);
    }
}

/// Puts the entries of `changes` into `row`, and adds the slots of the entries that they replace to `displaced`.
pub fn merge(row: &mut Row, changes: &Row, displaced: &mut Vec<Slot>) {
    match changes {
        Row::Cleared(_) => {
            displaced.extend(row.slots());
            *row = changes.clone();
        }
        Row::Blocks(..) if row.present() == 0 => *row = changes.clone(),
        Row::Blocks(present, entries) => {
            for (block, entry) in bits(*present).zip(entries) {
                let old = row.put(block, *entry).map(|old| old.slot);
                displaced.extend(old.filter(|slot| *slot != 0));
            }
        }
    }
}
