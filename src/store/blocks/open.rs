//! Opens a store: checks whose it is, and reads the journal.
//!
//! ```text
//! header = "lockstep blocks\0" · format u32 · 0 u32 · identity u64 · checksum u64      (the file's first block)
//! ```

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::error::{END_OF_BLOCKS, HEADER_OF_BLOCKS, JOURNAL, StoreError, io};
use super::index::{About, Index, read};
use super::journal::{Journal, Position};
use super::medium::{DiskFile, Medium};
use super::slots::{Slot, Slots};
use super::space::reserve;
use super::state::State;
use super::store::{Options, Store};
use super::volume::Operation;
use crate::chain::storage::BLOCK_BYTES;

/// The newest format that this program reads, and the one that it writes.
const FORMAT: u32 = 1;
const MAGIC: &[u8; 16] = b"lockstep blocks\0";
const HEADER: usize = 40;

/// The names of the files.
pub(crate) const BLOCKS: &str = "blocks";
pub(crate) const INDEX: &str = "index.redb";
/// The directory into which a node moves damaged files.
pub(crate) const DAMAGED: &str = "damaged";
/// The directory beside them in which a node keeps the logs of virtual machines.
pub const LOGS: &str = "logs";
/// The directory beside them in which a node keeps the root images that it has fetched, unless it is given another.
pub const IMAGES: &str = "images";

impl Store {
    /// Opens the store in a directory, or makes a new one in an empty directory. It checks the whole database.
    pub fn open(directory: &Path, options: Options) -> Result<Arc<Self>, StoreError> {
        std::fs::create_dir_all(directory).map_err(io("make the store's directory"))?;
        refuse_foreign(directory)?;
        let blocks = DiskFile::open(&directory.join(BLOCKS)).map_err(io("open the file of blocks"))?;
        match blocks.file().try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StoreError::InUse(directory.into())),
            Err(TryLockError::Error(source)) => return Err(StoreError::Io { what: "lock the store", source }),
        }
        blocks.drop_cache().map_err(io("flush the file of blocks"))?;
        // Look before the database is opened, because that may change it.
        read_header(&blocks)?;
        let index = DiskFile::open(&directory.join(INDEX)).map_err(io("open the store's database"))?;
        index.drop_cache().map_err(io("flush the store's database"))?;
        File::open(directory).and_then(|file| file.sync_all()).map_err(io("sync the store's directory"))?;
        // `redb` panics at some kinds of damage.
        let open = AssertUnwindSafe(|| Self::open_on(Arc::new(blocks), Arc::new(index), options));
        catch_unwind(open).unwrap_or(Err(StoreError::Damaged("the store's database")))
    }

    /// Whether a process has opened the store in this directory.
    pub fn is_in_use(directory: &Path) -> bool {
        File::open(directory.join(BLOCKS)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Opens the store in two files.
    pub fn open_on(
        blocks: Arc<dyn Medium>,
        index_file: Arc<dyn Medium>,
        options: Options,
    ) -> Result<Arc<Self>, StoreError> {
        let header = read_header(&*blocks)?;
        let length = |blocks: &dyn Medium| blocks.len().map_err(io("find the size of the file of blocks"));
        // Whoever opens the database may change it. If the disk is full, the reserve is there from earlier.
        reserve(&*index_file, 1, &options)?;
        let index = Index::open(index_file.clone(), options.cache_bytes)?;
        let contents = match index.load(length(&*blocks)? / BLOCK_BYTES)? {
            Some(contents) => contents,
            None if header.is_some() => return Err(StoreError::Damaged("the store's database")),
            None => {
                index.create(&new_store(&options))?;
                index.load(0)?.ok_or(StoreError::Damaged("the store's database"))?
            }
        };
        let about = contents.about.clone();
        if about.node != options.node {
            return Err(StoreError::OtherNode { found: about.node, wanted: options.node });
        }
        let journal_end = Journal::end(about.half_blocks);
        match header {
            Some(identity) if identity == about.identity => {}
            // The making of a new store was interrupted.
            None if about.journal == FIRST => write_header(&*blocks, about.identity, journal_end * BLOCK_BYTES)
                .map_err(io("make the file of blocks"))?,
            Some(_) | None => return Err(StoreError::Damaged(HEADER_OF_BLOCKS)),
        }
        let (mut state, mut slots) = State::new(contents);
        slots.grow(length(&*blocks)? / BLOCK_BYTES);
        mark(&mut slots, 0..journal_end)?;
        let uncommitted = state.volumes.values().flat_map(|volume| volume.uncommitted.values());
        mark(&mut slots, uncommitted.flat_map(|record| record.slots()))?;
        let mut journal = Journal::new(blocks.clone(), about.identity, about.half_blocks, about.journal);
        replay(&mut journal, &*blocks, &mut state, &mut slots)?;
        let store = Self::assemble((blocks, index_file), index, (state, slots), journal, options);
        store.find_holes()?;
        // From here on the journal is not needed, with whatever is behind its end.
        store.checkpoint()?;
        Ok(store)
    }
}

/// The name of the damaged file, if that is why a store cannot be opened. An error of the disk is no damage.
pub(crate) fn damaged_file(error: &StoreError) -> Option<&'static str> {
    let is_damage = |error: &io::Error| error.raw_os_error().is_none();
    match error {
        StoreError::Damaged(HEADER_OF_BLOCKS | END_OF_BLOCKS | JOURNAL) => Some(BLOCKS),
        StoreError::Io { source, .. } if source.kind() == io::ErrorKind::UnexpectedEof => Some(BLOCKS),
        StoreError::Damaged(_) => Some(INDEX),
        StoreError::Index(error) => match &**error {
            redb::Error::Io(error) => is_damage(error).then_some(INDEX),
            redb::Error::PreviousIo => None,
            _ => Some(INDEX),
        },
        _ => None,
    }
}

/// Fails if a new store would be made among other files: the directory may be the wrong one. A store that exists opens
/// whatever was put beside it.
fn refuse_foreign(directory: &Path) -> Result<(), StoreError> {
    let mut magic = [0; MAGIC.len()];
    if File::open(directory.join(BLOCKS)).and_then(|mut file| file.read_exact(&mut magic)).is_ok() && magic == *MAGIC {
        return Ok(());
    }
    for item in directory.read_dir().map_err(io("list the store's directory"))? {
        let name = item.map_err(io("list the store's directory"))?.file_name();
        if ![BLOCKS, INDEX, LOGS, IMAGES, DAMAGED, "lost+found"].iter().any(|known| name == *known) {
            return Err(StoreError::Foreign(directory.join(name)));
        }
    }
    Ok(())
}

const FIRST: Position = Position { sequence: 1, half: 0, block: 0 };

fn new_store(options: &Options) -> About {
    About {
        node: options.node,
        identity: options.identity,
        half_blocks: options.journal_bytes / 2 / BLOCK_BYTES,
        journal: FIRST,
        next_volume: 1,
        cleaning: Default::default(),
    }
}

/// Reads the identity of a file of blocks. `None`: the file is new.
fn read_header(blocks: &dyn Medium) -> Result<Option<u64>, StoreError> {
    let mut header = [0; HEADER];
    if blocks.len().map_err(io("find the size of the file of blocks"))? >= BLOCK_BYTES {
        blocks.read(0, &mut header).map_err(io("read the header of the file of blocks"))?;
    }
    if header == [0; HEADER] {
        return Ok(None);
    }
    let damaged = StoreError::Damaged(HEADER_OF_BLOCKS);
    let (content, checksum) = header.split_at(HEADER - 8);
    let Some((MAGIC, rest)) = content.split_first_chunk() else { return Err(damaged) };
    let (format, identity) = (rest.first_chunk().copied(), rest.last_chunk().copied());
    match format.map(u32::from_le_bytes) {
        Some(found) if found > FORMAT => Err(StoreError::Newer { found, known: FORMAT }),
        Some(FORMAT) if checksum == xxh3_64(content).to_le_bytes() => Ok(identity.map(u64::from_le_bytes)),
        Some(_) | None => Err(damaged),
    }
}

/// Makes a new file of blocks, with room for the journal.
fn write_header(blocks: &dyn Medium, identity: u64, length: u64) -> io::Result<()> {
    let length = length.next_multiple_of(64 * BLOCK_BYTES);
    blocks.allocate(length)?;
    blocks.set_len(length)?;
    let mut header = Vec::from(MAGIC);
    header.extend(FORMAT.to_le_bytes());
    header.extend([0; 4]);
    header.extend(identity.to_le_bytes());
    header.extend(xxh3_64(&header).to_le_bytes());
    // The length must be stable before the header is.
    blocks.sync_data()?;
    blocks.write(0, &header)?;
    blocks.sync_data()
}

fn mark(slots: &mut Slots, used: impl Iterator<Item = Slot>) -> Result<(), StoreError> {
    for slot in used {
        if !slots.mark(slot) {
            return Err(StoreError::Damaged("the list of used slots"));
        }
    }
    Ok(())
}

/// Carries out the operations of the journal.
fn replay(journal: &mut Journal, blocks: &dyn Medium, state: &mut State, slots: &mut Slots) -> Result<(), StoreError> {
    let mut last = None;
    let mut is_second_half = false;
    loop {
        match journal.read().map_err(io("read the journal"))? {
            Some(batch) => {
                if let Some(operations) = last.replace(decode(&batch)?) {
                    apply(operations, state, slots)?;
                }
            }
            None if is_second_half => break,
            None => {
                is_second_half = true;
                journal.switch();
            }
        }
    }
    let Some(operations) = last else { return Ok(()) };
    // The power may have failed before the data of the last batch was stable. Then nobody was told that it is.
    if has_data(&operations, blocks) {
        return apply(operations, state, slots);
    }
    tracing::warn!(operations = operations.len(), "the last flush before the crash was not complete");
    Ok(())
}

fn decode(mut batch: &[u8]) -> Result<Vec<Operation>, StoreError> {
    let mut operations = Vec::new();
    while !batch.is_empty() {
        let (operation, rest) = read(batch, JOURNAL)?;
        operations.push(operation);
        batch = rest;
    }
    Ok(operations)
}

fn has_data(operations: &[Operation], blocks: &dyn Medium) -> bool {
    let mut data = vec![0; BLOCK_BYTES as usize];
    operations
        .iter()
        .flat_map(Operation::stored)
        .all(|(slot, checksum)| blocks.read(slot * BLOCK_BYTES, &mut data).is_ok() && xxh3_64(&data) == checksum)
}

fn apply(operations: Vec<Operation>, state: &mut State, slots: &mut Slots) -> Result<(), StoreError> {
    for operation in operations {
        mark(slots, operation.stored().into_iter().map(|(slot, _)| slot))?;
        state.apply(operation)?;
    }
    Ok(())
}
