//! Reads a log file: its entries, and the snapshots of the machine between them.

use std::fs::File;
use std::io::{self, BufReader, Chain, Read, Seek, Take};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::{BATCH_BYTES, LogError};
use crate::log::boot::decode_stored_boot;
use crate::log::codec::Encoder;
use crate::log::entry::Entry;
use crate::log::frame::{self, FrameKind, HEADER_BYTES, Header};
use crate::log::stream::{EntryStream, StreamError};
use crate::machine::Revision;
use crate::machine::snapshot::Boot;

/// A part of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateFrame<'a> {
    /// Pages of memory.
    Chunk(&'a [u8]),
    /// The rest of the state; the last part.
    State(&'a [u8]),
}

/// A snapshot that must be read before any entry.
#[derive(Clone, Copy, Debug)]
struct Coming {
    /// The number that its frames carry.
    snapshot: u32,
    /// It is not at the start of the file, so entries and frames of other snapshots may come in between.
    on_the_way: bool,
    /// The number of the entry that follows it; known once its last frame was read.
    before: Option<u64>,
}

/// How a log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// With its close frame: the recording is complete.
    Closed,
    /// Without a close frame: the recording was not finished.
    Incomplete {
        /// Bytes of an incomplete last frame, which cannot be used.
        cut_bytes: u64,
    },
}

/// Reads a log, entry by entry.
#[derive(Debug)]
pub struct LogReader<R: Read> {
    input: BufReader<R>,
    /// The revision of the first frame, and so of all.
    revision: Revision,
    boot: Boot,
    /// Bytes of the boot, or of the snapshot that the log starts from.
    boot_bytes: u64,
    /// The snapshot that must be read before the entries.
    coming: Option<Coming>,
    from_snapshot: bool,
    /// Number of the first entry.
    start: u64,
    /// Snapshots found among the entries, and the bytes of their frames.
    snapshots: u64,
    snapshot_bytes: u64,
    stream: EntryStream,
    /// Bytes read up to the end of the last whole frame.
    offset: u64,
    payload: Vec<u8>,
    /// Number of the first entry in `payload`.
    first: u64,
    /// How much of `payload` has been decoded.
    decoded: usize,
    /// Bytes of the first frame after the snapshot that belong to entries before it.
    skip_bytes: usize,
    entry_bytes: u64,
    ending: Option<Ending>,
    failed: bool,
}

/// A place between two entries, to which a [`LogReader`] can return.
#[derive(Clone, Debug)]
pub struct Bookmark {
    stream: EntryStream,
    offset: u64,
    payload: Vec<u8>,
    first: u64,
    decoded: usize,
    ending: Option<Ending>,
}

impl LogReader<File> {
    /// The place before the next entry.
    pub fn bookmark(&self) -> Bookmark {
        let LogReader { offset, first, decoded, ending, .. } = *self;
        Bookmark { stream: self.stream.clone(), offset, payload: self.payload.clone(), first, decoded, ending }
    }

    /// Goes on from a bookmark of the same file. Entries and snapshots that are read again count again in the totals.
    pub fn seek(&mut self, bookmark: &Bookmark) -> Result<(), LogError> {
        let Bookmark { stream, offset, payload, first, decoded, ending } = bookmark.clone();
        self.input.seek(io::SeekFrom::Start(offset)).map_err(LogError::Read)?;
        (self.stream, self.offset, self.ending) = (stream, offset, ending);
        (self.payload, self.first, self.decoded) = (payload, first, decoded);
        Ok(())
    }

    /// Opens the file and reads what the log starts from.
    pub fn open(path: &Path) -> Result<Self, LogError> {
        let file = File::open(path).map_err(|source| LogError::Open { path: path.to_owned(), source })?;
        Self::new(file)
    }

    /// Opens the file at the last snapshot at or before entry number `entry`, or at the log's start if there is none.
    /// Reads only the headers of the frames before it.
    pub fn open_near(path: &Path, entry: u64) -> Result<Self, LogError> {
        let mut reader = Self::open(path)?;
        let start = reader.offset;
        let (mut offset, mut first_chunk, mut best) = (start, None, None);
        loop {
            let mut header = [0; HEADER_BYTES];
            match reader.input.read_exact(&mut header) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(LogError::Read(error)),
            }
            // Stop here without an error: reading on reports the invalid frame when it gets there.
            let Ok((header, _)) = Header::parse_stored(&header) else { break };
            match header.kind {
                FrameKind::Chunk => {
                    first_chunk =
                        first_chunk.filter(|&(number, _)| number == header.number).or(Some((header.number, offset)));
                }
                FrameKind::State if header.number > entry => break,
                FrameKind::State => {
                    let of_this = first_chunk.take().filter(|&(number, _)| number == u64::from(header.count));
                    best = Some((header.count, of_this.map_or(offset, |(_, at)| at)));
                }
                FrameKind::Entries => {}
                _ => break,
            }
            offset += (HEADER_BYTES + header.length) as u64;
            reader.input.seek_relative(header.length as i64).map_err(LogError::Read)?;
        }
        // A snapshot at the very start of the file is expected already.
        if let Some((snapshot, at)) = best.filter(|&(_, at)| at != start) {
            reader.coming = Some(Coming { snapshot, on_the_way: true, before: None });
            reader.offset = at;
        }
        let at = reader.offset;
        reader.input.seek(io::SeekFrom::Start(at)).map_err(LogError::Read)?;
        Ok(reader)
    }
}

impl<E: Read> LogReader<Chain<Take<File>, E>> {
    /// A log that starts from the snapshot in `path` and goes on with the frames of `entries`.
    ///
    /// The entry before which the snapshot was taken may lie inside the first of these frames, after `skip_bytes` of its
    /// payload. [`skip_bytes`](Self::skip_bytes) had this value when the snapshot was taken.
    pub fn after_snapshot(path: &Path, entries: E, skip_bytes: u32) -> Result<Self, LogError> {
        let file = File::open(path).map_err(|source| LogError::Open { path: path.to_owned(), source })?;
        let length = file.metadata().map_err(LogError::Read)?.len();
        let close_at = length.checked_sub(HEADER_BYTES as u64).ok_or(LogError::CutState)?;
        let mut last = [0; HEADER_BYTES];
        file.read_exact_at(&mut last, close_at).map_err(LogError::Read)?;
        if !matches!(Header::parse_stored(&last), Ok((Header { kind: FrameKind::Close, .. }, _))) {
            return Err(LogError::CutState);
        }
        let mut reader = Self::new(file.take(close_at).chain(entries))?;
        reader.skip_bytes = skip_bytes as usize;
        Ok(reader)
    }
}

impl<R: Read> LogReader<R> {
    /// Reads what the log starts from. Reads `input` ahead, in large blocks.
    pub fn new(input: R) -> Result<Self, LogError> {
        let mut input = BufReader::with_capacity(BATCH_BYTES, input);
        let mut payload = Vec::new();
        let (from_snapshot, revision) = match read_frame(&mut input, 0, &mut payload)? {
            Next::Frame(Header { kind: FrameKind::Boot, .. }, revision) => (false, revision),
            Next::Frame(Header { kind: FrameKind::Transfer, .. }, revision) => (true, revision),
            Next::Frame(Header { kind, .. }, _) => return Err(LogError::Unexpected { offset: 0, kind }),
            Next::Cut(bytes) => return Err(LogError::CutBoot(bytes)),
        };
        let (boot, boot_bytes) = (decode_stored_boot(revision, &payload)?, (HEADER_BYTES + payload.len()) as u64);
        Ok(LogReader {
            input,
            revision,
            boot,
            boot_bytes,
            coming: from_snapshot.then_some(Coming { snapshot: 0, on_the_way: false, before: None }),
            from_snapshot,
            start: 0,
            snapshots: 0,
            snapshot_bytes: 0,
            stream: EntryStream::new(),
            offset: boot_bytes,
            payload: Vec::new(),
            first: 0,
            decoded: 0,
            skip_bytes: 0,
            entry_bytes: 0,
            ending: None,
            failed: false,
        })
    }

    /// The boot that the log starts from.
    pub fn boot(&self) -> &Boot {
        &self.boot
    }

    /// The revision of the machine that wrote the log, and on which it replays.
    pub fn revision(&self) -> Revision {
        if self.revision == Revision::V3 { Revision::V3 } else { Revision::of(&self.boot) }
    }

    /// The next entry; its number was [`entries`](Self::entries) before the call. `None` at the end of the log (see
    /// [`ending`](Self::ending)), and after an error.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, LogError> {
        if self.failed {
            return Ok(None);
        }
        let entry = self.advance();
        self.failed = entry.is_err();
        entry
    }

    /// Whether a snapshot comes first, to be read by [`next_state_frame`](Self::next_state_frame).
    pub fn state_comes(&self) -> bool {
        self.coming.is_some()
    }

    /// Whether the file starts from a snapshot rather than from a boot.
    pub fn from_snapshot(&self) -> bool {
        self.from_snapshot
    }

    /// How many snapshots were found among the entries so far.
    pub fn snapshots(&self) -> u64 {
        self.snapshots
    }

    /// Bytes of their frames, incomplete snapshots included.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Number of the first entry: 0, unless a snapshot comes first. Known once that was read.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// The next part of the snapshot that comes first.
    pub fn next_state_frame(&mut self) -> Result<StateFrame<'_>, LogError> {
        let Some(coming) = self.coming.filter(|coming| coming.before.is_none()) else {
            return Err(LogError::StateFirst);
        };
        loop {
            let offset = self.offset;
            let Next::Frame(header, _) = self.next_frame()? else {
                return Err(LogError::CutState);
            };
            self.offset += (HEADER_BYTES + header.length) as u64;
            let own = match header.kind {
                FrameKind::Chunk => header.number == u64::from(coming.snapshot),
                FrameKind::State => header.count == coming.snapshot,
                FrameKind::Entries if coming.on_the_way => false,
                kind => return Err(LogError::Unexpected { offset, kind }),
            };
            if !own && !coming.on_the_way {
                return Err(LogError::Unexpected { offset, kind: header.kind });
            }
            if own {
                self.decoded = self.payload.len();
                if header.kind == FrameKind::Chunk {
                    return Ok(StateFrame::Chunk(&self.payload));
                }
                self.coming = Some(Coming { before: Some(header.number), ..coming });
                return Ok(StateFrame::State(&self.payload));
            }
        }
    }

    /// Continues with the entries after the snapshot that was just read; `position` is its place in the log.
    pub fn go_on_from(&mut self, position: &Encoder) -> Result<(), LogError> {
        let Some(Coming { before: Some(claimed), on_the_way, .. }) = self.coming else {
            return Err(LogError::StateFirst);
        };
        if claimed != position.entries() {
            return Err(LogError::StatePlace { offset: self.offset, claimed, found: position.entries() });
        }
        (self.coming, self.stream, self.start) = (None, EntryStream::continuing(position), claimed);
        if !on_the_way {
            self.boot_bytes = self.offset;
        }
        Ok(())
    }

    fn advance(&mut self) -> Result<Option<Entry>, LogError> {
        if self.coming.is_some() {
            return Err(LogError::StateFirst);
        }
        loop {
            let mut rest = &self.payload[self.decoded..];
            let before = rest.len();
            let entry = self.stream.next(&mut rest)?;
            self.decoded += before - rest.len();
            self.entry_bytes += (before - rest.len()) as u64;
            if entry.is_some() || self.ending.is_some() {
                return Ok(entry);
            }
            self.begin_frame()?;
        }
    }

    /// Reads a frame after the first one.
    fn next_frame(&mut self) -> Result<Next, LogError> {
        match read_frame(&mut self.input, self.offset, &mut self.payload)? {
            Next::Frame(_, revision) if revision != self.revision => {
                Err(LogError::OtherVersion { offset: self.offset })
            }
            next => Ok(next),
        }
    }

    /// Reads the next frame of entries, or the end of the log.
    fn begin_frame(&mut self) -> Result<(), LogError> {
        let offset = self.offset;
        let header = match self.next_frame()? {
            Next::Frame(header, _) => header,
            Next::Cut(cut_bytes) => {
                self.payload.clear();
                self.decoded = 0;
                self.ending = Some(Ending::Incomplete { cut_bytes });
                return Ok(());
            }
        };
        self.decoded = 0;
        self.offset += (HEADER_BYTES + header.length) as u64;
        if matches!(header.kind, FrameKind::Chunk | FrameKind::State) {
            self.snapshot_bytes += (HEADER_BYTES + header.length) as u64;
        }
        match header.kind {
            FrameKind::Entries => self.begin_entries(header)?,
            FrameKind::Close => self.close(header)?,
            // Skip snapshots between the entries: only a replay that starts from one needs it.
            FrameKind::Chunk => self.payload.clear(),
            FrameKind::State => {
                let (claimed, found) = (header.number, self.entries());
                if claimed != found {
                    return Err(LogError::StatePlace { offset, claimed, found });
                }
                self.snapshots += 1;
                self.payload.clear();
            }
            kind => return Err(LogError::Unexpected { offset, kind }),
        }
        Ok(())
    }

    fn begin_entries(&mut self, header: Header) -> Result<(), LogError> {
        let (mut first, mut count) = (header.number, header.count);
        self.first = first;
        // If this is more than the frame has, decoding reports that the entry is cut short.
        self.decoded = std::mem::take(&mut self.skip_bytes).min(self.payload.len());
        if self.decoded > 0
            && let Some(skipped) = self.entries().checked_sub(first).filter(|&skipped| skipped < u64::from(count))
        {
            (first, count) = (first + skipped, count - skipped as u32);
        }
        Ok(self.stream.begin(first, count)?)
    }

    fn close(&mut self, header: Header) -> Result<(), LogError> {
        let (claimed, found) = (header.number, self.entries());
        if claimed != found {
            return Err(LogError::WrongTotal { claimed, found });
        }
        if header.length != 0 {
            return Err(StreamError::Leftover { number: found, bytes: header.length }.into());
        }
        match self.next_frame()? {
            Next::Cut(0) => {}
            Next::Cut(bytes) => {
                return Err(StreamError::Leftover { number: found, bytes: bytes as usize }.into());
            }
            Next::Frame(Header { kind, .. }, _) => return Err(LogError::Unexpected { offset: self.offset, kind }),
        }
        self.ending = Some(Ending::Closed);
        Ok(())
    }

    /// Number of the next entry.
    pub fn entries(&self) -> u64 {
        self.stream.decoder().entries()
    }

    /// The place of the next entry: an encoder that would write it.
    pub fn position(&self) -> Encoder {
        Encoder::continuing(self.stream.decoder())
    }

    /// Number of the first entry of the next entry's frame. If that frame is not there yet: of the next entry.
    pub fn frame_start(&self) -> u64 {
        if self.decoded < self.payload.len() { self.first } else { self.entries() }
    }

    /// Bytes of the next entry's frame that lie before it. 0 if it begins a frame, or is not there yet.
    pub fn skip_bytes(&self) -> u32 {
        if self.decoded < self.payload.len() { self.decoded as u32 } else { 0 }
    }

    /// Bytes of the file up to the first entry: the boot, and the snapshot that the log may start from.
    pub fn boot_bytes(&self) -> u64 {
        self.boot_bytes
    }

    /// Bytes of the entries read so far, without frames.
    pub fn entry_bytes(&self) -> u64 {
        self.entry_bytes
    }

    /// Bytes read so far, boot and frames included.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// How the log ends; `None` until all entries have been read.
    pub fn ending(&self) -> Option<Ending> {
        self.ending
    }

    /// Whether the log's end was reached, and is that of a complete recording.
    pub fn complete(&self) -> bool {
        self.ending == Some(Ending::Closed)
    }
}

impl<R: Read> Iterator for LogReader<R> {
    type Item = Result<Entry, LogError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_entry().transpose()
    }
}

/// What comes next in a file.
enum Next {
    Frame(Header, Revision),
    /// The end of the file, after this many bytes of a frame.
    Cut(u64),
}

/// Reads a frame, its payload into `payload`, which grows only as bytes arrive: the header may claim any length.
fn read_frame(input: &mut impl Read, offset: u64, payload: &mut Vec<u8>) -> Result<Next, LogError> {
    let named = |source| LogError::Frame { offset, source };
    payload.clear();
    let read = input.take(HEADER_BYTES as u64).read_to_end(payload).map_err(LogError::Read)?;
    let Some(header) = payload.first_chunk::<HEADER_BYTES>() else {
        return match frame::parse(payload) {
            Ok(_) => Ok(Next::Cut(read as u64)),
            Err(source) => Err(named(source)),
        };
    };
    let (header, revision) = Header::parse_stored(header).map_err(named)?;
    payload.clear();
    let length = input.take(header.length as u64).read_to_end(payload).map_err(LogError::Read)?;
    if length < header.length {
        return Ok(Next::Cut((HEADER_BYTES + length) as u64));
    }
    header.check(payload).map_err(named)?;
    Ok(Next::Frame(header, revision))
}
