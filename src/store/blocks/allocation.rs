//! Finds the holes of a volume: the blocks that were never written, or were cleared.

use std::ops::Range;

use super::error::StoreError;
use super::rows::{ROW, part_of};
use super::state::State;
use crate::chain::storage::View;

/// One search reads at most so many rows of the map, because writes wait meanwhile.
const MAX_ROWS: usize = 256;
/// It also ends after the row in which it has found so many extents.
const MAX_EXTENTS: usize = 400;

impl State {
    /// Counts the blocks of a hole and of data in turn, from block `first` on. It may stop before the volume's end.
    pub(crate) fn allocation(&self, number: u64, first: u64, view: View) -> Result<Vec<u64>, StoreError> {
        let volume = self.volume(number)?;
        let (end, uncommitted): (u64, Vec<Range<u64>>) = match view {
            View::Snapshot(version) => (volume.snapshot(version)?.blocks, Vec::new()),
            // Another node may have committed these writes already.
            View::Committed | View::Newest => {
                let pieces = volume.uncommitted.values().flat_map(|record| &record.pieces);
                (volume.blocks, pieces.filter(|piece| !piece.stored.is_empty()).map(|piece| piece.blocks()).collect())
            }
        };
        let (mut counts, mut next) = (Vec::new(), first);
        for _ in 0..MAX_ROWS {
            let mapped = self.map.next_row(number, next / ROW)?.map(|row| row * ROW);
            let written = uncommitted.iter().filter(|blocks| blocks.end > next).map(|blocks| blocks.start);
            let start = written.chain(mapped).fold(end, u64::min).max(next);
            extend(&mut counts, true, start - next);
            if start >= end || counts.len() >= MAX_EXTENTS {
                break;
            }
            next = (start + 1).next_multiple_of(ROW).min(end);
            let here = uncommitted.iter().filter(|blocks| blocks.start < next && start < blocks.end);
            let dirty = here.fold(0, |bits, blocks| bits | part_of(start / ROW, blocks));
            for (block, entry) in (start..).zip(self.entries(number, start..next, view)?) {
                extend(&mut counts, entry.is_none_or(|entry| entry.slot == 0) && dirty >> (block % ROW) & 1 == 0, 1);
            }
        }
        Ok(counts)
    }
}

/// Adds blocks to the last count, or begins the next one. Holes have the even places.
fn extend(counts: &mut Vec<u64>, is_hole: bool, blocks: u64) {
    let last_is_hole = counts.len() % 2 == 1;
    match counts.last_mut() {
        Some(last) if last_is_hole == is_hole || blocks == 0 => *last += blocks,
        Some(_) | None => counts.push(blocks),
    }
}
