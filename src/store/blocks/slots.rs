//! Finds free space in the file of blocks.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The position of a block in the file, in blocks. Position 0 holds the file's header, never a block of a volume.
pub type Slot = u64;

/// Adjacent slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The first slot.
    pub first: Slot,
    /// The number of slots, at least 1.
    pub count: u64,
}

/// Blocks of a volume that are to be written together. They need not be adjacent: this only decides where they lie.
#[derive(Clone, Copy, Debug)]
pub struct Blocks {
    /// The volume.
    pub volume: u64,
    /// The first block.
    pub first: u64,
    /// The number of blocks.
    pub count: u64,
}

const WORD: u64 = 64;
/// The size of an area, in slots: 4 MiB.
const AREA: u64 = 1024;
/// Smaller writes take the next free slots, so that many of them are written together.
const MIN_BLOCKS: u64 = 16;
/// The most areas in use: one for each stream of writes.
const AREAS: usize = 16;
/// The most words in which a free area is searched.
const SEARCHED: usize = 4096;

/// A free area of the file for an equally large part of a volume. Each block has its fixed place in it. So somebody who
/// writes several parts at the same time finds the blocks of each part in their order.
#[derive(Debug)]
struct Area {
    volume: u64,
    /// The number of the part.
    part: u64,
    first: Slot,
}

/// The used and the free slots. It has one bit for each, so 32 MiB for 1 TiB.
#[derive(Debug, Default)]
pub struct Slots {
    used: Vec<u64>,
    free: u64,
    /// The word where the next search begins.
    next: usize,
    /// The areas in use, the newest one last.
    areas: Vec<Area>,
    /// The word where the search for the next area begins.
    next_area: usize,
}

impl Slots {
    /// The number of slots, which is a multiple of 64.
    pub fn len(&self) -> u64 {
        self.used.len() as u64 * WORD
    }

    /// The number of free slots.
    pub fn free(&self) -> u64 {
        self.free
    }

    /// Adds free slots up to this number, rounded down to a multiple of 64.
    pub fn grow(&mut self, slots: u64) {
        let words = (slots / WORD) as usize;
        self.free += (words.saturating_sub(self.used.len()) as u64) * WORD;
        self.used.resize(words.max(self.used.len()), 0);
    }

    /// Marks the slots from `first` on, a multiple of 64, as used where a bit is set. `false`: some do not exist.
    pub fn load(&mut self, first: Slot, bits: &[u8]) -> bool {
        let mut words = bits.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes));
        for word in self.used.iter_mut().skip((first / WORD) as usize) {
            let Some(bits) = words.next() else { return true };
            *word |= bits;
            self.free -= u64::from(bits.count_ones());
        }
        words.all(|bits| bits == 0)
    }

    /// Marks a slot as used. `false`: it is in use already, or does not exist.
    pub fn mark(&mut self, slot: Slot) -> bool {
        let Some(word) = self.used.get_mut((slot / WORD) as usize) else { return false };
        let is_free = *word & (1 << (slot % WORD)) == 0;
        *word |= 1 << (slot % WORD);
        self.free -= u64::from(is_free);
        is_free
    }

    /// Frees a slot that is in use. It is taken before those that were never written, whose flush would also change the
    /// metadata of the file system.
    pub fn release(&mut self, slot: Slot) {
        let word = &mut self.used[(slot / WORD) as usize];
        assert!(*word & (1 << (slot % WORD)) != 0, "slot {slot} is free");
        *word &= !(1 << (slot % WORD));
        self.free += 1;
        self.next = self.next.min((slot / WORD) as usize);
    }

    /// Takes slots for blocks, in as few runs as the search finds. `None`: there are not enough.
    pub fn take(&mut self, blocks: Blocks) -> Option<Vec<Run>> {
        if self.free < blocks.count {
            return None;
        }
        let mut runs = Vec::from_iter(self.take_in_area(blocks));
        let mut missing = if runs.is_empty() { blocks.count } else { 0 };
        while missing > 0 {
            let run = self.take_run(missing);
            missing -= run.count;
            runs.push(run);
        }
        Some(runs)
    }

    /// Takes the words without a used slot, from the end, as long as `kept` slots stay free. No range crosses a multiple
    /// of `piece`.
    pub fn take_surplus(&mut self, kept: u64, piece: u64) -> Vec<Range<Slot>> {
        let mut taken = Vec::<Range<Slot>>::new();
        for (at, word) in self.used.iter_mut().enumerate().rev().filter(|(_, word)| **word == 0) {
            if self.free < kept + WORD {
                break;
            }
            (*word, self.free) = (u64::MAX, self.free - WORD);
            let slots = at as u64 * WORD..(at as u64 + 1) * WORD;
            match taken.last_mut().filter(|last| last.start == slots.end && !slots.end.is_multiple_of(piece)) {
                Some(last) => last.start = slots.start,
                None => taken.push(slots),
            }
        }
        taken
    }

    /// Takes the places of these blocks in the area for their part of the volume.
    fn take_in_area(&mut self, Blocks { volume, first, count }: Blocks) -> Option<Run> {
        let (part, offset) = (first / AREA, first % AREA);
        if count < MIN_BLOCKS || offset + count > AREA {
            return None;
        }
        let at = self.areas.iter().position(|area| (area.volume, area.part) == (volume, part));
        let known = at.map(|at| self.areas[at].first + offset);
        let first = match known.filter(|&first| (first..first + count).all(|slot| self.is_free(slot))) {
            Some(first) => first,
            None => {
                // The blocks were written before, and their old contents may still be needed.
                at.map(|at| self.areas.remove(at));
                let first = self.find_area()?;
                if self.areas.len() == AREAS {
                    self.areas.remove(0);
                }
                self.areas.push(Area { volume, part, first });
                first + offset
            }
        };
        for slot in first..first + count {
            self.mark(slot);
        }
        Some(Run { first, count })
    }

    fn is_free(&self, slot: Slot) -> bool {
        self.used[(slot / WORD) as usize] & (1 << (slot % WORD)) == 0
    }

    /// Finds an area without a used slot, if one is near.
    fn find_area(&mut self) -> Option<Slot> {
        let words = (AREA / WORD) as usize;
        let (areas, near) = (self.used.len() / words, SEARCHED / words);
        for _ in 0..areas.min(near) {
            let at = self.next_area % areas * words;
            self.next_area = at / words + 1;
            if self.used[at..at + words].iter().all(|word| *word == 0) {
                return Some(at as u64 * WORD);
            }
        }
        None
    }

    /// Takes a run of at most `count` slots. At least one slot is free.
    fn take_run(&mut self, count: u64) -> Run {
        while self.used[self.next] == u64::MAX {
            self.next = (self.next + 1) % self.used.len();
        }
        let first = self.next as u64 * WORD + u64::from(self.used[self.next].trailing_ones());
        let mut taken = 0;
        while taken < count && self.mark(first + taken) {
            taken += 1;
        }
        self.next = ((first + taken - 1) / WORD) as usize;
        Run { first, count: taken }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(first: u64, count: u64) -> Blocks {
        Blocks { volume: 1, first, count }
    }

    #[test]
    fn slots_are_given_once_in_long_runs_and_again_after_their_release() {
        let mut slots = Slots::default();
        slots.grow(200);
        assert_eq!((slots.len(), slots.free()), (192, 192));
        assert!(slots.mark(0) && !slots.mark(0) && !slots.mark(192));
        assert_eq!(slots.take(blocks(0, 100)), Some(vec![Run { first: 1, count: 100 }]));
        assert_eq!(slots.take(blocks(0, 92)), None);
        assert_eq!(slots.take(blocks(0, 91)), Some(vec![Run { first: 101, count: 91 }]));
        for slot in [7, 8, 70] {
            slots.release(slot);
        }
        assert_eq!(slots.take(blocks(0, 3)), Some(vec![Run { first: 7, count: 2 }, Run { first: 70, count: 1 }]));
        assert_eq!((slots.free(), slots.take(blocks(0, 1))), (0, None));
    }

    #[test]
    fn a_released_slot_is_taken_before_a_fresh_one() {
        let mut slots = Slots::default();
        slots.grow(AREA);
        (0..200).for_each(|_| drop(slots.take(blocks(0, 1))));
        slots.release(5);
        assert_eq!([(); 2].map(|()| slots.take(blocks(0, 1)).unwrap()[0].first), [5, 200]);
    }

    #[test]
    fn parts_that_are_written_at_the_same_time_lie_in_their_order() {
        let mut slots = Slots::default();
        slots.grow(4 * AREA);
        slots.mark(0);
        let mut take = |first| slots.take(blocks(first, 64)).unwrap()[0].first;
        // Two streams, whose requests overtake one another.
        let (one, other) = (take(64), take(10 * AREA));
        assert_eq!((take(0), take(10 * AREA + 64), take(128)), (one - 64, other + 64, one + 64));
        // What is overwritten gets a new area as long as there is one, and then any free slots.
        let again = take(0);
        assert!(again / AREA != one / AREA && again / AREA != other / AREA);
        assert!(take(0) > 0);
        assert_eq!(slots.free(), 4 * AREA - 1 - 7 * 64);
    }
}
