//! The received data of a connection, in order and ahead of it, and the window that it offers.

use alloc::vec::Vec;
use core::ops::Range;

use lockstep_heap::TryGrow;

use super::{MAX_BUFFER, SMALL_BUFFER};
use crate::buffer::Buffer;

/// The room at first. It costs no memory until it is used.
const FIRST_ROOM: usize = 128 << 10;
/// The room that a reader gets by keeping up. The host queues no more for the card.
const MOST_ROOM: usize = 3 << 20;
/// The shift of the windows that are sent.
pub(super) const SCALE: u8 = 7;
const _: () = assert!(MAX_BUFFER <= (u16::MAX as usize) << SCALE);
/// The most runs of data ahead of a gap.
const MAX_RUNS: usize = 1024;

/// Data ahead of a gap.
struct Run {
    start: u64,
    bytes: Buffer,
}

impl Run {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

pub(super) struct Receiver {
    /// The position of the first byte that is missing.
    pub next: u64,
    /// What the program can read.
    pub unread: Buffer,
    /// Sorted, and without overlap.
    runs: Vec<Run>,
    runs_memory: usize,
    /// Where the newest data ahead of a gap begin.
    newest: u64,
    /// Data that have come twice, to be reported once (RFC 2883).
    pub duplicate: Option<Range<u64>>,
    /// The position of the FIN, if that has come.
    fin: Option<u64>,
    /// The furthest end of a window that was offered.
    pub window_end: u64,
    /// The most unread bytes, unless the program chooses.
    room: usize,
    /// Bytes that were read since the room last grew.
    read: usize,
}

impl Receiver {
    pub fn new() -> Self {
        Receiver {
            next: 1,
            unread: Buffer::default(),
            runs: Vec::new(),
            runs_memory: 0,
            newest: 0,
            duplicate: None,
            fin: None,
            window_end: 1,
            room: FIRST_ROOM,
            read: 0,
        }
    }

    pub fn memory(&self) -> usize {
        self.unread.memory() + self.runs_memory + self.runs.capacity() * size_of::<Run>()
    }

    pub fn has_gap(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Whether the FIN and everything before it have come.
    pub fn has_ended(&self) -> bool {
        self.fin.is_some_and(|fin| fin < self.next)
    }

    /// The most unread bytes.
    pub fn room(&self, chosen: Option<u32>, short: bool) -> usize {
        chosen.map_or(self.room, |bytes| bytes as usize).min(if short { SMALL_BUFFER } else { MAX_BUFFER })
    }

    /// What is left of the window that the peer knows.
    pub fn window(&self) -> u64 {
        self.window_end.saturating_sub(self.next)
    }

    /// The window that could be offered. It does not shrink, and grows only by a useful amount.
    pub fn possible_window(&self, room: usize, segment: u64) -> u64 {
        let free = room.saturating_sub(self.unread.len()) as u64;
        if free >= self.window() + segment.min(room as u64 / 2) { free } else { self.window() }
    }

    /// Removes bytes that the program has read.
    pub fn consume(&mut self, count: usize) {
        self.unread.remove(count);
        self.read += count;
        if self.unread.is_empty() && self.read >= self.room / 2 {
            (self.room, self.read) = ((2 * self.room).min(MOST_ROOM), 0);
        }
    }

    /// Takes what is new and within the window of a segment that ends at or after `next`. While memory is `short`,
    /// takes only what keeps the connection going.
    pub fn take(&mut self, start: i64, bytes: &[u8], fin: bool, short: bool) {
        let end = (start + bytes.len() as i64) as u64;
        let limit = self.fin.unwrap_or(self.window_end).min(self.window_end).max(self.next);
        let (from, to) = (start.max(self.next as i64) as u64, end.min(limit));
        if fin && to == end && self.fin.is_none() && self.runs.last().is_none_or(|last| last.end() <= end) {
            self.fin = Some(end);
        }
        if from < to {
            let bytes = &bytes[(from as i64 - start) as usize..(to as i64 - start) as usize];
            if from == self.next && (!short || self.unread.len() < SMALL_BUFFER) {
                self.next += self.unread.push(bytes) as u64;
                self.close_gaps();
            } else if !short {
                self.keep(from, bytes);
            }
        }
        if self.fin == Some(self.next) {
            self.next += 1;
        }
    }

    /// Moves the runs that no gap precedes any more.
    fn close_gaps(&mut self) {
        let mut closed = 0;
        for run in &self.runs {
            if run.start > self.next {
                break;
            }
            let mut pieces = run.bytes.pieces((self.next - run.start) as usize);
            let before = self.unread.len();
            // If the heap is full, the rest is dropped, and the peer sends it again.
            pieces.all(|piece| self.unread.push(piece) == piece.len());
            self.next += (self.unread.len() - before) as u64;
            self.runs_memory -= run.bytes.memory();
            closed += 1;
        }
        self.runs.drain(..closed);
        if self.runs.is_empty() {
            self.runs = Vec::new();
        }
    }

    /// Keeps the parts of these data that no run has.
    fn keep(&mut self, start: u64, bytes: &[u8]) {
        let end = start + bytes.len() as u64;
        self.newest = start;
        let mut at = start;
        while at < end {
            let index = self.runs.partition_point(|run| run.end() <= at);
            let stop = match self.runs.get(index) {
                Some(run) if run.start <= at => {
                    self.duplicate = Some(at..run.end().min(end));
                    at = run.end();
                    continue;
                }
                following => following.map_or(end, |run| run.start.min(end)),
            };
            let part = &bytes[(at - start) as usize..(stop - start) as usize];
            let mut index = index;
            if index > 0 && self.runs[index - 1].end() == at {
                index -= 1;
            } else if self.runs.len() < MAX_RUNS && self.runs.try_grow(1).is_ok() {
                self.runs.insert(index, Run { start: at, bytes: Buffer::default() });
            } else {
                return;
            }
            let buffer = &mut self.runs[index].bytes;
            self.runs_memory -= buffer.memory();
            let pushed = buffer.push(part);
            self.runs_memory += buffer.memory();
            if pushed < part.len() {
                return self.runs.retain(|run| !run.bytes.is_empty());
            }
            at = stop;
        }
    }

    /// The blocks for a SACK option: a duplicate, the one with the newest data, and then the last ones. The last ones
    /// matter because one acknowledgement may answer many segments.
    pub fn blocks(&mut self) -> impl Iterator<Item = Range<u64>> {
        let joined = || {
            let touching = self.runs.chunk_by(|first, second| first.end() == second.start);
            touching.map(|runs| runs[0].start..runs[runs.len() - 1].end())
        };
        let newest = joined().filter(|block| block.contains(&self.newest));
        let others = joined().rev().filter(|block| !block.contains(&self.newest));
        self.duplicate.take().into_iter().chain(newest).chain(others)
    }

    /// The number of runs ahead of a gap.
    pub fn runs(&self) -> usize {
        self.runs.len()
    }
}
