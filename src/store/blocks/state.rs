//! The volumes and their map. The same code applies an operation when it is made and when the journal is read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::error::StoreError;
use super::index::{About, Checkpoint, Checkpointed, Contents, encode};
use super::map::{Layer, Map};
use super::rows::{Entry, ROW, Row, bits, part_of, rows_of};
use super::slots::Slot;
use super::volume::{Effect, Operation, Snapshot, Stored, Volume};
use crate::chain::snapshots;
use crate::chain::storage::{Version, View};

/// The volumes and their map.
pub struct State {
    /// Facts about the store. The position of the journal is that of the last checkpoint.
    pub about: About,
    /// The volumes, by number.
    pub volumes: BTreeMap<u64, Volume>,
    /// Where their blocks are.
    pub map: Map,
    /// The volumes that have changed since the last checkpoint.
    changed: BTreeSet<u64>,
}

impl State {
    /// The state as of a checkpoint.
    pub fn new(contents: Contents) -> (Self, super::slots::Slots) {
        let Contents { about, volumes, slots, map } = contents;
        let map = Map { recent: Layer::default(), frozen: None, stored: map };
        (State { about, volumes, map, changed: BTreeSet::new() }, slots)
    }

    /// The volume with this number.
    pub fn volume(&self, number: u64) -> Result<&Volume, StoreError> {
        self.volumes.get(&number).ok_or_else(|| StoreError::NoVolume(format!("number {number}")))
    }

    fn change(&mut self, number: u64) -> Result<&mut Volume, StoreError> {
        self.changed.insert(number);
        self.volumes.get_mut(&number).ok_or_else(|| StoreError::NoVolume(format!("number {number}")))
    }

    /// The entries of adjacent blocks. A block without one was never written.
    pub fn entries(&self, number: u64, blocks: Range<u64>, view: View) -> Result<Vec<Option<Entry>>, StoreError> {
        let volume = self.volume(number)?;
        let generation = match view {
            View::Committed | View::Newest => volume.generation,
            View::Snapshot(version) => volume.snapshot(version)?.generation,
        };
        let mut entries = Vec::with_capacity((blocks.end - blocks.start) as usize);
        for row in rows_of(&blocks) {
            let wanted = part_of(row, &blocks);
            let found = self.map.find(number, row, generation, wanted)?;
            entries.extend(bits(wanted).map(|block| found.entries[block as usize]));
        }
        if view == View::Newest {
            for (version, record) in &volume.uncommitted {
                for piece in &record.pieces {
                    for block in piece.first.max(blocks.start)..piece.blocks().end.min(blocks.end) {
                        let entry = &mut entries[(block - blocks.start) as usize];
                        if piece.changes(*entry, *version) {
                            *entry = Some(piece.entry(block, *version));
                        }
                    }
                }
            }
        }
        Ok(entries)
    }

    /// The numbers of the first `count` rows in a range that have blocks, committed or not.
    pub fn first_rows(&self, number: u64, rows: Range<u64>, count: usize) -> Result<Vec<u64>, StoreError> {
        let (mut found, mut from) = (BTreeSet::new(), rows.start);
        while found.len() < count
            && let Some(row) = self.map.next_row(number, from)?.filter(|row| rows.contains(row))
        {
            found.insert(row);
            from = row + 1;
        }
        for piece in self.volume(number)?.uncommitted.values().flat_map(|record| &record.pieces) {
            if !piece.stored.is_empty() {
                found.extend(rows_of(&piece.blocks()).filter(|row| rows.contains(row)));
            }
        }
        Ok(found.into_iter().take(count).collect())
    }

    /// See [`Storage::unwritten`](crate::chain::storage::Storage::unwritten). It reads one row at most.
    pub fn unwritten(&self, number: u64, first: u64, view: View) -> Result<u64, StoreError> {
        let volume = self.volume(number)?;
        let committed = self.map.next_row(number, first / ROW)?.map(|row| row * ROW);
        let pieces = volume.uncommitted.values().flat_map(|record| &record.pieces);
        let uncommitted = pieces.filter(|piece| !piece.stored.is_empty() && piece.blocks().end > first);
        let next = uncommitted.map(|piece| piece.first).chain(committed).fold(volume.blocks, u64::min).max(first);
        if next >= volume.blocks {
            return Ok(next - first);
        }
        let entries = self.entries(number, next..(next + 1).next_multiple_of(ROW).min(volume.blocks), view)?;
        let unwritten = entries.iter().take_while(|entry| entry.is_none_or(|entry| entry.version == Version::ZERO));
        Ok(next - first + unwritten.count() as u64)
    }

    /// All contents of the blocks in a row, also those that only snapshots see.
    pub fn contents(&self, number: u64, row: u64) -> Result<Vec<(u64, Entry)>, StoreError> {
        let blocks = row * ROW..(row + 1) * ROW;
        let mut entries = self.map.all(number, row)?;
        entries.iter_mut().for_each(|(block, _)| *block += blocks.start);
        for (version, record) in &self.volume(number)?.uncommitted {
            for piece in &record.pieces {
                let here = piece.first.max(blocks.start)..piece.blocks().end.min(blocks.end);
                entries.extend(here.map(|block| (block, piece.entry(block, *version))));
            }
        }
        entries.retain(|(_, entry)| entry.slot != 0);
        Ok(entries)
    }

    /// Carries out an operation, which must have been checked. After an error the state is undefined.
    pub fn apply(&mut self, operation: Operation) -> Result<(), StoreError> {
        match operation {
            Operation::Create(name, blocks, since) => {
                let number = self.about.next_volume;
                self.about.next_volume += 1;
                self.volumes.insert(number, Volume { name, blocks, since, ..Volume::default() });
                self.changed.insert(number);
            }
            Operation::Delete(number) => {
                self.forget(number)?;
                self.volumes.remove(&number);
                self.about.cleaning.insert(number, 0);
            }
            Operation::Resize(number, blocks) => {
                let volume = self.change(number)?;
                let (old, generation) = (std::mem::replace(&mut volume.blocks, blocks), volume.generation);
                self.clear_behind(number, generation, blocks..old)?;
            }
            Operation::Enter(number, since, commit) => {
                if commit {
                    self.commit(number, Version { epoch: u64::MAX, number: u64::MAX })?;
                } else {
                    self.forget(number)?;
                }
                self.change(number)?.since = since;
            }
            Operation::Append(number, record) => {
                self.change(number)?.uncommitted.insert(record.version, record);
            }
            Operation::Commit(number, upto) => self.commit(number, upto)?,
            Operation::Begin(number, last, clients) => {
                self.forget(number)?;
                let volume = self.change(number)?;
                // Blocks from an abandoned history may be newer than the next records.
                volume.copied = volume.copied.max(volume.committed);
                (volume.committed, volume.clients) = (last, clients);
            }
            Operation::Install(number, blocks) => {
                let volume = self.change(number)?;
                let newest = blocks.iter().map(|(_, entry)| entry.version).max();
                volume.copied = volume.copied.max(newest.unwrap_or_default());
                let generation = volume.generation;
                for row in blocks.chunk_by(|one, next| one.0 / ROW == next.0 / ROW) {
                    let cleared = row.iter().filter(|(_, entry)| entry.slot == 0);
                    if let cleared @ 1.. = cleared.fold(0, |bits, (block, _)| bits | 1 << (block % ROW)) {
                        self.map.recent.discarded +=
                            self.map.find(number, row[0].0 / ROW, generation, cleared)?.stored();
                    }
                }
                for (block, entry) in blocks {
                    let changes = Row::Blocks(1 << (block % ROW), vec![entry]);
                    self.map.put(number, block / ROW, generation, &changes);
                }
            }
            Operation::Snapshot(number, name, snapshot) => self.keep(number, name, snapshot)?,
            Operation::DeleteSnapshot(number, name) => self.delete_snapshot(number, &name)?,
        }
        Ok(())
    }

    /// Keeps the committed state.
    fn keep(&mut self, number: u64, name: String, snapshot: snapshots::Snapshot) -> Result<(), StoreError> {
        let volume = self.change(number)?;
        let (generation, snapshots::Snapshot { version, blocks }) = (volume.generation, snapshot);
        let replaced = volume.snapshots.insert(name, Snapshot { generation, blocks, version });
        volume.generation += 1;
        if replaced.is_some() {
            self.about.cleaning.insert(number, 0);
        }
        Ok(())
    }

    fn delete_snapshot(&mut self, number: u64, name: &str) -> Result<(), StoreError> {
        if self.change(number)?.snapshots.remove(name).is_some() {
            self.about.cleaning.insert(number, 0);
        }
        Ok(())
    }

    /// Drops the uncommitted records.
    fn forget(&mut self, number: u64) -> Result<(), StoreError> {
        let records = std::mem::take(&mut self.change(number)?.uncommitted);
        self.map.recent.displaced.extend(records.values().flat_map(|record| record.slots().collect::<Vec<_>>()));
        Ok(())
    }

    fn commit(&mut self, number: u64, upto: Version) -> Result<(), StoreError> {
        while let Some(first) = self.volume(number)?.uncommitted.first_key_value()
            && *first.0 <= upto
        {
            let volume = self.change(number)?;
            let Some((version, record)) = volume.uncommitted.pop_first() else { break };
            volume.committed = version;
            record.note(&mut volume.clients);
            let (generation, is_newer) = (volume.generation, version > volume.copied);
            self.put_record(number, generation, is_newer, &record)?;
            match record.effect {
                Effect::Nothing | Effect::Claim => {}
                Effect::Snapshot(name, blocks) => self.keep(number, name, snapshots::Snapshot { version, blocks })?,
                Effect::DeleteSnapshot(name) => self.delete_snapshot(number, &name)?,
            }
        }
        Ok(())
    }

    /// Puts the blocks of a record into the map, except where the map has newer ones.
    fn put_record(&mut self, number: u64, generation: u32, is_newer: bool, record: &Stored) -> Result<(), StoreError> {
        let version = record.version;
        for piece in &record.pieces {
            let is_clear = piece.stored.is_empty();
            let rows = rows_of(&piece.blocks());
            let rows = if is_clear { self.map.rows(number, rows)? } else { rows.collect() };
            for row in rows {
                let mut blocks = part_of(row, &piece.blocks());
                if is_clear || !is_newer {
                    let found = self.map.find(number, row, generation, blocks)?;
                    self.map.recent.discarded += if is_clear { found.stored() } else { 0 };
                    for block in bits(blocks) {
                        if !piece.changes(found.entries[block as usize], version) {
                            let slot = piece.entry(row * ROW + block, version).slot;
                            self.map.recent.displaced.extend((slot != 0).then_some(slot));
                            blocks &= !(1 << block);
                        }
                    }
                }
                let changes = match (blocks, is_clear) {
                    (0, _) => continue,
                    (u64::MAX, true) => Row::Cleared(version),
                    _ => {
                        Row::Blocks(blocks, bits(blocks).map(|block| piece.entry(row * ROW + block, version)).collect())
                    }
                };
                self.map.put(number, row, generation, &changes);
            }
        }
        Ok(())
    }

    /// Clears the written blocks of a range that is no longer part of the volume.
    fn clear_behind(&mut self, number: u64, generation: u32, blocks: Range<u64>) -> Result<(), StoreError> {
        if blocks.is_empty() {
            return Ok(());
        }
        for row in self.map.rows(number, rows_of(&blocks))? {
            let blocks = part_of(row, &blocks);
            let changes = match blocks {
                u64::MAX => Row::Cleared(Version::ZERO),
                _ => Row::Blocks(blocks, vec![Entry::cleared(Version::ZERO); blocks.count_ones() as usize]),
            };
            self.map.put(number, row, generation, &changes);
        }
        Ok(())
    }

    /// Begins a checkpoint of everything so far. The last one must have ended.
    pub fn freeze(&mut self) -> Checkpoint {
        let layer = Arc::new(std::mem::take(&mut self.map.recent));
        self.map.frozen = Some(layer.clone());
        let changed = std::mem::take(&mut self.changed);
        let generations = |volume: &Volume| {
            let mut generations: Vec<u32> = volume.snapshots.values().map(|snapshot| snapshot.generation).collect();
            generations.sort_unstable();
            generations
        };
        let about = self.about.clone();
        self.about.cleaning.clear();
        Checkpoint {
            about,
            changed: changed.iter().map(|number| (*number, self.volumes.get(number).map(encode))).collect(),
            snapshots: self.volumes.iter().map(|(number, volume)| (*number, generations(volume))).collect(),
            layer,
        }
    }

    /// Ends a checkpoint. Returns the slots that are free now.
    pub fn thaw(&mut self, done: Checkpointed) -> Vec<Slot> {
        self.map.stored = done.map;
        for (volume, next) in done.cleaning {
            // If another snapshot was deleted meanwhile, the cleaning begins again.
            self.about.cleaning.entry(volume).or_insert(next);
        }
        let mut freed = done.freed;
        freed.extend(self.map.frozen.take().iter().flat_map(|layer| &layer.displaced));
        freed
    }
}
