//! Gives the space of deleted volumes, deleted snapshots and discarded blocks back to the file system.
//!
//! A write to a free slot must not fail for lack of space. So free slots are set aside before their space is given
//! back, and are allocated again before they are used. The file keeps its length.

use std::io::ErrorKind;
use std::ops::Range;

use super::error::{StoreError, io};
use super::medium::had_space;
use super::slots::Slot;
use super::space::reserve;
use super::store::{Inner, Store};
use crate::chain::storage::BLOCK_BYTES;

/// The most slots that are given back or taken back at a time: 16 MiB. Writes to the file wait meanwhile.
const PIECE: u64 = 4096;
/// The most pieces that one call gives back.
const PIECES: usize = 256;

/// Free slots that count as used.
#[derive(Default)]
pub(super) struct SetAside {
    /// Their space is still to be given back.
    surplus: Vec<Range<Slot>>,
    /// Their space was given back.
    holes: Vec<Range<Slot>>,
    /// The number of slots that discards have freed since some were last set aside.
    discarded: u64,
}

/// Whether so many discarded slots are worth a checkpoint, and holes in the file.
pub(super) fn is_worth_giving_back(discarded: u64, headroom: u64) -> bool {
    discarded > headroom / 4
}

impl Store {
    /// Sets the free slots aside that a new store would not have.
    pub(super) fn set_surplus_aside(&self, inner: &mut Inner) {
        self.set_aside(inner, u64::MAX);
    }

    /// A checkpoint has freed so many slots for discards. Only as many are set aside: writes need the others again.
    pub(super) fn set_discarded_aside(&self, inner: &mut Inner, discarded: u64) {
        inner.aside.discarded += discarded;
        if is_worth_giving_back(inner.aside.discarded, self.headroom()) {
            self.set_aside(inner, inner.aside.discarded);
        }
    }

    fn set_aside(&self, inner: &mut Inner, most: u64) {
        let kept = inner.slots.free().saturating_sub(most).max(2 * self.headroom());
        let surplus = inner.slots.take_surplus(kept, PIECE);
        inner.aside.discarded = 0;
        inner.can_grow |= !surplus.is_empty();
        inner.aside.surplus.extend(surplus);
    }

    /// After a start, nobody knows which free slots have space. Those that stay free get it.
    pub(super) fn find_holes(&self) -> Result<(), StoreError> {
        let mut inner = self.changing()?;
        self.set_surplus_aside(&mut inner);
        for piece in inner.slots.take_surplus(0, PIECE) {
            if !self.take_back(&mut inner, piece.clone())? {
                inner.aside.holes.push(piece);
            }
        }
        Ok(())
    }

    /// Makes slots usable again that were set aside. `false`: the disk has no space for them.
    fn take_back(&self, inner: &mut Inner, piece: Range<Slot>) -> Result<bool, StoreError> {
        let allocated = self.blocks.allocate_range(piece.start * BLOCK_BYTES, (piece.end - piece.start) * BLOCK_BYTES);
        let has_space = had_space(allocated).map_err(io("allocate space in the file of blocks"))?;
        if has_space {
            piece.for_each(|slot| inner.slots.release(slot));
        }
        Ok(has_space)
    }

    /// Takes slots back until so many are free, or none is set aside. `false`: the disk has no space for more.
    pub(super) fn refill(&self, inner: &mut Inner, wanted: u64) -> Result<bool, StoreError> {
        while inner.slots.free() < wanted {
            let is_hole = inner.aside.surplus.is_empty();
            let Some(piece) = inner.aside.surplus.pop().or_else(|| inner.aside.holes.pop()) else { break };
            // The database comes first, as when the file grows.
            let bytes = if is_hole { (piece.end - piece.start) * BLOCK_BYTES } else { 0 };
            let may_take = !is_hole || (bytes <= inner.growth_left && reserve(&*self.index_file, 2, &self.options)?);
            if !(may_take && self.take_back(inner, piece.clone())?) {
                inner.aside.holes.push(piece);
                return Ok(false);
            }
            inner.growth_left -= bytes;
        }
        Ok(true)
    }

    /// Gives back some of the space that is set aside. A checkpoint does not, because flushes may wait for its end.
    pub(super) fn give_back(&self) -> Result<(), StoreError> {
        for _ in 0..PIECES {
            // Usually there is nothing, and readers need not wait for this.
            if self.reading()?.aside.surplus.is_empty() {
                break;
            }
            let Some(piece) = self.changing()?.aside.surplus.pop() else { break };
            match self.blocks.punch(piece.start * BLOCK_BYTES, (piece.end - piece.start) * BLOCK_BYTES) {
                Ok(()) => self.changing()?.aside.holes.push(piece),
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    let mut inner = self.changing()?;
                    piece.for_each(|slot| inner.slots.release(slot));
                }
                Err(error) => {
                    tracing::warn!(%error, "the store cannot give space back");
                    self.changing()?.aside.holes.push(piece);
                    break;
                }
            }
        }
        Ok(())
    }
}
