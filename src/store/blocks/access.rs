//! Access to one volume of a store, as the chain needs it.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::error::StoreError;
use super::rows::Entry;
use super::space::Listener;
use super::state::State;
use super::store::Store;
use super::volume::{Effect, Operation, Piece, Stored, Volume};
use crate::chain::clients::Clients;
use crate::chain::snapshots::{Snapshot, Snapshots};
use crate::chain::storage::{
    BLOCK_BYTES, Block, Change, Command, Contents, Event, Record, Storage, Uncommitted, Version, View,
};

/// The most bytes that one request reads.
const MAX_READ_BYTES: u64 = 64 << 20;
/// A volume shrinks by this many blocks at a time.
const SHRINK_BLOCKS: u64 = 4 << 20;

/// A volume of a store. Only one thread at a time may give commands. Any number may read.
pub struct StoredVolume {
    store: Arc<Store>,
    number: u64,
    events: Arc<Listener>,
}

impl Store {
    /// The names and sizes (bytes) of all volumes.
    pub fn volumes(&self) -> Result<Vec<(String, u64)>, StoreError> {
        let inner = self.reading()?;
        Ok(inner.state.volumes.values().map(|volume| (volume.name.clone(), volume.blocks * BLOCK_BYTES)).collect())
    }

    /// Makes a volume that reads as zeros. `size` is in bytes, and `since` is the chain's present epoch (see
    /// [`Contents::since`]). The volume is stable when this returns.
    pub fn create_volume(self: &Arc<Self>, name: &str, size: u64, since: u64) -> Result<(), StoreError> {
        let blocks = blocks_of(size)?;
        self.perform(Operation::Create(name.into(), blocks, since), |state| match state.find_volume(name) {
            Ok(_) => Err(StoreError::VolumeExists(name.into())),
            Err(_) => Ok(()),
        })?;
        self.flush()
    }

    /// Deletes a volume with its snapshots. Its space is free soon after.
    pub fn delete_volume(self: &Arc<Self>, name: &str) -> Result<(), StoreError> {
        let number = self.reading()?.state.find_volume(name)?;
        self.perform(Operation::Delete(number), |state| state.volume(number).map(drop))?;
        self.flush()
    }

    /// Opens a volume. `events` gets the answers to its commands, from any thread, and must not wait.
    pub fn volume(
        self: &Arc<Self>,
        name: &str,
        events: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<StoredVolume, StoreError> {
        let number = self.reading()?.state.find_volume(name)?;
        let events: Arc<Listener> = Arc::new(events);
        self.listen(&events)?;
        Ok(StoredVolume { store: self.clone(), number, events })
    }
}

impl State {
    /// The number of the volume with this name.
    pub fn find_volume(&self, name: &str) -> Result<u64, StoreError> {
        let found = self.volumes.iter().find(|(_, volume)| volume.name == name);
        found.map(|(number, _)| *number).ok_or_else(|| StoreError::NoVolume(name.into()))
    }
}

/// Converts a size in bytes.
fn blocks_of(size: u64) -> Result<u64, StoreError> {
    if size == 0 || !size.is_multiple_of(BLOCK_BYTES) { Err(StoreError::Size(size)) } else { Ok(size / BLOCK_BYTES) }
}

/// The blocks that a range of bytes touches.
fn touched(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

fn is_zeros(block: &[u8; BLOCK_BYTES as usize]) -> bool {
    *block == [0; BLOCK_BYTES as usize]
}

/// The bytes of whole blocks.
fn bytes_of(blocks: &Range<u64>) -> Range<u64> {
    blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES
}

impl StoredVolume {
    fn info<T>(&self, read: impl FnOnce(&Volume) -> T) -> Result<T, StoreError> {
        Ok(read(self.store.reading()?.state.volume(self.number)?))
    }

    fn perform(&self, operation: Operation) -> Result<(), StoreError> {
        self.store.perform(operation, |state| state.volume(self.number).map(drop))
    }

    /// The size, in bytes.
    pub fn size(&self) -> Result<u64, StoreError> {
        self.info(|volume| volume.blocks * BLOCK_BYTES)
    }

    /// Changes the size, in bytes. No record may be uncommitted if it becomes smaller. What is cut off reads as zeros
    /// if the volume grows again.
    pub fn resize(&self, size: u64) -> Result<(), StoreError> {
        let blocks = blocks_of(size)?;
        loop {
            let now = self.info(|volume| volume.blocks)?;
            let next = blocks.max(now.saturating_sub(SHRINK_BLOCKS));
            self.store.perform(Operation::Resize(self.number, next), |state| {
                let volume = state.volume(self.number)?;
                if next < volume.blocks && !volume.uncommitted.is_empty() {
                    return Err(StoreError::Uncommitted(volume.name.clone()));
                }
                Ok(())
            })?;
            if next == blocks {
                return self.store.flush();
            }
        }
    }

    /// The snapshots.
    pub fn snapshots(&self) -> Result<Snapshots, StoreError> {
        self.info(|volume| {
            let snapshots = volume
                .snapshots
                .iter()
                .map(|(name, kept)| (name.clone(), Snapshot { version: kept.version, blocks: kept.blocks }));
            Snapshots(snapshots.collect())
        })
    }

    /// Counts the blocks of a hole and of data in turn, from block `first` on. It may stop before the volume's end.
    pub(crate) fn allocation(&self, first: u64, view: View) -> Result<Vec<u64>, StoreError> {
        self.store.reading()?.state.allocation(self.number, first, view)
    }

    /// The blocks that a range touches, with `data` or zeros in that range, and the rest as it is.
    fn merged(&self, bytes: Range<u64>, data: Option<&Bytes>) -> Result<Bytes, StoreError> {
        let blocks = touched(&bytes);
        let (first, whole) = (blocks.start, bytes_of(&blocks));
        if let Some(data) = data.filter(|_| whole == bytes) {
            return Ok(data.clone());
        }
        let mut buffer = BytesMut::zeroed((whole.end - whole.start) as usize);
        let edges = [(first, bytes.start > whole.start), (blocks.end - 1, bytes.end < whole.end)];
        for (block, _) in edges.into_iter().filter(|(_, is_partial)| *is_partial) {
            let (_, old) = self.store.read_blocks(self.number, block..block + 1, View::Newest)?;
            buffer[((block - first) * BLOCK_BYTES) as usize..][..BLOCK_BYTES as usize].copy_from_slice(&old);
        }
        let changed = &mut buffer[(bytes.start - whole.start) as usize..(bytes.end - whole.start) as usize];
        match data {
            Some(data) => changed.copy_from_slice(data),
            None => changed.fill(0),
        }
        Ok(buffer.freeze())
    }

    fn pieces(&self, change: &Change) -> Result<Vec<Piece>, StoreError> {
        let bytes = change.range();
        let blocks = touched(&bytes);
        let (data, most) = match change {
            Change::Write { data, .. } => (Some(data), self.store.max_blocks()),
            Change::Clear { .. } | Change::Claim | Change::Snapshot { .. } | Change::DeleteSnapshot { .. } => {
                (None, u64::MAX)
            }
        };
        if blocks.end > self.info(|volume| volume.blocks)? || blocks.end - blocks.start > most {
            return Err(StoreError::Range { at: bytes.start, length: bytes.end - bytes.start });
        }
        let whole = bytes.start.div_ceil(BLOCK_BYTES)..bytes.end / BLOCK_BYTES;
        let (cleared, written) = if data.is_some() || whole.is_empty() {
            (None, vec![bytes])
        } else {
            let edges = [bytes.start..whole.start * BLOCK_BYTES, whole.end * BLOCK_BYTES..bytes.end];
            (Some(Piece { first: whole.start, count: whole.end - whole.start, stored: Vec::new() }), edges.into())
        };
        // All reads come before the first write. If one finds a damaged block, no slot has been taken.
        let written = written.into_iter().filter(|bytes| !bytes.is_empty());
        let contents = written.map(|bytes| Ok((bytes.start / BLOCK_BYTES, self.merged(bytes, data)?)));
        let mut pieces = Vec::from_iter(cleared);
        for (mut first, data) in contents.collect::<Result<Vec<_>, StoreError>>()? {
            // Blocks of zeros get no slot. Databases fill their logs with them in advance, which reserves nothing here:
            // new content always goes to other slots.
            for run in data.as_chunks().0.chunk_by(|one, next| is_zeros(one) == is_zeros(next)) {
                let data = run.as_flattened();
                let stored = if is_zeros(&run[0]) { Vec::new() } else { self.store.store(self.number, first, data)? };
                pieces.push(Piece { first, count: run.len() as u64, stored });
                first += run.len() as u64;
            }
        }
        Ok(pieces)
    }

    fn append(&self, record: &Record) -> Result<(), StoreError> {
        let Record { version, client, request, generation, ref change } = *record;
        let check = |state: &State| {
            let last = state.volume(self.number)?.last();
            if version > last { Ok(()) } else { Err(StoreError::Order { given: version, last }) }
        };
        check(&self.store.reading()?.state)?;
        let pieces = self.pieces(change)?;
        let stored = Stored { version, client, request, generation, effect: Effect::of(change), pieces };
        self.store.perform(Operation::Append(self.number, stored), check)
    }

    fn begin(&self, last: Version, clients: Clients, kept: &Snapshots) -> Result<(), StoreError> {
        self.perform(Operation::Begin(self.number, last, clients))?;
        let mut others = self.snapshots()?.0;
        others.retain(|name, snapshot| kept.0.get(name) != Some(snapshot));
        others.into_keys().try_for_each(|name| self.perform(Operation::DeleteSnapshot(self.number, name)))
    }

    fn install(&self, blocks: &[Block]) -> Result<(), StoreError> {
        let size = self.info(|volume| volume.blocks)?;
        let is_wrong = |block: &&Block| {
            block.number >= size || block.data.as_ref().is_some_and(|data| data.len() as u64 != BLOCK_BYTES)
        };
        if let Some(wrong) = blocks.iter().find(is_wrong) {
            return Err(StoreError::Range { at: wrong.number.saturating_mul(BLOCK_BYTES), length: BLOCK_BYTES });
        }
        // A block that is unwritten on both nodes gets no entry in the map.
        let mut changes = Vec::with_capacity(blocks.len());
        for block in blocks {
            let old = || self.versions_in(block.number..block.number + 1, View::Newest);
            if block.version != Version::ZERO || block.data.is_some() || old()? != [Version::ZERO] {
                changes.push(block);
            }
        }
        for blocks in changes.chunks(self.store.max_blocks() as usize) {
            let data: Vec<&[u8]> = blocks.iter().filter_map(|block| block.data.as_deref()).collect();
            let mut stored = self.store.store(self.number, blocks[0].number, &data.concat())?.into_iter();
            let installed = blocks.iter().map(|Block { number, version, data }| {
                let (slot, checksum) = data.as_ref().and_then(|_| stored.next()).unwrap_or_default();
                (*number, Entry { slot, checksum, version: *version })
            });
            self.perform(Operation::Install(self.number, installed.collect()))?;
        }
        Ok(())
    }

    /// The versions of blocks. Those that were never written, or are behind the end, have [`Version::ZERO`].
    fn versions_in(&self, blocks: Range<u64>, view: View) -> Result<Vec<Version>, StoreError> {
        let entries = self.store.reading()?.state.entries(self.number, blocks, view)?;
        Ok(entries.into_iter().map(|entry| entry.map_or(Version::ZERO, |entry| entry.version)).collect())
    }
}

impl Storage for StoredVolume {
    type Error = StoreError;

    fn contents(&self) -> Result<Contents, StoreError> {
        self.info(|volume| Contents { since: volume.since, last: volume.last(), clients: volume.all_clients() })
    }

    fn give(&self, command: Command) -> Result<(), StoreError> {
        let answer = match command {
            Command::Enter { since, uncommitted } => {
                let commit = match uncommitted {
                    Uncommitted::Commit => true,
                    Uncommitted::Forget => false,
                };
                self.perform(Operation::Enter(self.number, since, commit))?;
                Event::Entered { since, snapshots: self.snapshots()? }
            }
            Command::Append(record) => return self.append(&record),
            Command::Commit(upto) => return self.perform(Operation::Commit(self.number, upto)),
            Command::Sync { upto } => Event::Synced { upto },
            Command::Begin { last, clients, snapshots } => return self.begin(last, clients, &snapshots),
            Command::Keep { name, snapshot } => return self.perform(Operation::Snapshot(self.number, name, snapshot)),
            Command::Install(blocks) => return self.install(&blocks),
            Command::Grow { blocks } => return self.resize(blocks * BLOCK_BYTES),
        };
        let events = self.events.clone();
        self.store.flush_then(Box::new(move || events(answer)))
    }

    fn read(&self, at: u64, length: u32, view: View) -> Result<Bytes, StoreError> {
        let size = self.info(|volume| match view {
            View::Committed | View::Newest => Ok(volume.blocks),
            View::Snapshot(version) => Ok(volume.snapshot(version)?.blocks),
        })??;
        let blocks = touched(&(at..at.saturating_add(length.into())));
        if blocks.end > size || u64::from(length) > MAX_READ_BYTES {
            return Err(StoreError::Range { at, length: length.into() });
        }
        let (_, data) = self.store.read_blocks(self.number, blocks.clone(), view)?;
        let before = (at - blocks.start * BLOCK_BYTES) as usize;
        Ok(data.slice(before..before + length as usize))
    }

    fn versions(&self, blocks: Range<u64>) -> Result<Vec<Version>, StoreError> {
        self.versions_in(blocks, View::Newest)
    }

    fn differing(&self, first: u64, versions: &[Version], view: View) -> Result<Vec<Block>, StoreError> {
        let now = self.versions_in(first..first + versions.len() as u64, view)?;
        let differing: Vec<u64> =
            (first..).zip(now.iter().zip(versions)).filter(|(_, (a, b))| a != b).map(|(number, _)| number).collect();
        let mut blocks = Vec::with_capacity(differing.len());
        for run in differing.chunk_by(|a, b| b - a == 1) {
            let numbers = run[0]..run[0] + run.len() as u64;
            let (entries, data) = self.store.read_blocks(self.number, numbers.clone(), view)?;
            blocks.extend(numbers.zip(entries).enumerate().map(|(at, (number, entry))| Block {
                number,
                version: entry.map_or(Version::ZERO, |entry| entry.version),
                data: entry.filter(|entry| entry.slot != 0).map(|_| data.slice(bytes_at(at))),
            }));
        }
        Ok(blocks)
    }

    fn unwritten(&self, first: u64, view: View) -> Result<u64, StoreError> {
        self.store.reading()?.state.unwritten(self.number, first, view)
    }
}

/// The bytes of the block at this position of a buffer.
fn bytes_at(position: usize) -> Range<usize> {
    position * BLOCK_BYTES as usize..(position + 1) * BLOCK_BYTES as usize
}
