//! Carries out whole requests on an image with the single calls of a [`Medium`].
//!
//! It continues a call that processed only a part. It writes zeros where the medium cannot clear a range. Where the
//! medium only takes whole blocks, it first reads the rest of a block.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use lockstep_machine::machine::blocks::{MAX_REQUEST, Operation, Outcome};
use lockstep_store::nbd::remote::{Remote, Unreachable};

use super::medium::{Medium, Place};
use super::prefix;
use crate::status::space::VolumeInodes;
use crate::status::{VolumeStatus, VolumeUsage};

/// The largest block size that a medium may require, bytes.
pub(crate) const MAX_ALIGN: u64 = 4096;

/// Why a request was not completed.
#[derive(Debug)]
pub enum ImageError {
    /// The medium's error, and the operation that failed.
    Io(&'static str, io::Error),
    /// This host may not change the image now. A part of the request may have been made.
    NotAllowed,
    /// Another host went live with this image, in this generation. A part of the request may have been made.
    Fenced(u64),
    /// The storage cannot be reached for now. A part of the request may have been made.
    Unreachable,
}

impl ImageError {
    fn of(what: &'static str, error: io::Error) -> Self {
        match error.get_ref() {
            Some(inner) if inner.is::<Unreachable>() => ImageError::Unreachable,
            Some(_) | None => ImageError::Io(what, error),
        }
    }
}

/// Memory for one request at a time, aligned as media may require.
pub struct Buffer {
    bytes: Vec<u8>,
    start: usize,
}

impl Default for Buffer {
    fn default() -> Self {
        let bytes = vec![0; MAX_REQUEST + 3 * MAX_ALIGN as usize];
        let start = bytes.as_ptr().align_offset(MAX_ALIGN as usize);
        Buffer { bytes, start }
    }
}

impl Buffer {
    fn of(&mut self, length: usize) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + length]
    }
}

/// An image of `size` bytes.
pub struct Image {
    medium: Box<dyn Medium>,
    size: u64,
    /// The medium only takes whole blocks of this size. 1: any range.
    align: u64,
    /// Whether a discarded range must read as zeros, because another image must read the same.
    discards_are_zeros: bool,
    /// Whether a flush follows each change: see [`Image::write_through`].
    flushes_changes: AtomicBool,
}

/// Checks whether this host may change the image now. The error is the reason if it may not.
pub type MayChange<'a> = &'a dyn Fn() -> Result<(), ImageError>;

impl Image {
    /// An image on `medium`.
    pub fn new(medium: Box<dyn Medium>, size: u64, align: u64, discards_are_zeros: bool) -> Self {
        assert!(
            align.is_power_of_two() && align <= MAX_ALIGN && size.is_multiple_of(align),
            "checked by whoever opens it"
        );
        Image { medium, size, align, discards_are_zeros, flushes_changes: AtomicBool::new(false) }
    }

    /// From now on, a change is complete only when it is on stable storage. A guest that can outlive a cache below the
    /// image needs this: it would not know that writes were lost with the cache, and its next flush would succeed.
    pub(crate) fn write_through(&self) {
        self.flushes_changes.store(!self.medium.writes_through(), SeqCst);
    }

    /// See [`Medium::writes_through`].
    pub(crate) fn medium_writes_through(&self) -> bool {
        self.medium.writes_through()
    }

    /// See [`Medium::is_synced`].
    pub(super) fn is_synced(&self) -> bool {
        self.medium.is_synced()
    }

    /// See [`Medium::set_timeout`].
    pub fn set_timeout(&self, timeout: Option<Duration>) {
        self.medium.set_timeout(timeout);
    }

    /// See [`Medium::trouble`].
    pub fn trouble(&self) -> Option<String> {
        self.medium.trouble()
    }

    /// Its length in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The medium only takes whole blocks of this size.
    pub(crate) fn align(&self) -> u64 {
        self.align
    }

    /// The volume of storage nodes that the image is, if it is one.
    pub fn volume(&self) -> Option<VolumeStatus> {
        self.medium.volume()
    }

    /// See [`Medium::usage`].
    pub fn usage(&self) -> Vec<VolumeUsage> {
        self.medium.usage()
    }

    /// See [`Medium::inodes`].
    pub(super) fn inodes(&self) -> VolumeInodes {
        self.medium.inodes()
    }

    /// See [`Medium::lacks_room`].
    pub(super) fn lacks_room(&self) -> bool {
        self.medium.lacks_room()
    }

    /// The export that the image is, if it is one.
    pub fn remote(&self) -> Option<&Remote> {
        self.medium.remote()
    }

    /// Carries out a request.
    pub fn perform(&self, operation: &Operation, buffer: &mut Buffer, may: MayChange) -> Result<Outcome, ImageError> {
        let outcome = self.execute(operation, buffer, may)?;
        if operation.changes() && *operation != Operation::Flush && self.flushes_changes.load(SeqCst) {
            self.execute(&Operation::Flush, buffer, may)?;
        }
        Ok(outcome)
    }

    fn execute(&self, operation: &Operation, buffer: &mut Buffer, may: MayChange) -> Result<Outcome, ImageError> {
        match operation {
            Operation::Read { bytes, .. } => {
                let (at, _) = operation.extent().unwrap_or_default();
                self.read(at, *bytes as usize, buffer).map(Outcome::Read)
            }
            Operation::Write { data, .. } => {
                let (at, _) = operation.extent().unwrap_or_default();
                self.write(at, data, buffer, may).map(|()| Outcome::Done)
            }
            Operation::Flush => {
                self.medium.sync().map_err(|error| ImageError::of("flush", error))?;
                Ok(Outcome::Done)
            }
            Operation::Discard { .. } => {
                let (at, length) = operation.extent().unwrap_or_default();
                match self.clear(at, length, true, buffer, may) {
                    // A discard is only a hint.
                    Err(ImageError::Io(_, error))
                        if error.kind() == io::ErrorKind::Unsupported && !self.discards_are_zeros => {}
                    Err(ImageError::Io(_, error)) if error.kind() == io::ErrorKind::Unsupported => {
                        self.write_zeros(at, length, buffer, may)?;
                    }
                    result => result?,
                }
                Ok(Outcome::Done)
            }
            Operation::WriteZeroes { may_unmap, .. } => {
                let (at, length) = operation.extent().unwrap_or_default();
                match self.clear(at, length, *may_unmap, buffer, may) {
                    Err(ImageError::Io(_, error)) if error.kind() == io::ErrorKind::Unsupported => {
                        self.write_zeros(at, length, buffer, may)?;
                    }
                    result => result?,
                }
                Ok(Outcome::Done)
            }
        }
    }

    /// See [`Medium::promises_room`].
    pub(super) fn promises_room(&self) -> bool {
        self.medium.promises_room()
    }

    /// Where a request goes, if it is a write.
    pub(super) fn place(&self, operation: &Operation) -> Place {
        match (operation, operation.extent()) {
            (Operation::Write { .. }, Some((at, length))) => self.medium.place(at, length),
            _ => Place::Unknown,
        }
    }

    /// See [`Medium::write_in_order`].
    pub(super) fn write_in_order(
        &self,
        writes: &[(u64, &[u8])],
        buffer: &mut Buffer,
        may: MayChange,
    ) -> Result<(), ImageError> {
        may()?;
        match self.medium.write_in_order(writes) {
            // They have completed early on a host with another medium.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => writes.iter().try_for_each(|(at, data)| {
                self.write(*at, data, buffer, may)?;
                self.execute(&Operation::Flush, buffer, may).map(drop)
            }),
            result => result.map_err(|error| ImageError::of("write", error)),
        }
    }

    /// How many of these writes, of which the image has a prefix, are stable on it.
    pub(super) fn count_stable(&self, writes: &[(u64, &[u8])], buffer: &mut Buffer) -> Result<usize, ImageError> {
        let count = prefix::longest(writes, |at, length| match self.read(at, length, buffer) {
            // No node has the block. Writing it again mends it.
            Err(ImageError::Io(_, error)) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
            read => read.map(Some),
        })?;
        self.execute(&Operation::Flush, buffer, &|| Ok(())).map(|_| count)
    }

    /// Reads if that needs no waiting.
    pub(crate) fn try_read(&self, at: u64, length: usize) -> Option<Vec<u8>> {
        if self.align > 1 {
            return None;
        }
        let mut bytes = vec![0; length];
        let read = self.medium.try_read_at(&mut bytes, at).ok()?;
        (read == length).then_some(bytes)
    }

    /// Reads `length` bytes (at most [`MAX_REQUEST`]) at `at`.
    pub fn read(&self, at: u64, length: usize, buffer: &mut Buffer) -> Result<Vec<u8>, ImageError> {
        if self.align == 1 {
            let mut bytes = vec![0; length];
            self.fill(&mut bytes, at)?;
            return Ok(bytes);
        }
        let (from, to) = self.blocks(at, length as u64);
        let whole = buffer.of((to - from) as usize);
        self.fill(whole, from)?;
        Ok(whole[(at - from) as usize..][..length].to_vec())
    }

    /// The range of whole blocks that contains this range: (begin, end).
    fn blocks(&self, at: u64, length: u64) -> (u64, u64) {
        (at & !(self.align - 1), (at + length).next_multiple_of(self.align))
    }

    fn fill(&self, mut bytes: &mut [u8], mut at: u64) -> Result<(), ImageError> {
        while !bytes.is_empty() {
            match self.medium.read_at(bytes, at) {
                Ok(0) => return Err(ImageError::Io("read", io::ErrorKind::UnexpectedEof.into())),
                Ok(read) => {
                    bytes = &mut bytes[read..];
                    at += read as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ImageError::of("read", error)),
            }
        }
        Ok(())
    }

    fn write(&self, at: u64, data: &[u8], buffer: &mut Buffer, may: MayChange) -> Result<(), ImageError> {
        if self.align == 1 {
            return self.put(data, at, may);
        }
        let (from, to) = self.blocks(at, data.len() as u64);
        let whole = buffer.of((to - from) as usize);
        let block = self.align as usize;
        let (head, tail) = ((at - from) as usize, (to - at) as usize - data.len());
        // No other request changes the rest of these blocks meanwhile: the queue orders requests by whole blocks.
        if head > 0 {
            self.fill(&mut whole[..block], from)?;
        }
        if tail > 0 && (whole.len() > block || head == 0) {
            let last = whole.len() - block;
            self.fill(&mut whole[last..], to - self.align)?;
        }
        whole[head..][..data.len()].copy_from_slice(data);
        self.put(whole, from, may)
    }

    fn put(&self, mut bytes: &[u8], mut at: u64, may: MayChange) -> Result<(), ImageError> {
        while !bytes.is_empty() {
            may()?;
            match self.medium.write_at(bytes, at) {
                Ok(0) => return Err(ImageError::Io("write", io::ErrorKind::WriteZero.into())),
                Ok(written) => {
                    bytes = &bytes[written..];
                    at += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ImageError::of("write", error)),
            }
        }
        Ok(())
    }

    fn write_zeros(&self, at: u64, length: u64, buffer: &mut Buffer, may: MayChange) -> Result<(), ImageError> {
        let zeros = vec![0; length.min(MAX_REQUEST as u64) as usize];
        let mut done = 0;
        while done < length {
            let now = (length - done).min(zeros.len() as u64);
            self.write(at + done, &zeros[..now as usize], buffer, may)?;
            done += now;
        }
        Ok(())
    }

    /// Makes the range read as zeros, and frees its space if `unmap`. With O_DIRECT, only whole pages are cleared by
    /// the file system, because it clears parts of pages in the page cache.
    fn clear(&self, at: u64, length: u64, unmap: bool, buffer: &mut Buffer, may: MayChange) -> Result<(), ImageError> {
        let (mut from, mut to) = (at, at + length);
        if self.align > 1 {
            from = at.next_multiple_of(MAX_ALIGN);
            to = (at + length) & !(MAX_ALIGN - 1);
            if from >= to {
                return self.write_zeros(at, length, buffer, may);
            }
        }
        loop {
            may()?;
            let cleared = if unmap { self.medium.punch(from, to - from) } else { self.medium.zero(from, to - from) };
            match cleared {
                Ok(()) => break,
                // A volume of storage nodes may have been claimed by another host: see `may`.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ImageError::of("clear", error)),
            }
        }
        self.write_zeros(at, from - at, buffer, may)?;
        self.write_zeros(to, at + length - to, buffer, may)
    }

    /// The first range at or after `from` that may contain data other than zeros.
    pub(crate) fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        self.medium.data_from(from)
    }

    /// Makes the whole image read as zeros.
    pub(crate) fn clear_all(&self) -> Result<(), ImageError> {
        let may = || Ok(());
        let mut buffer = Buffer::default();
        match self.clear(0, self.size, true, &mut buffer, &may) {
            Err(ImageError::Io(_, error)) if error.kind() == io::ErrorKind::Unsupported => {
                self.write_zeros(0, self.size, &mut buffer, &may)
            }
            result => result,
        }
    }
}
