//! Writes log files: what the log starts from, frames of entries, snapshots between them, and a close frame.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use super::{BATCH_BYTES, LogError};
use crate::log::boot::encode_boot;
use crate::log::codec::Encoder;
use crate::log::entry::Entry;
use crate::log::frame::{self, FrameError, FrameKind, HEADER_BYTES};
use crate::log::stream::StreamError;
use crate::machine::snapshot::Boot;

/// Writes a log. Its entries come one by one ([`append`](Self::append)) or already encoded
/// ([`append_encoded`](Self::append_encoded)). Use only one of the two for a log, because each entry is encoded against
/// those before.
#[derive(Debug)]
pub struct LogWriter<W: Write> {
    out: W,
    /// Encodes the entries that come one by one.
    encoder: Encoder,
    encoded: Vec<u8>,
    /// Number of the next entry.
    next: u64,
    /// The encoded entries of the next frame, and their number.
    batch: Vec<u8>,
    batch_entries: u32,
    /// The last frame written; a field only to reuse the allocation.
    frame: Vec<u8>,
    /// Bytes written.
    written: u64,
    /// A write failed half way. A reader could not read anything after it.
    broken: bool,
}

impl LogWriter<File> {
    /// Creates the file for the log of a guest that boots from `boot`. Overwrites an existing file.
    pub fn create(path: &Path, boot: &Boot) -> Result<Self, LogError> {
        Self::new(create(path)?, boot)
    }

    /// Creates the file for a log that starts from a snapshot, which must be written next.
    pub fn create_from_state(path: &Path, boot: &Boot) -> Result<Self, LogError> {
        Self::from_state(create(path)?, boot)
    }
}

fn create(path: &Path) -> Result<File, LogError> {
    File::create(path).map_err(|source| LogError::Create { path: path.to_owned(), source })
}

impl<W: Write> LogWriter<W> {
    /// Starts the log of a guest that boots from `boot`.
    pub fn new(out: W, boot: &Boot) -> Result<Self, LogError> {
        Self::start(out, FrameKind::Boot, boot)
    }

    /// Starts a log from a snapshot of a guest that has booted from `boot`. The snapshot must be written next, with
    /// number 0.
    pub fn from_state(out: W, boot: &Boot) -> Result<Self, LogError> {
        Self::start(out, FrameKind::Transfer, boot)
    }

    fn start(out: W, kind: FrameKind, boot: &Boot) -> Result<Self, LogError> {
        let mut writer = LogWriter {
            out,
            encoder: Encoder::new(),
            encoded: Vec::new(),
            next: 0,
            batch: Vec::with_capacity(BATCH_BYTES),
            batch_entries: 0,
            frame: Vec::new(),
            written: 0,
            broken: false,
        };
        writer.write_frame(kind, 0, 0, &encode_boot(boot)?)?;
        writer.frame = Vec::with_capacity(HEADER_BYTES + BATCH_BYTES);
        Ok(writer)
    }

    /// Writes a part of a snapshot's memory. All parts of a snapshot have the same number `snapshot`.
    pub fn put_chunk(&mut self, chunk: &[u8], snapshot: u32) -> Result<(), LogError> {
        self.write_batch()?;
        self.write_frame(FrameKind::Chunk, snapshot.into(), 0, chunk)
    }

    /// Writes the rest of that snapshot. The log continues at its `position`.
    pub fn put_state(&mut self, state: &[u8], position: &Encoder, snapshot: u32) -> Result<(), LogError> {
        self.write_batch()?;
        (self.encoder, self.next) = (position.clone(), position.entries());
        self.write_frame(FrameKind::State, self.next, snapshot, state)
    }

    /// Appends an entry and returns its number. The entry may stay in memory until [`flush`](Self::flush). If it is
    /// refused ([`LogError::Encode`]), the log does not change.
    pub fn append(&mut self, entry: &Entry) -> Result<u64, LogError> {
        let number = self.encoder.entries();
        let mut encoded = std::mem::take(&mut self.encoded);
        encoded.clear();
        self.encoder.encode(entry, &mut encoded).map_err(|source| LogError::Encode { number, source })?;
        self.append_encoded(number, 1, &encoded)?;
        self.encoded = encoded;
        Ok(number)
    }

    /// Appends `count` entries from number `first` on, encoded by the log's only encoder. They may stay in memory until
    /// [`flush`](Self::flush).
    pub fn append_encoded(&mut self, first: u64, count: u32, bytes: &[u8]) -> Result<(), LogError> {
        if first != self.next {
            return Err(StreamError::Gap { expected: self.next, found: first }.into());
        }
        if bytes.len() > FrameKind::Entries.max_payload() {
            let source = FrameError::TooLong { kind: FrameKind::Entries, length: bytes.len() };
            return Err(LogError::Frame { offset: self.written, source });
        }
        if count == 0 {
            return if bytes.is_empty() { Ok(()) } else { Err(StreamError::Empty(first).into()) };
        }
        if self.batch.len() + bytes.len() > BATCH_BYTES {
            self.write_batch()?;
        }
        self.batch.extend_from_slice(bytes);
        self.batch_entries += count;
        self.next += u64::from(count);
        Ok(())
    }

    /// The encoder, after the entries that came one by one.
    pub fn encoder(&self) -> &Encoder {
        &self.encoder
    }

    /// Number of the next entry.
    pub fn entries(&self) -> u64 {
        self.next
    }

    /// Bytes written so far, frames included.
    pub fn written_bytes(&self) -> u64 {
        self.written
    }

    /// Passes all appended entries to the operating system.
    pub fn flush(&mut self) -> Result<(), LogError> {
        self.write_batch()?;
        self.out.flush().map_err(LogError::Write)
    }

    /// Flushes, and marks the log as complete.
    pub fn close(mut self) -> Result<(), LogError> {
        self.write_batch()?;
        self.write_frame(FrameKind::Close, self.next, 0, &[])?;
        self.out.flush().map_err(LogError::Write)
    }

    fn write_batch(&mut self) -> Result<(), LogError> {
        if self.batch.is_empty() {
            return if self.broken { Err(LogError::Broken) } else { Ok(()) };
        }
        let (batch, count) = (std::mem::take(&mut self.batch), std::mem::take(&mut self.batch_entries));
        let written = self.write_frame(FrameKind::Entries, self.next - u64::from(count), count, &batch);
        self.batch = batch;
        self.batch.clear();
        written
    }

    fn write_frame(&mut self, kind: FrameKind, number: u64, count: u32, payload: &[u8]) -> Result<(), LogError> {
        if self.broken {
            return Err(LogError::Broken);
        }
        self.frame.clear();
        let encoded = frame::encode(kind, number, count, payload, &mut self.frame);
        encoded.map_err(|source| LogError::Frame { offset: self.written, source })?;
        self.out.write_all(&self.frame).map_err(|error| {
            self.broken = true;
            LogError::Write(error)
        })?;
        self.written += self.frame.len() as u64;
        Ok(())
    }
}

impl<W: Write> Drop for LogWriter<W> {
    /// After a failure, the log remains incomplete, but has its last entries, which help to find the cause. An error
    /// here cannot be reported.
    fn drop(&mut self) {
        let _ = self.flush();
    }
}
