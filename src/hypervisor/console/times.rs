//! When a host saw a guest's output, for `lockstep logs --timestamps`. A backup sees it when it replays it.

use std::collections::VecDeque;
use std::ops::Range;

use lockstep_os::maxima::maximum;

/// Output within this time of the last mark gets none of its own, in nanoseconds.
const RESOLUTION_NS: u64 = 1_000_000;
/// The most marks in memory.
const MOST_MARKS: usize = 1 << 16;

/// Marks: each is a position, and the time of the output from there on in nanoseconds since 1970 UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Times(VecDeque<(u64, u64)>);

impl Times {
    /// The size of a mark in a file: two numbers, little-endian.
    pub(crate) const MARK_BYTES: usize = 16;

    pub(super) fn note(&mut self, position: u64, wall_ns: u64) {
        if self.0.back().is_none_or(|(_, last_ns)| last_ns.abs_diff(wall_ns) >= RESOLUTION_NS) {
            if self.0.len() == maximum(MOST_MARKS, 256) {
                self.0.pop_front();
            }
            self.0.push_back((position, wall_ns));
        }
    }

    /// The time of a byte. `None`: it is older than all marks.
    pub fn at(&self, position: u64) -> Option<u64> {
        Some(self.0[self.0.partition_point(|(at, _)| *at <= position).checked_sub(1)?].1)
    }

    /// The marks for these positions.
    pub(super) fn of(&self, positions: Range<u64>) -> Times {
        let first = self.at(positions.start).map(|wall_ns| (positions.start, wall_ns));
        let later = self.0.range(self.0.partition_point(|(at, _)| *at <= positions.start)..).copied();
        Times(first.into_iter().chain(later.take_while(|(at, _)| *at < positions.end)).collect())
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|(position, wall_ns)| [position, wall_ns]).flat_map(|it| it.to_le_bytes()).collect()
    }

    /// The marks in a file. The last one may still have been on its way there.
    pub fn from_bytes(file: &[u8]) -> Self {
        let marks = file.as_chunks::<8>().0.as_chunks::<2>().0;
        Times(marks.iter().map(|mark| mark.map(u64::from_le_bytes).into()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_has_the_time_of_the_mark_before_it() {
        let mut times = Times::default();
        for (position, ms) in [(10, 1), (12, 1), (20, 5), (30, 9)] {
            times.note(position, ms * RESOLUTION_NS);
        }
        let file = [times.of(0..15), times.of(15..30)].map(|part| part.to_bytes()).concat();
        let read = Times::from_bytes(&[&file[..], &[1; 15]].concat());
        let ms = [9, 10, 19, 20, 29].map(|position| read.at(position).map(|ns| ns / RESOLUTION_NS));
        assert_eq!(ms, [None, Some(1), Some(1), Some(5), Some(5)]);
    }
}
