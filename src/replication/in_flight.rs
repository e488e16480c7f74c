//! Counts the bytes that were sent and are not settled yet, in bounded memory.
//!
//! Each frame has a mark that only increases (an entry number or a `sent_at`), and frames are settled up to a mark.
//! When the list is full, a new frame is merged into the last one. The bytes of merged frames are settled a little
//! late, never too early, and nothing is allocated after the start.

use std::collections::VecDeque;

/// Frames in flight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct InFlight {
    frames: VecDeque<Frame>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Frame {
    /// The frame is settled when everything up to this mark is.
    mark: u64,
    bytes: u64,
}

impl InFlight {
    /// The maximum number of separate frames.
    pub const MAX_FRAMES: usize = 1024;

    /// Allocates memory for [`InFlight::MAX_FRAMES`] frames, so that [`note`](Self::note) never allocates.
    pub fn reserve(&mut self) {
        self.frames.reserve(Self::MAX_FRAMES);
    }

    /// Adds a frame of `bytes` that is settled at `mark`. Marks must not decrease.
    pub fn note(&mut self, mark: u64, bytes: u64) {
        self.bytes += bytes;
        let full = self.frames.len() >= Self::MAX_FRAMES;
        match self.frames.back_mut().filter(|_| full) {
            Some(last) => {
                last.mark = mark;
                last.bytes += bytes;
            }
            None => self.frames.push_back(Frame { mark, bytes }),
        }
    }

    /// Settles every frame whose mark is at or below `mark`.
    pub fn settle(&mut self, mark: u64) {
        while let Some(frame) = self.frames.front().filter(|frame| frame.mark <= mark) {
            self.bytes -= frame.bytes;
            self.frames.pop_front();
        }
    }

    /// Removes all frames.
    pub fn clear(&mut self) {
        self.frames.clear();
        self.bytes = 0;
    }

    /// Bytes that are not settled.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Mark of the oldest frame that is not settled.
    pub fn oldest(&self) -> Option<u64> {
        self.frames.front().map(|frame| frame.mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_those_of_the_unsettled_frames() {
        let mut in_flight = InFlight::default();
        for (mark, bytes) in [(2, 10), (5, 20), (6, 30)] {
            in_flight.note(mark, bytes);
        }
        in_flight.settle(4);
        assert_eq!((in_flight.bytes(), in_flight.oldest()), (50, Some(5)));
        in_flight.settle(6);
        assert_eq!((in_flight.bytes(), in_flight.oldest()), (0, None));
    }

    #[test]
    fn a_full_ledger_settles_late_and_never_early() {
        let mut in_flight = InFlight::default();
        in_flight.reserve();
        let capacity = in_flight.frames.capacity();
        for mark in 1..=3 * InFlight::MAX_FRAMES as u64 {
            in_flight.note(mark, 1);
        }
        assert_eq!(in_flight.frames.capacity(), capacity, "it allocated");
        in_flight.settle(InFlight::MAX_FRAMES as u64 + 5);
        assert_eq!(
            in_flight.bytes(),
            2 * InFlight::MAX_FRAMES as u64 + 1,
            "the folded frames wait for the last of \
             them"
        );
        in_flight.settle(3 * InFlight::MAX_FRAMES as u64);
        assert_eq!(in_flight.bytes(), 0);
    }
}
