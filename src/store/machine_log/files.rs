//! Stores the log of a node in files.
//!
//! A file is a *segment*: a record with the node's state, then records with entries. A change of the state begins a new
//! segment, so it takes effect as a whole. The entries of a log are those that follow one another: a state may say that
//! the log ends earlier, and so cut off entries at the end of older segments. Segments without needed entries are
//! removed.
//!
//! The last segment has zeros behind its records. A flush of records that overwrite them writes none of the file
//! system's metadata.
//!
//! Only the last segment can end in a record that was not written in full when the host failed. Everything else that
//! cannot be read is damage, and an error.

pub(super) mod copies;
mod record;
mod scrub;
mod segment;
mod sizes;

use super::node::{NodeState, Record};
use super::{Batch, NodeId};
use crate::blocks::medium::DiskFile;
use record::{Header, RecordKind};
use segment::SegmentReader;
use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub use record::Flaw;
pub(super) use scrub::Scrub;
pub(super) use sizes::Sizes;

/// Bytes of the file that keeps space for the node's own state. It is removed when a state must be written and the disk
/// is full.
const RESERVE_BYTES: usize = 256 << 10;
const RESERVE: &str = "reserve";

/// The bytes of zeros that follow a record which makes its segment longer.
const AHEAD_BYTES: u64 = 256 << 10;
/// None follow while flushes have more bytes than this: writing them would cost more than the metadata.
const SHORT_BYTES: u64 = 8 << 10;

/// How many places are remembered at which readers have stopped. Any other entry is searched from the start of its segment.
const CURSORS: usize = 64;

/// The files of a log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// An operation failed. The node cannot go on.
    #[error("cannot {what} {}", path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The disk is full. Nothing was written, and what was written before is intact.
    #[error("the disk is full: {} takes no more entries", .0.display())]
    Full(PathBuf),
    /// A flush has failed. Nobody knows what the disk holds, so this copy of the log must not be used any more.
    #[error("a flush of {} has failed: a new copy must replace this one", .0.display())]
    Left(PathBuf),
    /// A file does not hold what was written to it.
    #[error("{} is damaged at byte {offset}: {flaw}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where the damaged record begins.
        offset: u64,
        /// What is wrong with it.
        flaw: Flaw,
    },
}

impl FilesError {
    /// For `map_err`: `what` failed for `path`.
    pub(super) fn io<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> FilesError + 'a {
        move |source| FilesError::Io { what, path: path.to_owned(), source }
    }
}

/// A segment, and which entries of the log are in it.
#[derive(Clone, Debug)]
struct Segment {
    path: PathBuf,
    /// Number of its first entry.
    first: u64,
    /// The number after that of its last entry which belongs to the log.
    end: u64,
}

/// Where a reader goes on.
#[derive(Clone, Debug)]
struct Cursor {
    entry: u64,
    path: PathBuf,
    offset: u64,
}

/// A record that cannot be read.
#[derive(Clone, Debug)]
struct Damage {
    /// Number of its first entry.
    entry: u64,
    path: PathBuf,
    offset: u64,
}

/// The files of one log.
#[derive(Debug)]
pub struct LogFiles {
    directory: PathBuf,
    segment_bytes: u64,
    segments: VecDeque<Segment>,
    /// The number in the name of the next segment.
    next_number: u64,
    /// The last segment.
    file: File,
    /// Bytes of its records, and of the whole file.
    length: u64,
    allocated: u64,
    /// Bytes of the last segment that survive a power failure.
    flushed: u64,
    /// Bytes of the last flush.
    last_flush_bytes: u64,
    state: NodeState,
    records: u64,
    cursors: VecDeque<Cursor>,
    damage: Option<Damage>,
}

impl LogFiles {
    /// Opens the log in `directory`, which is created if it is missing. A segment that has reached `segment_bytes`
    /// gets no more entries. When this returns, everything that the log holds is stable.
    pub fn open(directory: &Path, segment_bytes: u64) -> Result<Self, FilesError> {
        fs::create_dir_all(directory).map_err(|error| match is_full(&error) {
            true => FilesError::Full(directory.to_owned()),
            false => FilesError::io("create", directory)(error),
        })?;
        sync_directory(&directory.join(".."))?;
        if copies::is_left(directory)? {
            return Err(FilesError::Left(directory.to_owned()));
        }
        let mut numbers = Vec::new();
        for entry in fs::read_dir(directory).map_err(FilesError::io("list", directory))? {
            let path = entry.map_err(FilesError::io("list", directory))?.path();
            match path.extension().and_then(|extension| extension.to_str()) {
                // A segment that was not complete. Nobody was told of it.
                Some("new") => fs::remove_file(&path).map_err(FilesError::io("remove", &path))?,
                Some("log") => numbers.extend(path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok())),
                Some(_) | None => {}
            }
        }
        numbers.sort_unstable();
        let Some(last) = numbers.last().copied() else { return Self::create(directory, segment_bytes) };
        let mut segments = VecDeque::<Segment>::new();
        let mut state = NodeState::default();
        for number in numbers {
            let path = segment_path(directory, number);
            state = SegmentReader::open(&path)?.state()?;
            cut(&mut segments, state.log.end);
            segments.push_back(Segment { path, first: state.log.end, end: state.log.end });
            if let [.., before, this] = segments.make_contiguous() {
                // Only the last segment is read in full here.
                before.end = this.first;
            }
        }
        let path = segment_path(directory, last);
        // An earlier process may have seen a flush fail, and left no mark.
        DiskFile::open(&path).and_then(|file| file.drop_cache()).map_err(FilesError::io("flush", &path))?;
        let (end, length) = SegmentReader::open(&path)?.end()?;
        if let (Some(end), Some(segment)) = (end, segments.back_mut()) {
            state.log.end = end;
            segment.end = end;
        }
        let file = OpenOptions::new().write(true).open(&path).map_err(FilesError::io("open", &path))?;
        file.set_len(length).and_then(|()| file.sync_all()).map_err(FilesError::io("cut off", &path))?;
        let mut files = LogFiles {
            directory: directory.to_owned(),
            segment_bytes,
            segments,
            next_number: last + 1,
            file,
            length,
            allocated: length,
            flushed: length,
            last_flush_bytes: 0,
            state,
            records: 0,
            cursors: VecDeque::new(),
            damage: None,
        };
        // A process that was killed may have given the last segment its name, and told nobody of it yet.
        sync_directory(directory)?;
        files.remove_unneeded()?;
        files.reserve();
        Ok(files)
    }

    fn create(directory: &Path, segment_bytes: u64) -> Result<Self, FilesError> {
        let state = NodeState::default();
        let (path, file, length) = create_segment(directory, 1, &state)?;
        let files = LogFiles {
            directory: directory.to_owned(),
            segment_bytes,
            segments: VecDeque::from([Segment { path, first: 0, end: 0 }]),
            next_number: 2,
            file,
            length,
            allocated: length,
            flushed: length,
            last_flush_bytes: 0,
            state,
            records: 0,
            cursors: VecDeque::new(),
            damage: None,
        };
        files.reserve();
        Ok(files)
    }

    /// The state that the files hold.
    pub fn state(&self) -> &NodeState {
        &self.state
    }

    /// How many records were written since the log was opened.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Makes stable what was written. Returns how many records are stable, counted since the log was opened.
    ///
    /// After an error nobody knows what the disk holds, not even after reading it, since the kernel may return what it
    /// could not write. So the log is marked as one that must not be used again.
    pub fn flush(&mut self) -> Result<u64, FilesError> {
        self.file.sync_data().map_err(|error| self.leave(error))?;
        self.last_flush_bytes = self.length - std::mem::replace(&mut self.flushed, self.length);
        Ok(self.records)
    }

    /// Marks the log as one that must not be used again, because a flush has failed. Returns the error for that.
    fn leave(&self, error: io::Error) -> FilesError {
        tracing::error!("cannot flush {}: {error}", self.directory.display());
        if let Err(error) = copies::leave(&self.directory) {
            tracing::error!(error = &error as &dyn std::error::Error, "a log that is left has no mark yet");
        }
        FilesError::Left(self.directory.clone())
    }

    /// Writes a record. A state is stable when this returns, and so is everything before it. Entries are stable after
    /// the next [`flush`](Self::flush). After [`FilesError::Full`] the log is as it was before. If there is not even
    /// space for a state, the node must open the log again later, because it cannot promise anything now.
    pub fn write(&mut self, record: &Record) -> Result<(), FilesError> {
        match record {
            Record::State(state) => self.begin_segment(state).map(|()| self.note_written(record)),
            Record::Entries(_) => self.write_entries(std::slice::from_ref(record)),
        }
    }

    /// The same for several records with entries, which take one system call. None is written if they do not all fit.
    pub(super) fn write_entries(&mut self, records: &[Record]) -> Result<(), FilesError> {
        if self.length >= self.segment_bytes {
            self.begin_segment(&self.state.clone())?;
        }
        let (mut bytes, mut end) = (Vec::new(), self.state.log.end);
        for record in records {
            let Record::Entries(batch) = record else { unreachable!("a state begins a segment") };
            bytes.extend(record::encode(RecordKind::Entries, (batch.first, batch.count), self.flushed, &batch.bytes));
            end = batch.end();
        }
        self.append(&bytes, end)?;
        records.iter().for_each(|record| self.note_written(record));
        Ok(())
    }

    fn note_written(&mut self, record: &Record) {
        self.state.apply(record);
        self.records += 1;
    }

    /// Appends records whose entries end at `end`.
    fn append(&mut self, bytes: &[u8], end: u64) -> Result<(), FilesError> {
        let Some(segment) = self.segments.back_mut() else { return Ok(()) };
        if let Err(source) = self.file.write_all_at(bytes, self.length) {
            self.allocated = self.length;
            self.file.set_len(self.length).map_err(FilesError::io("cut off", &segment.path))?;
            return Err(match is_full(&source) {
                true => FilesError::Full(self.directory.clone()),
                false => FilesError::Io { what: "write", path: segment.path.clone(), source },
            });
        }
        self.length += bytes.len() as u64;
        segment.end = end;
        if self.length > self.allocated {
            self.allocated = self.length;
            if self.last_flush_bytes.max(self.length - self.flushed) <= SHORT_BYTES {
                self.allocate_ahead();
            }
        }
        Ok(())
    }

    /// Writes zeros behind the records, as far as they fit. `fallocate` would not do: the first write to each of its
    /// blocks changes metadata.
    fn allocate_ahead(&mut self) {
        let zeros = vec![0; AHEAD_BYTES.min(self.segment_bytes.saturating_sub(self.length)) as usize];
        // The next record reports whatever is wrong with the disk.
        self.allocated += self.file.write_at(&zeros, self.length).unwrap_or(0) as u64;
    }

    /// Gives back the space behind the records.
    fn trim(&mut self) {
        // Zeros that stay do no harm.
        if self.allocated > self.length && self.file.set_len(self.length).is_ok() {
            self.allocated = self.length;
        }
    }

    fn begin_segment(&mut self, state: &NodeState) -> Result<(), FilesError> {
        self.trim();
        // Only the last segment may have an end that is not stable.
        self.file.sync_data().map_err(|error| self.leave(error))?;
        let create = || create_segment(&self.directory, self.next_number, state);
        let (path, file, length) = match create() {
            Err(FilesError::Full(_)) => {
                let reserve = self.directory.join(RESERVE);
                // An earlier state may have used it up.
                if reserve.exists() {
                    fs::remove_file(&reserve).map_err(FilesError::io("remove", &reserve))?;
                }
                create()?
            }
            created => created?,
        };
        self.next_number += 1;
        self.file = file;
        (self.length, self.allocated, self.flushed) = (length, length, length);
        cut(&mut self.segments, state.log.end);
        self.segments.push_back(Segment { path, first: state.log.end, end: state.log.end });
        self.state.clone_from(state);
        self.remove_unneeded()?;
        self.reserve();
        Ok(())
    }

    /// Removes segments without entries that are needed.
    fn remove_unneeded(&mut self) -> Result<(), FilesError> {
        let start = self.state.log.start;
        let Some(last) = self.segments.pop_back() else { return Ok(()) };
        let is_needed = |segment: &Segment| segment.end > start && segment.end > segment.first;
        for segment in self.segments.iter().filter(|segment| !is_needed(segment)) {
            fs::remove_file(&segment.path).map_err(FilesError::io("remove", &segment.path))?;
        }
        self.segments.retain(is_needed);
        self.segments.push_back(last);
        // Positions in files that were cut off or removed.
        self.cursors.clear();
        Ok(())
    }

    /// Keeps some space for the node's own state, as far as there is any.
    fn reserve(&self) {
        let path = self.directory.join(RESERVE);
        if fs::metadata(&path).is_ok_and(|reserve| reserve.len() == RESERVE_BYTES as u64) {
            return;
        }
        let written = File::create(&path).and_then(|mut file| {
            file.write_all(&[0xff; RESERVE_BYTES])?;
            file.sync_all()
        });
        if let Err(error) = written {
            tracing::warn!("no space is reserved for the state of {}: {error}", self.directory.display());
        }
    }

    /// An entry that could not be read. It may be [repaired](Self::repair).
    pub fn damaged(&self) -> Option<u64> {
        self.damage.as_ref().map(|damage| damage.entry)
    }

    /// Writes a batch again that another node has, if it has the damaged entry. Every node has the same batches, so it
    /// fits. It is stable when this returns.
    pub fn repair(&mut self, batch: &Batch) -> Result<(), FilesError> {
        let has_it = |damage: &mut Damage| (batch.first..batch.end()).contains(&damage.entry);
        let Some(Damage { path, offset, .. }) = self.damage.take_if(has_it) else { return Ok(()) };
        // A segment begins with this node's state, which no other node has.
        if offset == 0 {
            return Err(FilesError::Damaged { path, offset, flaw: Flaw::State });
        }
        let bytes = record::encode(RecordKind::Entries, (batch.first, batch.count), 0, &batch.bytes);
        let repair = |file: File| file.write_all_at(&bytes, offset).map(|()| file);
        let repaired = OpenOptions::new().write(true).open(&path).and_then(repair);
        repaired.map_err(FilesError::io("repair", &path))?.sync_data().map_err(|error| self.leave(error))
    }

    /// Reads whole batches, from the one with the entry `first` on: at least one, and others while they have at most
    /// `bytes` bytes together. None goes on beyond `below`.
    pub fn read(&mut self, first: u64, below: u64, bytes: usize) -> Result<Vec<Batch>, FilesError> {
        let (mut next, mut left, mut batches) = (first, bytes, Vec::new());
        while let Some(segment) = self.segments.iter().find(|segment| (segment.first..segment.end).contains(&next)) {
            let mut reader = SegmentReader::open(&segment.path)?;
            // The next record begins with this entry.
            let mut entry = segment.first;
            // The cursor stays. A late answer is asked for again, and a search would make the next one late too.
            if let Some(cursor) = self.cursors.iter().find(|at| at.entry == next && at.path == segment.path) {
                reader.seek(cursor.offset)?;
                entry = next;
            }
            while next < segment.end {
                let offset = reader.offset();
                let damage = |entry| Some(Damage { entry, path: segment.path.clone(), offset });
                let header = match reader.header() {
                    Ok(Some(header)) => header,
                    Ok(None) => return Err(reader.damaged(offset, Flaw::Missing { entry: next })),
                    Err(error) => {
                        self.damage = damage(entry);
                        return Err(error);
                    }
                };
                entry = header.end();
                if header.kind == RecordKind::State || header.end() <= next {
                    reader.skip(&header)?;
                    continue;
                }
                if header.end() > below || (!batches.is_empty() && header.length as usize > left) {
                    self.cursors.retain(|known| known.entry != next);
                    self.cursors.truncate(CURSORS - 1);
                    self.cursors.push_front(Cursor { entry: next, path: segment.path.clone(), offset });
                    return Ok(batches);
                }
                let Header { first, count, length, .. } = header;
                let bytes = reader.payload(&header).inspect_err(|_| self.damage = damage(next))?.into();
                batches.push(Batch { first, count, bytes });
                left = left.saturating_sub(length as usize);
                next = header.end();
            }
        }
        Ok(batches)
    }
}

/// The log ends at `end`: older segments lose what they have after it.
fn cut(segments: &mut VecDeque<Segment>, end: u64) {
    segments.iter_mut().for_each(|segment| segment.end = segment.end.min(end));
}

fn segment_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:016}.log"))
}

/// The identity of the node whose logs are below `directory`. It gets one with its disk: a node whose disk is replaced
/// has another one, since it has lost what it promised.
pub fn identity(directory: &Path) -> Result<NodeId, FilesError> {
    let path = directory.join("identity");
    if !path.exists() {
        fs::create_dir_all(directory).map_err(FilesError::io("create", directory))?;
        let unfinished = path.with_extension("new");
        let write = |mut file: File| {
            file.write_all(&crate::clock::random().to_le_bytes())?;
            file.sync_all()?;
            fs::rename(&unfinished, &path)
        };
        File::create(&unfinished).and_then(write).map_err(FilesError::io("create", &path))?;
    }
    sync_directory(directory)?;
    sync_directory(&directory.join(".."))?;
    let bytes = fs::read(&path).map_err(FilesError::io("read", &path))?;
    let damaged = |_| FilesError::Damaged { path: path.clone(), offset: 0, flaw: Flaw::Short };
    Ok(NodeId(u64::from_le_bytes(bytes.try_into().map_err(damaged)?)))
}

/// The numbers and directories of all logs below `directory`.
pub(super) fn logs(directory: &Path) -> Result<Vec<(u64, PathBuf)>, FilesError> {
    let mut found = Vec::new();
    for file in fs::read_dir(directory).map_err(FilesError::io("list", directory))? {
        let path = file.map_err(FilesError::io("list", directory))?.path();
        let number = path.file_name().and_then(|name| u64::from_str_radix(name.to_str()?, 16).ok());
        found.extend(number.map(|number| (number, path)));
    }
    Ok(found)
}

/// Makes stable which files a directory has.
fn sync_directory(directory: &Path) -> Result<(), FilesError> {
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(FilesError::io("flush", directory))
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Creates a segment that is stable, and returns its path, the file for appending, and its length.
fn create_segment(directory: &Path, number: u64, state: &NodeState) -> Result<(PathBuf, File, u64), FilesError> {
    let path = segment_path(directory, number);
    let unfinished = path.with_extension("new");
    let bytes = record::encode_state(state);
    let written = || {
        let mut file = File::create(&unfinished)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(&unfinished, &path)?;
        File::open(directory)?.sync_all()?;
        Ok(file)
    };
    match written() {
        Ok(file) => Ok((path, file, bytes.len() as u64)),
        Err(error) if is_full(&error) => Err(FilesError::Full(directory.to_owned())),
        Err(source) => Err(FilesError::Io { what: "create", path, source }),
    }
}
