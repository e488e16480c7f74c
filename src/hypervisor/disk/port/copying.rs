//! Copies a separate image to a new backup: the primary tracks, reads and freezes it, and the backup receives it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_machine::machine::blocks::{MAX_REQUEST, Operation, SECTOR};

use super::{DiskPort, Piece};
use crate::disk::DiskError;
use crate::disk::copy::{BLOCK, ToCopy};
use crate::disk::image::Buffer;
use crate::disk::metadata::{ImageRole, hex};
use crate::disk::spec::Mode;

/// A copy of an image for a new backup while the guest runs. Blocks that the guest changes are copied again, until this
/// value is dropped.
pub struct DiskCopy {
    port: Arc<DiskPort>,
    left: Arc<Mutex<ToCopy>>,
}

impl DiskCopy {
    fn left(&self) -> MutexGuard<'_, ToCopy> {
        // If another thread panicked here, at worst some blocks are copied twice.
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next piece of the image (at most 256 KiB) that the new backup lacks. `None`: it has everything at the
    /// moment. Reads on the caller's thread.
    pub fn next_piece(&self) -> Result<Option<Piece>, DiskError> {
        let Some((at, length)) = self.left().take() else { return Ok(None) };
        let read = self.port.shared.image.read(at, length as usize, &mut Buffer::default());
        let mut bytes = match read {
            Ok(bytes) => bytes,
            Err(error) => {
                self.left().add(at, length);
                return Err(self.port.failed(error));
            }
        };
        let is_zero = |block: &[u8]| block.iter().all(|byte| *byte == 0);
        // A piece is either all zeros or has no zero blocks. The rest stays for the next call.
        let zero = is_zero(&bytes[..bytes.len().min(BLOCK as usize)]);
        let same =
            bytes.chunks(BLOCK as usize).take_while(|block| is_zero(block) == zero).map(<[u8]>::len).sum::<usize>();
        self.left().add(at + same as u64, length - same as u64);
        bytes.truncate(if zero { 0 } else { same });
        Ok(Some(Piece { at, length: same as u32, bytes }))
    }

    /// How many bytes the new backup still lacks.
    pub fn left_bytes(&self) -> u64 {
        self.left().left_bytes()
    }
}

impl DiskPort {
    /// Begins to copy this host's image. For a shared or read-only image the copy is empty.
    pub fn begin_copy(self: &Arc<Self>) -> DiskCopy {
        let image = &self.shared.image;
        let copy = DiskCopy { port: self.clone(), left: Arc::new(Mutex::new(ToCopy::none_of(image.size()))) };
        if !self.takes_a_copy() {
            return copy;
        }
        // Track changes first, then look for data: so no change is missed.
        self.shared.state().copies.push(Arc::downgrade(&copy.left));
        let mut from = 0;
        while from < image.size() {
            let data = image.data_from(from).unwrap_or(Some((from, image.size())));
            let Some((begin, end)) = data else { break };
            copy.left().add(begin, end.saturating_sub(begin));
            from = end.max(from + 1);
        }
        copy
    }

    /// Stops all changes of the image until [`thaw`](Self::thaw). The pieces read in between belong to one execution
    /// point and include every change that the guest has asked for. It waits for the changes in flight. The vCPU must
    /// not run meanwhile.
    pub fn freeze(&self) {
        let state = self.shared.state();
        let mut state = self.shared.wait_while(state, |state| {
            self.mode == Mode::Separate && state.queue.unexecuted().0 > 0 || state.queue.running_changes() > 0
        });
        state.queue.set_frozen(true);
    }

    /// Allows changes again after [`freeze`](Self::freeze).
    pub fn thaw(&self) {
        let mut state = self.shared.state();
        state.queue.set_frozen(false);
        drop(state);
        self.shared.something_is_ready();
    }

    /// Backup, separate images, after [`configure`](Self::configure): prepares the image to receive a copy. It cannot
    /// be used until [`copied`](Self::copied).
    pub fn begin_receiving(&self) -> Result<(), DiskError> {
        if self.mode != Mode::Separate || self.read_only {
            return Err(DiskError::NotSeparate { path: self.path() });
        }
        let mut state = self.shared.state();
        state.queue.clear();
        state = self.shared.wait_while(state, |state| state.queue.running() > 0);
        (state.is_copy, state.flaw) = (false, None);
        drop(state);
        self.update_metadata(|metadata| (metadata.role, metadata.clean) = (ImageRole::Copying, false))?;
        // The primary only sends pieces that are not zeros here.
        self.shared.image.clear_all().map_err(|error| self.failed(error))
    }

    /// Writes a piece of the copy.
    pub fn receive(&self, piece: &Piece) -> Result<(), DiskError> {
        let Piece { at, length, bytes } = piece;
        let (at, length) = (*at, u64::from(*length));
        let end = at.checked_add(length).filter(|end| *end <= self.shared.image.size());
        let whole = at.is_multiple_of(SECTOR) && length.is_multiple_of(SECTOR);
        let sound = bytes.is_empty() || bytes.len() as u64 == length && bytes.len() <= MAX_REQUEST;
        if end.is_none() || !whole || !sound {
            return Err(DiskError::Piece { path: self.path(), at, length: piece.length });
        }
        let mut buffer = Buffer::default();
        let sector = at / SECTOR;
        let operation = if bytes.is_empty() {
            Operation::WriteZeroes { sector, sectors: (length / SECTOR) as u32, may_unmap: true }
        } else {
            Operation::Write { sector, data: bytes.clone() }
        };
        let done = self.shared.image.perform(&operation, &mut buffer, &|| Ok(()));
        done.map(|_| ()).map_err(|error| self.failed(error))
    }

    /// The copy is complete, and belongs to `generation`.
    pub fn copied(&self, generation: u64) -> Result<(), DiskError> {
        self.flush()?;
        let contents = hex(self.shared.state().contents);
        self.update_metadata(|metadata| {
            (metadata.role, metadata.clean, metadata.generation) = (ImageRole::Following, false, generation);
            metadata.contents = contents;
        })?;
        self.shared.state().is_copy = true;
        Ok(())
    }
}
