//! Chooses the size of the [pieces](super::pieces) that a node sends to one that copies.
//!
//! A copy moves one piece in each round trip, so pieces should be large. But the records and pings of all volumes wait
//! behind a piece, so it must be small on a slow link or disk. As in LEDBAT, the window follows the delay that it adds
//! to the shortest round trip. The sender measures that alone, so receivers of any release gain.

use std::ops::Range;

use super::pieces::MIN_BLOCKS;

/// 1 MiB, which is half of the longest frame.
const MAX_BLOCKS: usize = 256;
/// The delay that a piece may add.
const TARGET_NS: u64 = 30_000_000;
/// The receiver repeats a question after 180 ms at the earliest, and the piece is then sent twice.
const MAX_ROUND_TRIP_NS: u64 = 150_000_000;

/// See the module.
#[derive(Clone, Debug)]
pub struct Window {
    blocks: usize,
    shortest_ns: u64,
    /// The blocks of the last question.
    asked: Range<u64>,
    /// When it came. `None`: it may have been a repetition, so the next one may follow an earlier answer.
    asked_at_ns: Option<u64>,
}

impl Default for Window {
    fn default() -> Self {
        Window { blocks: MIN_BLOCKS, shortest_ns: u64::MAX, asked: 0..0, asked_at_ns: None }
    }
}

impl Window {
    /// A question for these blocks has come. Returns the most blocks of data for its answer.
    pub fn on_fetch(&mut self, now_ns: u64, asked: Range<u64>) -> usize {
        if asked.start <= self.asked.start {
            // The last piece is late or lost, or another copy begins.
            *self = Window { asked, ..Window::default() };
            return self.blocks;
        }
        if let Some(round_trip_ns) = self.asked_at_ns.replace(now_ns).map(|before| now_ns.saturating_sub(before)) {
            self.shortest_ns = self.shortest_ns.min(round_trip_ns);
            let delay_ns = round_trip_ns - self.shortest_ns;
            let allowed_ns = TARGET_NS.min(MAX_ROUND_TRIP_NS.saturating_sub(self.shortest_ns));
            // A piece that the window has not cut short says nothing about a larger one.
            let was_full = asked.start < self.asked.end;
            if delay_ns > allowed_ns {
                self.blocks = MIN_BLOCKS.max(self.blocks / 2);
            } else if was_full && delay_ns < allowed_ns / 2 {
                self.blocks = MAX_BLOCKS.min(self.blocks * 2);
            }
        }
        self.asked = asked;
        self.blocks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// The pieces of a copy of 100 MiB, in blocks.
    fn pieces(window: &mut Window, latency_ms: u64, megabits: u64) -> Vec<u64> {
        let (mut now_ns, mut next, mut pieces) = (0, 0, Vec::new());
        while next < 25_600 {
            let blocks = window.on_fetch(now_ns, next..next + 256) as u64;
            now_ns += latency_ms * MS + blocks * 4096 * 8_000 / megabits;
            next += blocks;
            pieces.push(blocks);
        }
        pieces
    }

    #[test]
    fn pieces_are_as_large_as_the_link_allows() {
        let mut window = Window::default();
        for (latency_ms, megabits, largest) in [(0, 1000, 256), (40, 1000, 256), (1, 100, 64), (1, 10, 32)] {
            let pieces = pieces(&mut window, latency_ms, megabits);
            assert_eq!(pieces.iter().max(), Some(&largest), "{latency_ms} ms, {megabits} Mbit/s");
            assert!(largest < 256 || pieces.len() == 104, "{} round trips", pieces.len());
        }
    }

    #[test]
    fn it_shrinks_at_a_repeated_question_and_does_not_grow_over_equal_blocks() {
        let mut window = Window::default();
        pieces(&mut window, 1, 1000);
        let first = window.asked.start;
        for step in 0..10 {
            let next = first + step * 256;
            assert_eq!(window.on_fetch((2000 + step) * MS, next..next + 256), MIN_BLOCKS);
        }
    }
}
