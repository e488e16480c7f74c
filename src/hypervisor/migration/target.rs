//! The receiving end of a migration: creates a machine from the state of another one. Pieces of the state are loaded as
//! they arrive.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_machine::any::{AnyBlank, AnyError, AnyMachine};
use lockstep_machine::log::file::LogError;
use lockstep_machine::machine::root_image::{self, RootImage, RootImageError};
use lockstep_machine::machine::snapshot::{Boot, RootImageId};
use lockstep_machine::machine::{Machine, MachineError};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_machine::stock::StockError;

use super::backlog::Backlog;
use super::chunk::{ChunkError, PAGE, Part, Unpacker};
use super::progress::Bar;
use super::state::{GuestState, StateBytesError};
use crate::disk::DiskError;
use crate::disk::port::{DiskPort, Piece};
use crate::status::TransferStatus;

/// Why no machine can be created from a state.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A checkpoint is longer than it can be.
    #[error("a checkpoint is much longer than the guest's memory")]
    Checkpoint,
    /// The log that contains the state cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A chunk of memory or disk cannot be decoded.
    #[error("in the guest's memory")]
    Chunk(#[from] ChunkError),
    /// A page number beyond the guest's memory.
    #[error("page {page:#x} is outside of the guest's memory ({pages:#x} pages)")]
    Page {
        /// Its number.
        page: u32,
        /// Number of pages of the guest.
        pages: usize,
    },
    /// A piece of a disk, for a guest without one or with an image that is not to be copied.
    #[error("the state has data of a disk, but this host has no disk (--disk)")]
    NoDisk,
    /// The image cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The rest of the state cannot be decoded.
    #[error("the guest's state cannot be used")]
    State(#[from] StateBytesError),
    /// The machine cannot be created.
    #[error(transparent)]
    Machine(#[from] AnyError),
}

/// The last complete checkpoint of a guest that runs on the primary, and pieces of the next one.
pub struct Checkpoint {
    /// Has the memory, together with `backlog`.
    target: Target,
    backlog: Backlog,
    /// All other state, and when it arrived.
    state: GuestState,
    received_ns: u64,
    next: Incomplete,
}

/// The chunks of a checkpoint. Nothing of them is loaded before it is complete.
#[derive(Default)]
pub(crate) struct Incomplete {
    chunks: Vec<Bytes>,
    bytes: u64,
}

impl Incomplete {
    /// Keeps a chunk. Fails if the chunks need far more room than the guest's memory.
    pub fn add(&mut self, chunk: Bytes, memory_bytes: u64) -> Result<(), RestoreError> {
        self.bytes += chunk.len() as u64;
        // Each page comes at most once, with a few bytes of its own.
        if self.bytes > 2 * memory_bytes {
            return Err(RestoreError::Checkpoint);
        }
        self.chunks.push(chunk);
        Ok(())
    }

    /// Loads them into the `blank` of the machine that this host has handed over in a switch.
    pub fn load_over(self, blank: AnyBlank, boot: &Boot) -> Result<Target, RestoreError> {
        let mut target = Target::new(blank, boot, None)?;
        self.chunks.iter().try_for_each(|chunk| target.apply(chunk))?;
        Ok(target)
    }
}

impl Checkpoint {
    /// The first checkpoint: `target` has received the guest's memory, and `state` is all other state. Fails if this
    /// host could not continue from it.
    pub(crate) fn begin(mut target: Target, state: GuestState) -> Result<Self, AnyError> {
        target.bar.finish();
        target.blank.check(&state.machine)?;
        target.open_images_of(&state)?;
        let (backlog, next) = Default::default();
        Ok(Checkpoint { target, backlog, state, received_ns: boot_clock_ns(), next })
    }

    /// Keeps a chunk of the next checkpoint. Fails if the chunks need far more room than the guest's memory.
    pub fn add(&mut self, chunk: Bytes) -> Result<(), RestoreError> {
        // One for one, so that both together never have more chunks than one checkpoint.
        self.load_for(Duration::ZERO)?;
        self.next.add(chunk, self.target.status.total_bytes)
    }

    /// The next checkpoint is complete with `state`, and replaces this one. After an error, neither can be used.
    pub fn complete(&mut self, state: GuestState) -> Result<(), RestoreError> {
        self.complete_later(state)?;
        self.load_for(Duration::MAX)
    }

    /// The same, but leaves its pages to [`load_for`](Self::load_for), which must finish before a machine is made.
    pub(crate) fn complete_later(&mut self, mut state: GuestState) -> Result<(), AnyError> {
        self.target.open_images_of(&state)?;
        self.backlog.extend(std::mem::take(&mut self.next).chunks);
        state.console.continue_from(std::mem::take(&mut self.state.console));
        (self.state, self.received_ns) = (state, boot_clock_ns());
        Ok(())
    }

    /// Whether pages are left to load.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Loads at least one chunk of them, and more until `time` has passed.
    pub(crate) fn load_for(&mut self, time: Duration) -> Result<(), RestoreError> {
        self.backlog.load_for(time, |chunk| self.target.apply(chunk))
    }

    /// The machine of the last complete checkpoint, the rest of the guest's state, and when that arrived.
    pub(crate) fn restore(self) -> Result<(AnyMachine, GuestState, u64), AnyError> {
        let age = Duration::from_nanos(boot_clock_ns().saturating_sub(self.received_ns));
        Ok((self.target.blank.finish(&self.state.machine, age)?, self.state, self.received_ns))
    }
}

/// A machine whose state is being received.
pub struct Target {
    blank: AnyBlank,
    unpacker: Unpacker,
    disk: Option<Arc<DiskPort>>,
    status: TransferStatus,
    bar: Bar,
    /// The images that the state has attached, or is expected to.
    images: Vec<Arc<RootImage>>,
}

impl Target {
    /// Prepares `blank`, which has the boot data `boot`. The image of `disk`, if given, is overwritten with the received
    /// copy.
    pub fn new(blank: AnyBlank, boot: &Boot, disk: Option<Arc<DiskPort>>) -> Result<Self, RestoreError> {
        if let Some(disk) = &disk {
            disk.begin_receiving()?;
        }
        let status = TransferStatus { total_bytes: boot.memory_bytes, ..TransferStatus::default() };
        let bar = Bar::new("state of the guest");
        Ok(Target { blank, unpacker: Unpacker::default(), disk, status, bar, images: Vec::new() })
    }

    /// Keeps these images open for the machine, in place of earlier ones. Returns one that this host lacks.
    pub(crate) fn keep_open(&mut self, images: impl Iterator<Item = RootImageId>) -> Option<RootImageId> {
        let found = Vec::from_iter(images.map(|id| root_image::find_here(id).ok_or(id)));
        self.images = found.iter().flatten().cloned().collect();
        found.into_iter().find_map(Result::err)
    }

    /// Fails unless this host has the images of a checkpoint.
    fn open_images_of(&mut self, state: &GuestState) -> Result<(), AnyError> {
        let lacked = self.keep_open(state.machine.devices.attachments().images());
        lacked.map_or(Ok(()), |id| Err(MachineError::from(RootImageError::Missing(id)).into()))
    }

    /// Loads a chunk into the machine or its disk.
    pub fn apply(&mut self, chunk: &[u8]) -> Result<(), RestoreError> {
        let Target { blank, unpacker, disk, status, .. } = self;
        let memory = blank.pages();
        let pages = memory.count();
        let read = |number, page: &mut _| ((number as usize) < pages).then(|| memory.read(number, page)).is_some();
        status.sent_bytes += chunk.len() as u64;
        unpacker.unpack_over(chunk, read, |part| match part {
            Part::Page { number, .. } if number as usize >= pages => Err(RestoreError::Page { page: number, pages }),
            Part::Page { number, bytes } => {
                blank.put_page(number, bytes);
                status.copied_bytes += PAGE as u64;
                Ok(())
            }
            Part::Piece { at, length, bytes } => {
                let disk = disk.as_ref().ok_or(RestoreError::NoDisk)?;
                status.copied_bytes += u64::from(length);
                Ok(disk.receive(&Piece { at, length, bytes: bytes.unwrap_or_default().to_vec() })?)
            }
        })
    }

    /// Loads the rest of the state, and returns the machine for a replay.
    pub fn finish(self, state: &GuestState) -> Result<Machine, AnyError> {
        self.bar.finish();
        match self.blank {
            AnyBlank::Deterministic(blank) => Ok(blank.finish(&state.machine)?),
            AnyBlank::Stock(_) => Err(StockError::NoReplay.into()),
        }
    }

    /// The current progress.
    pub fn status(&self) -> TransferStatus {
        self.bar.show(self.status.copied_bytes, self.status.total_bytes);
        self.status
    }
}
