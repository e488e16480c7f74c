//! The map from the blocks of a volume to their slots, in rows of 64 blocks.
//!
//! ```text
//! row     = version                     (all 64 blocks were cleared by one record)
//!         | present u64 · entry …       (a bit for each block that has an entry)
//! entry   = slot u64 · checksum u64 · version
//! version = epoch u64 · number u64
//! ```
//!
//! Each snapshot of a volume ends a *generation*. Writes go to rows of the current generation. A snapshot sees, of each
//! block, the newest entry of its own generation or an earlier one.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::slots::Slot;
use crate::chain::storage::Version;

/// The number of blocks in a row.
pub const ROW: u64 = 64;

/// Where the content of a block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The slot; 0 for a block that was cleared.
    pub slot: Slot,
    /// The XXH3 of the content.
    pub checksum: u64,
    /// The record that it is from.
    pub version: Version,
}

impl Entry {
    /// The entry of a block that a record has cleared.
    pub fn cleared(version: Version) -> Self {
        Entry { slot: 0, checksum: 0, version }
    }
}

/// The entries of 64 adjacent blocks in one generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// One record has cleared all the blocks.
    Cleared(Version),
    /// The blocks whose bit is set have entries, in order.
    Blocks(u64, Vec<Entry>),
}

impl Default for Row {
    fn default() -> Self {
        Row::Blocks(0, Vec::new())
    }
}

/// The rows that a range of blocks touches.
pub fn rows_of(blocks: &Range<u64>) -> Range<u64> {
    blocks.start / ROW..blocks.end.div_ceil(ROW)
}

/// The blocks of a row that are in a range, as bits. The range touches the row.
pub fn part_of(row: u64, blocks: &Range<u64>) -> u64 {
    let first = blocks.start.max(row * ROW) - row * ROW;
    let count = blocks.end.min((row + 1) * ROW) - row * ROW - first;
    u64::MAX >> (ROW - count) << first
}

/// The set bits, from the lowest on.
pub fn bits(mut word: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let bit = (word != 0).then(|| u64::from(word.trailing_zeros()))?;
        word &= word - 1;
        Some(bit)
    })
}

/// Converts a bit and the present bits to the position in the list of entries.
fn position(present: u64, block: u64) -> usize {
    (present & ((1 << block) - 1)).count_ones() as usize
}

impl Row {
    /// The blocks that have entries, as bits.
    pub fn present(&self) -> u64 {
        match self {
            Row::Cleared(_) => u64::MAX,
            Row::Blocks(present, _) => *present,
        }
    }

    /// The entry of a block, which is a number below 64.
    pub fn get(&self, block: u64) -> Option<Entry> {
        match self {
            Row::Cleared(version) => Some(Entry::cleared(*version)),
            Row::Blocks(present, entries) => (present >> block & 1 == 1).then(|| entries[position(*present, block)]),
        }
    }

    /// Converts a row that was cleared by one record to entries.
    fn blocks(&mut self) -> (&mut u64, &mut Vec<Entry>) {
        if let Row::Cleared(version) = self {
            *self = Row::Blocks(u64::MAX, vec![Entry::cleared(*version); ROW as usize]);
        }
        match self {
            Row::Blocks(present, entries) => (present, entries),
            Row::Cleared(_) => unreachable!("converted above"),
        }
    }

    /// Sets the entry of a block, and returns the one that it replaces.
    pub fn put(&mut self, block: u64, entry: Entry) -> Option<Entry> {
        let (present, entries) = self.blocks();
        let at = position(*present, block);
        if *present >> block & 1 == 1 {
            return Some(std::mem::replace(&mut entries[at], entry));
        }
        *present |= 1 << block;
        entries.insert(at, entry);
        None
    }

    /// Removes the entry of a block.
    pub fn remove(&mut self, block: u64) -> Option<Entry> {
        let (present, entries) = self.blocks();
        let has = *present >> block & 1 == 1;
        *present &= !(1 << block);
        has.then(|| entries.remove(position(*present, block)))
    }

    /// The slots that the row uses.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        let entries = match self {
            Row::Cleared(_) => &[][..],
            Row::Blocks(_, entries) => entries,
        };
        entries.iter().map(|entry| entry.slot).filter(|slot| *slot != 0)
    }

    /// The bytes of the row.
    pub fn encode(&self) -> Vec<u8> {
        let words = match self {
            Row::Cleared(version) => vec![version.epoch, version.number],
            Row::Blocks(present, entries) => {
                let words = |entry: &Entry| [entry.slot, entry.checksum, entry.version.epoch, entry.version.number];
                std::iter::once(*present).chain(entries.iter().flat_map(words)).collect()
            }
        };
        words.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Reads a row. `None`: the bytes are none.
    pub fn decode(bytes: &[u8]) -> Option<Row> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        if let [epoch, number] = words {
            let (epoch, number) = (u64::from_le_bytes(*epoch), u64::from_le_bytes(*number));
            return Some(Row::Cleared(Version { epoch, number }));
        }
        let (present, words) = words.split_first()?;
        let present = u64::from_le_bytes(*present);
        let (entries, []) = words.as_chunks::<4>() else { return None };
        let entries = entries.iter().map(|words| {
            let [slot, checksum, epoch, number] = words.map(u64::from_le_bytes);
            Entry { slot, checksum, version: Version { epoch, number } }
        });
        (entries.len() == present.count_ones() as usize).then(|| Row::Blocks(present, entries.collect()))
    }
}

/// Entries that a search has found for the blocks of one row, newest first.
#[derive(Debug)]
pub struct Found {
    /// The blocks that have not been found, as bits.
    pub missing: u64,
    /// The entries of the others.
    pub entries: [Option<Entry>; ROW as usize],
}

impl Found {
    /// A search for these blocks.
    pub fn search(blocks: u64) -> Self {
        Found { missing: blocks, entries: [None; ROW as usize] }
    }

    /// The number of entries that have a slot.
    pub fn stored(&self) -> u64 {
        self.entries.iter().flatten().filter(|entry| entry.slot != 0).count() as u64
    }

    /// Takes the entries that are still missing from a row. `true`: none is missing now.
    pub fn take_from(&mut self, row: &Row) -> bool {
        for block in bits(self.missing & row.present()) {
            self.entries[block as usize] = row.get(block);
        }
        self.missing &= !row.present();
        self.missing == 0
    }
}

/// The rows of the same blocks, by generation.
pub type Generations = BTreeMap<u32, Row>;

/// Removes the entries that are visible neither now nor in a snapshot, and returns their slots. `snapshots` has the
/// generations that snapshots have ended, in order.
pub fn prune(rows: &mut Generations, snapshots: &[u32]) -> Vec<Slot> {
    let mut freed = Vec::new();
    // The generation of the next newer entry of each block.
    let mut newer = [None; ROW as usize];
    for (generation, row) in rows.iter_mut().rev() {
        for block in bits(row.present()) {
            let newer = &mut newer[block as usize];
            let is_visible = newer.is_none_or(|newer| {
                let after = snapshots.partition_point(|snapshot| snapshot < generation);
                snapshots.get(after).is_some_and(|snapshot| *snapshot < newer)
            });
            if is_visible {
                *newer = Some(*generation);
            } else {
                freed.extend(row.remove(block).map(|entry| entry.slot).filter(|slot| *slot != 0));
            }
        }
    }
    rows.retain(|_, row| row.present() != 0);
    freed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(number: u64) -> Version {
        Version { epoch: 2, number }
    }

    fn entry(slot: u64) -> Entry {
        Entry { slot, checksum: slot * 3, version: version(slot + 7) }
    }

    #[test]
    fn a_row_keeps_its_entries_in_order_and_is_read_back_as_it_was_written() {
        let mut row = Row::default();
        for block in [63, 0, 17, 5] {
            assert_eq!(row.put(block, entry(block + 1)), None);
        }
        assert_eq!(row.put(17, entry(99)), Some(entry(18)));
        assert_eq!(row.slots().collect::<Vec<_>>(), [1, 6, 99, 64]);
        assert_eq!(Row::decode(&row.encode()), Some(row.clone()));
        assert_eq!((row.remove(5), row.remove(5), row.get(17)), (Some(entry(6)), None, Some(entry(99))));
        let mut cleared = Row::Cleared(version(4));
        assert_eq!(Row::decode(&cleared.encode()), Some(cleared.clone()));
        assert_eq!(cleared.put(3, entry(1)), Some(Entry::cleared(version(4))));
        assert_eq!((cleared.get(3), cleared.get(4)), (Some(entry(1)), Some(Entry::cleared(version(4)))));
        assert_eq!((Row::decode(&[]), Row::decode(&[1; 9]), Row::decode(&[1; 40])), (None, None, None));
    }

    #[test]
    fn what_no_snapshot_sees_is_freed() {
        let row = |blocks: &[(u64, u64)]| {
            let mut row = Row::default();
            for (block, slot) in blocks {
                row.put(*block, entry(*slot));
            }
            row
        };
        let rows = Generations::from([(0, row(&[(1, 10), (2, 20)])), (3, row(&[(1, 11)])), (5, row(&[(1, 12)]))]);
        let pruned = |snapshots: &[u32]| {
            let mut rows = rows.clone();
            let freed = prune(&mut rows, snapshots);
            (freed, rows.len())
        };
        assert_eq!(pruned(&[2, 4]), (vec![], 3));
        assert_eq!(pruned(&[2]), (vec![11], 2));
        assert_eq!(pruned(&[3, 4]), (vec![10], 3), "both snapshots see 11");
        assert_eq!(pruned(&[5]), (vec![11, 10], 2));
        assert_eq!(pruned(&[]), (vec![11, 10], 2), "block 2 has no newer entry");
    }
}
