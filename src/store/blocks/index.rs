//! The database of a store: the map of the blocks, the volumes, and the used slots, as of the last checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;

use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, Table, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::{END_OF_BLOCKS, StoreError, index};
use super::journal::Position;
use super::map::{Key, Layer, decode, merge};
use super::medium::{Medium, Shared};
use super::rows::{Generations, prune};
use super::slots::{Slot, Slots};
use super::volume::Volume;

const MAP: TableDefinition<'_, Key, &[u8]> = TableDefinition::new("map");
const VOLUMES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("volumes");
/// A bit for each slot that the map uses, in chunks of 4 KiB.
const SLOTS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("slots");
const ABOUT: TableDefinition<'_, (), &[u8]> = TableDefinition::new("about");

/// The slots in one chunk of the bit map.
const CHUNK: u64 = 8 * 4096;
/// The most rows that one checkpoint cleans.
const CLEANED_ROWS: usize = 16 << 10;

/// Facts about the store as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The node that the store belongs to.
    pub node: u32,
    /// A random number that the file of blocks has too.
    pub identity: u64,
    /// The size of a half of the journal, in blocks.
    pub half_blocks: u64,
    /// The first batch that the database does not contain.
    pub journal: Position,
    /// The number of the next volume.
    pub next_volume: u64,
    /// The volumes, also deleted ones, whose rows have entries that nobody sees any more, and the next row to clean.
    pub cleaning: BTreeMap<u64, u64>,
}

/// What a checkpoint writes.
pub struct Checkpoint {
    /// Facts about the store.
    pub about: About,
    /// The changed volumes; `None` for a deleted one.
    pub changed: BTreeMap<u64, Option<Vec<u8>>>,
    /// The generations that the snapshots of each volume have ended.
    pub snapshots: BTreeMap<u64, Vec<u32>>,
    /// The changes of the map.
    pub layer: Arc<Layer>,
}

/// What a checkpoint has done.
pub struct Checkpointed {
    /// Slots that are free now, besides the layer's displaced ones.
    pub freed: Vec<Slot>,
    /// How far the cleaning has come. Volumes that are not here are clean.
    pub cleaning: BTreeMap<u64, u64>,
    /// The new state of the map.
    pub map: ReadOnlyTable<Key, &'static [u8]>,
}

/// The content of the database.
pub struct Contents {
    /// Facts about the store.
    pub about: About,
    /// The volumes.
    pub volumes: BTreeMap<u64, Volume>,
    /// The slots that the map uses.
    pub slots: Slots,
    /// The map.
    pub map: ReadOnlyTable<Key, &'static [u8]>,
}

/// Encodes a value for the database or the journal.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).expect("plain words and numbers")
}

/// Decodes a value and returns the rest of the bytes.
pub fn read<'a, T: DeserializeOwned>(bytes: &'a [u8], what: &'static str) -> Result<(T, &'a [u8]), StoreError> {
    let config = bincode::config::standard().with_limit::<{ 64 << 20 }>();
    let (value, length) = bincode::serde::decode_from_slice(bytes, config).map_err(|_| StoreError::Damaged(what))?;
    Ok((value, &bytes[length..]))
}

/// The database.
pub struct Index {
    db: Database,
}

impl Index {
    /// Opens and checks the database, or creates an empty one.
    pub fn open(medium: Arc<dyn Medium>, cache_bytes: usize) -> Result<Self, StoreError> {
        let mut builder = Database::builder();
        // `redb` checks no checksums when it reads pages, so a damaged map could hide blocks. The check also rebuilds the
        // list of free pages. After a commit in two phases, it never goes back to an older one.
        builder.set_cache_size(cache_bytes).set_check_integrity_on_open(true);
        Ok(Index { db: builder.create_with_backend(Shared(medium)).map_err(index)? })
    }

    /// Writes the facts of a new store.
    pub fn create(&self, about: &About) -> Result<(), StoreError> {
        let transaction = self.db.begin_write().map_err(index)?;
        transaction.open_table(MAP).map_err(index)?;
        transaction.open_table(VOLUMES).map_err(index)?;
        transaction.open_table(SLOTS).map_err(index)?;
        transaction.open_table(ABOUT).map_err(index)?.insert((), &encode(about)[..]).map_err(index)?;
        transaction.commit().map_err(index)
    }

    /// Reads the database, except for the map, for a file of so many slots. `None`: the store is new.
    pub fn load(&self, file_slots: u64) -> Result<Option<Contents>, StoreError> {
        let reading = self.db.begin_read().map_err(index)?;
        let about = match reading.open_table(ABOUT) {
            Ok(table) => table,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(error) => return Err(index(error)),
        };
        let Some(about) = about.get(()).map_err(index)? else { return Ok(None) };
        let about = read(about.value(), "the database's head")?.0;
        let mut volumes = BTreeMap::new();
        for item in reading.open_table(VOLUMES).map_err(index)?.iter().map_err(index)? {
            let (number, bytes) = item.map_err(index)?;
            volumes.insert(number.value(), read(bytes.value(), "a volume's record")?.0);
        }
        let mut slots = Slots::default();
        slots.grow(file_slots);
        for item in reading.open_table(SLOTS).map_err(index)?.iter().map_err(index)? {
            let (chunk, bits) = item.map_err(index)?;
            if !slots.load(chunk.value() * CHUNK, bits.value()) {
                return Err(StoreError::Damaged(END_OF_BLOCKS));
            }
        }
        Ok(Some(Contents { about, volumes, slots, map: reading.open_table(MAP).map_err(index)? }))
    }

    /// Writes a checkpoint. It is stable when this returns.
    pub fn write(&self, checkpoint: Checkpoint) -> Result<Checkpointed, StoreError> {
        let Checkpoint { mut about, changed, snapshots, layer } = checkpoint;
        let mut transaction = self.db.begin_write().map_err(index)?;
        // No quick repair: it would write a bit map of all pages with each checkpoint, which `open` does not read.
        transaction.set_two_phase_commit(true);
        let mut freed = Vec::new();
        {
            let mut volumes = transaction.open_table(VOLUMES).map_err(index)?;
            for (number, volume) in &changed {
                match volume {
                    Some(bytes) => drop(volumes.insert(number, &bytes[..]).map_err(index)?),
                    None => drop(volumes.remove(number).map_err(index)?),
                }
            }
            let mut map = transaction.open_table(MAP).map_err(index)?;
            merge_layer(&mut map, &layer, &snapshots, &mut freed)?;
            about.cleaning = clean(&mut map, &about.cleaning, &snapshots, &mut freed)?;
            let mut slots = transaction.open_table(SLOTS).map_err(index)?;
            mark_slots(&mut slots, layer.rows.values().flat_map(|row| row.slots()), &freed)?;
            transaction.open_table(ABOUT).map_err(index)?.insert((), &encode(&about)[..]).map_err(index)?;
        }
        transaction.commit().map_err(index)?;
        let map = self.db.begin_read().map_err(index)?.open_table(MAP).map_err(index)?;
        Ok(Checkpointed { freed, cleaning: about.cleaning, map })
    }
}

type MapTable<'a> = Table<'a, Key, &'static [u8]>;

/// Reads the rows of the same blocks.
fn read_generations(map: &MapTable, volume: u64, row: u64) -> Result<Generations, StoreError> {
    let items = map.range((volume, row, 0)..=(volume, row, u32::MAX)).map_err(index)?;
    items
        .map(|item| {
            let (key, bytes) = item.map_err(index)?;
            Ok((key.value().2, decode(bytes.value())?))
        })
        .collect()
}

/// Writes the rows that differ from `old`.
fn write_generations(
    map: &mut MapTable,
    (volume, row): (u64, u64),
    old: &Generations,
    new: &Generations,
) -> Result<(), StoreError> {
    for generation in old.keys().filter(|generation| !new.contains_key(generation)) {
        map.remove((volume, row, *generation)).map_err(index)?;
    }
    for (generation, changed) in new.iter().filter(|(generation, row)| old.get(generation) != Some(row)) {
        map.insert((volume, row, *generation), &changed.encode()[..]).map_err(index)?;
    }
    Ok(())
}

fn merge_layer(
    map: &mut MapTable,
    layer: &Layer,
    snapshots: &BTreeMap<u64, Vec<u32>>,
    freed: &mut Vec<Slot>,
) -> Result<(), StoreError> {
    let mut changes = layer.rows.iter().peekable();
    while let Some(((volume, row, _), _)) = changes.peek().copied() {
        let old = read_generations(map, *volume, *row)?;
        let mut new = old.clone();
        while let Some(((_, _, generation), change)) = changes.next_if(|((v, r, _), _)| (v, r) == (volume, row)) {
            merge(new.entry(*generation).or_default(), change, freed);
        }
        freed.extend(prune(&mut new, snapshots.get(volume).map_or(&[], |generations| generations)));
        write_generations(map, (*volume, *row), &old, &new)?;
    }
    Ok(())
}

/// Removes the entries that nobody sees any more, for a limited number of rows. Returns where to go on.
fn clean(
    map: &mut MapTable,
    cleaning: &BTreeMap<u64, u64>,
    snapshots: &BTreeMap<u64, Vec<u32>>,
    freed: &mut Vec<Slot>,
) -> Result<BTreeMap<u64, u64>, StoreError> {
    let mut left = cleaning.clone();
    let mut budget = CLEANED_ROWS;
    for (volume, first) in cleaning {
        let keys = map.range((*volume, *first, 0)..=(*volume, u64::MAX, u32::MAX)).map_err(index)?;
        let keys = keys.take(budget).map(|item| Ok(item.map_err(index)?.0.value().1));
        let mut rows = keys.collect::<Result<Vec<u64>, StoreError>>()?;
        budget -= rows.len();
        rows.dedup();
        for row in &rows {
            let old = read_generations(map, *volume, *row)?;
            let mut new = old.clone();
            match snapshots.get(volume) {
                Some(snapshots) => freed.extend(prune(&mut new, snapshots)),
                None => freed.extend(std::mem::take(&mut new).values().flat_map(|row| row.slots())),
            }
            write_generations(map, (*volume, *row), &old, &new)?;
        }
        match rows.last() {
            Some(last) if budget == 0 => drop(left.insert(*volume, last + 1)),
            Some(_) | None => drop(left.remove(volume)),
        }
        if budget == 0 {
            break;
        }
    }
    Ok(left)
}

fn mark_slots(
    table: &mut Table<u64, &'static [u8]>,
    used: impl Iterator<Item = Slot>,
    freed: &[Slot],
) -> Result<(), StoreError> {
    let mut chunks: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    // A slot of the layer may be freed at once. So the freed ones come last.
    for (slot, is_used) in used.map(|slot| (slot, true)).chain(freed.iter().map(|slot| (*slot, false))) {
        let chunk = match chunks.entry(slot / CHUNK) {
            std::collections::btree_map::Entry::Occupied(chunk) => chunk.into_mut(),
            std::collections::btree_map::Entry::Vacant(place) => {
                let stored = table.get(slot / CHUNK).map_err(index)?;
                place.insert(stored.map_or_else(|| vec![0; CHUNK as usize / 8], |bits| bits.value().to_vec()))
            }
        };
        let (byte, bit) = ((slot % CHUNK / 8) as usize, 1 << (slot % 8));
        if is_used { chunk[byte] |= bit } else { chunk[byte] &= !bit }
    }
    for (number, bits) in &chunks {
        table.insert(number, &bits[..]).map_err(index)?;
    }
    Ok(())
}
