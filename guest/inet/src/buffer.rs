//! A queue of bytes that takes memory only for what it holds.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use lockstep_heap::TryGrow;

/// Bytes of each chunk but the last. No allocation is larger, so a fragmented heap does no harm.
const CHUNK: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct Buffer {
    chunks: VecDeque<Vec<u8>>,
    /// Bytes of the first chunk that were removed.
    skipped: usize,
    length: usize,
}

impl Buffer {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Bytes of the heap that it takes.
    pub fn memory(&self) -> usize {
        self.chunks.back().map_or(0, |last| (self.chunks.len() - 1) * CHUNK + last.capacity())
    }

    /// Appends bytes, and returns how many: fewer than all only if the heap is full.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        let mut rest = bytes;
        while !rest.is_empty() {
            let begun = self.chunks.pop_back_if(|last| last.len() < CHUNK);
            let mut last = begun.unwrap_or_default();
            let count = rest.len().min(CHUNK - last.len());
            let size = if self.chunks.is_empty() { (last.len() + count).next_power_of_two() } else { CHUNK };
            let fits = self.chunks.try_grow(1).is_ok() && last.try_grow_exact(size - last.len()).is_ok();
            if fits {
                last.extend_from_slice(&rest[..count]);
                rest = &rest[count..];
            }
            if !last.is_empty() {
                self.chunks.push_back(last);
            }
            if !fits {
                break;
            }
        }
        self.length += bytes.len() - rest.len();
        bytes.len() - rest.len()
    }

    /// The bytes from `offset` on, in pieces.
    pub fn pieces(&self, offset: usize) -> impl Iterator<Item = &[u8]> {
        let start = self.skipped + offset.min(self.length);
        let mut skip = start % CHUNK;
        self.chunks.range(start / CHUNK..).map(move |chunk| &chunk[core::mem::take(&mut skip)..])
    }

    /// Copies bytes from `offset` on, and returns how many.
    pub fn copy(&self, offset: usize, to: &mut [u8]) -> usize {
        let mut done = 0;
        for piece in self.pieces(offset) {
            let count = piece.len().min(to.len() - done);
            to[done..done + count].copy_from_slice(&piece[..count]);
            done += count;
            if done == to.len() {
                break;
            }
        }
        done
    }

    /// Removes the first `count` bytes, or all if there are fewer.
    pub fn remove(&mut self, count: usize) {
        if count >= self.length {
            *self = Buffer::default();
            return;
        }
        self.length -= count;
        self.skipped += count;
        self.chunks.drain(..self.skipped / CHUNK);
        self.skipped %= CHUNK;
    }
}
